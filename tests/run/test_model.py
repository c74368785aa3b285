"""The merged model as a file: the bytes that its tensors in full give, and written only when it is another one."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import spikemesh
from spikemesh.codec import read_tensor_file, write_tensors
from spikemesh.coordinates import table
from spikemesh.files import write_file_atomic
from spikemesh.models import Layout, dense_tensors, model_metadata
from spikemesh.run import volunteer
from spikemesh.run.folder import RunFolder
from spikemesh.run.model_file import build_model, save_model, saved_digest
from spikemesh.store import Store


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """A genesis, what the run began with, and some weights."""
    place = RunFolder(tmp_path_factory.mktemp("run"))
    spikemesh.create(place.path, preset="tiny")
    genesis = place.genesis()
    with Store.open(place.path) as store:
        start = read_tensor_file(store.blobs.get(genesis.init_hash))
    theta = np.random.default_rng(1).standard_normal(genesis.num_coordinates).astype(np.float32)
    return SimpleNamespace(genesis=genesis, start=start, theta=theta)


def test_a_model_is_written_as_it_is_made(run: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "STRETCH", 1 << 7)
    save_model(tmp_path / "model", run.genesis, run.start, run.theta, bytes(32))
    model = build_model(run.genesis, run.start)
    Layout.of(model).unflatten_(model, run.theta)
    in_memory = write_tensors(dense_tensors(model), {"digest": bytes(32).hex(), **model_metadata(model.config)})
    assert (tmp_path / "model").read_bytes() == in_memory


def test_a_model_that_did_not_change_is_not_written(run: Any, tmp_path: Path) -> None:
    path, sums = tmp_path / "model", [SimpleNamespace(digest=bytes([n]) * 32) for n in range(2)]
    ledger = SimpleNamespace(genesis=run.genesis, materialize=lambda _: run.theta)
    opened: Any = SimpleNamespace(
        exporting=nullcontext(),
        node=SimpleNamespace(ledger=ledger),
        folder=SimpleNamespace(model_path=path),
        start=run.start,
    )
    files = []
    for number in (0, 0, 1):
        ledger.replica = SimpleNamespace(sum=sums[number])
        volunteer.export_model(opened)
        files.append(path.stat().st_ino)
    assert files[0] == files[1] != files[2]
    assert saved_digest(path) == sums[1].digest.hex()
    path.write_bytes(b"damaged")
    volunteer.export_model(opened)
    assert saved_digest(path) == sums[1].digest.hex()


def test_a_file_whose_parts_cannot_be_made_leaves_the_old_one(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    with pytest.raises(ZeroDivisionError):
        write_file_atomic(path, (b"%d" % (1 // n) for n in (1, 0)))
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"old"]
