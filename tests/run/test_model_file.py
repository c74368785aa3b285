"""Tests for exporting the merged model to a file."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import spikemesh
from spikemesh.codec import read_tensor_file, write_tensors
from spikemesh.coordinates import table
from spikemesh.files import write_file_atomic
from spikemesh.models import build_model_metadata, to_dense_tensors
from spikemesh.outer import Layout
from spikemesh.run.folder import RunFolder
from spikemesh.run.model_file import build_model, save_model
from spikemesh.store import Store


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """A genesis, its initial weights, and a random parameter vector."""
    folder = RunFolder(tmp_path_factory.mktemp("run"))
    spikemesh.create(folder.path, preset="tiny")
    genesis = folder.read_genesis()
    with Store.open(folder.path) as store:
        initial_weights = read_tensor_file(store.blobs.get(genesis.init_hash))
    theta = np.random.default_rng(1).standard_normal(genesis.num_coordinates).astype(np.float32)
    return SimpleNamespace(genesis=genesis, initial_weights=initial_weights, theta=theta)


def test_streamed_export_matches_in_memory_export(run: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "TILE_ELEMENTS", 1 << 7)
    save_model(tmp_path / "model", run.genesis, run.initial_weights, run.theta, bytes(32))
    model = build_model(run.genesis, run.initial_weights)
    Layout.from_model(model).unflatten_(model, run.theta)
    in_memory = write_tensors(
        to_dense_tensors(model), {"digest": bytes(32).hex(), **build_model_metadata(model.config)}
    )
    assert (tmp_path / "model").read_bytes() == in_memory


def test_failed_streamed_write_keeps_the_old_file(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    with pytest.raises(ZeroDivisionError):
        write_file_atomic(path, (b"%d" % (1 // n) for n in (1, 0)))
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"old"]
