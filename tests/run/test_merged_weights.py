"""Tests for reading the current merged weights from a node's folder (case R1)."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import spikemesh
from spikemesh.errors import StoreCorrupt, StoreError
from spikemesh.run import merged_weights
from spikemesh.run.merged_weights import read_merged_weights
from spikemesh.swarm.crdt.moderation import Retract
from spikemesh.swarm.ledger import chunks
from spikemesh.swarm.store import get_blob_path
from testbed.hang import HANG_S, wait_until
from tests.run.pruning_node import THETA0, contribute, create_run, describe, describe_ledger, open_ledger, seal, sign
from tests.support.budget import TINY_ROUND

ROOT = Path(__file__).parents[2]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    path = tmp_path / "node"
    create_run(path)
    return path


def read_state(folder: Path) -> str:
    merged = read_merged_weights(folder)
    return describe(merged.digest, merged.theta)


def list_files(folder: Path) -> dict[Path, tuple[int, bytes]]:
    paths = [folder, *folder.rglob("*")]
    return {path: (path.stat().st_mtime_ns, path.read_bytes() if path.is_file() else b"") for path in paths}


def test_new_run_has_its_initial_weights_and_is_not_modified(folder: Path) -> None:
    before = list_files(folder)
    assert np.array_equal(read_merged_weights(folder).theta, THETA0)
    assert list_files(folder) == before


@pytest.mark.parametrize("num_resident", [0, chunks.MAX_RESIDENT_CHUNKS])
def test_every_state_matches_the_ledger(folder: Path, monkeypatch: pytest.MonkeyPatch, num_resident: int) -> None:
    monkeypatch.setattr(chunks, "MAX_RESIDENT_CHUNKS", num_resident)
    with open_ledger(folder) as ledger:
        first = contribute(ledger)
        for change in (contribute, seal, contribute, lambda _: sign(ledger, Retract((first.id,))), contribute):
            change(ledger)
            assert read_state(folder) == describe_ledger(ledger)
    assert read_state(folder) == describe_ledger(ledger)


@pytest.mark.long
def test_reading_a_node_that_publishes_and_prunes_and_is_then_killed(folder: Path, tmp_path: Path) -> None:
    log = tmp_path / "states"
    seen = list[str]()
    with log.open("w") as out:
        node = subprocess.Popen([sys.executable, "-m", "tests.run.pruning_node", folder], stdout=out, cwd=ROOT)
    try:
        wait_until(
            lambda: node.poll() is not None or len(set(seen)) >= 30,
            lambda: f"30 different states, got {len(set(seen))}",
            lambda: seen.append(read_state(folder)),
        )
        assert node.poll() is None
    finally:
        node.kill()
        node.wait()
    before = list_files(folder)
    seen.append(read_state(folder))
    assert list_files(folder) == before
    with open_ledger(folder) as ledger:
        states = [*log.read_text().split(), describe_ledger(ledger)]
    assert sum(1 for _ in (folder / "blobs").glob("*/*")) < 16  # Two sets of chunks and a few deltas.
    positions = [states.index(state) for state in seen]
    assert positions == sorted(positions) and seen[-1] == states[-1]


@pytest.mark.parametrize(
    ("module", "name"),
    [(merged_weights, "read_stored_delta"), (merged_weights, "_read_blob")],
)
def test_seal_and_prune_in_the_middle_of_a_read(
    folder: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, module: Any, name: str
) -> None:
    with open_ledger(folder) as ledger:
        contribute(ledger)
        seal(ledger)
        contribute(ledger)
        original = getattr(module, name)
        ledger.budget_bytes = 0

        def interfere(*arguments: Any) -> Any:
            monkeypatch.setattr(module, name, original)
            for _ in range(2):
                contribute(ledger)
                seal(ledger)
            return original(*arguments)

        monkeypatch.setattr(module, name, interfere)
        assert read_state(folder) == describe_ledger(ledger) and not caplog.records


def test_damaged_unsealed_delta_is_left_out_as_at_a_restart(folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    with open_ledger(folder) as ledger:
        records = [contribute(ledger) for _ in range(3)]
    get_blob_path(folder / "blobs", records[1].body.delta_hash).write_bytes(b"damaged")
    state = read_state(folder)
    assert "leaving out an update" in caplog.text and not (folder / "corrupt").exists()
    with open_ledger(folder) as ledger:
        assert state == describe_ledger(ledger)


@pytest.mark.parametrize("kind", ["chunk", "page"])
def test_damaged_sealed_blob_is_reported(folder: Path, kind: str) -> None:
    with open_ledger(folder) as ledger:
        contribute(ledger)
        seal(ledger)
    manifest = ledger.manifest.body
    digest = manifest.chunks[2].hash if kind == "chunk" else manifest.pages[0].hash
    get_blob_path(folder / "blobs", digest).write_bytes(b"damaged")
    with pytest.raises(StoreCorrupt, match="is missing or damaged"):
        read_merged_weights(folder)


def test_missing_files_are_reported(folder: Path) -> None:
    next((folder / "blobs").glob("*/*")).write_bytes(b"damaged")
    with pytest.raises(StoreCorrupt, match=r"initial weights .* are damaged"):
        read_merged_weights(folder)
    shutil.rmtree(folder / "blobs")
    with pytest.raises(StoreCorrupt, match="initial weights are missing"):
        read_merged_weights(folder)
    (folder / "state").unlink()
    with pytest.raises(StoreError, match="state is missing"):
        read_merged_weights(folder)


@pytest.mark.long
def test_node_that_does_not_train_has_a_model_without_optional_packages(tmp_path: Path) -> None:
    run = spikemesh.create(tmp_path / "a", preset="tiny", tokens=2 * TINY_ROUND)
    initial_text = spikemesh.generate(run)
    with spikemesh.join(run, bind="127.0.0.1:0", threads=1) as trainer:
        trainer.wait(HANG_S)
        with spikemesh.join(trainer.ticket, tmp_path / "b", train=False, bind="127.0.0.1:0") as relay:
            wait_until(lambda: read_state(relay.path) == read_state(run.path), lambda: "the updates")
            code = (
                "import sys; sys.modules.update(dict.fromkeys(['torch', 'iroh', 'fsspec', 'cryptography']));"
                "from spikemesh.ui.cli import main; main()"
            )
            command = [sys.executable, "-c", code, "export", relay.path, "-o", tmp_path / "model.safetensors"]
            out = subprocess.check_output(command, text=True, timeout=HANG_S)
    assert "the model has 2 updates. The node is running" in out
    assert read_merged_weights(relay.path).digest.hex() == trainer.statistics().digest
    assert spikemesh.generate(tmp_path / "model.safetensors") == spikemesh.generate(run) != initial_text
    assert not [*tmp_path.glob("[ab]/*.safetensors")]
