"""Nodes outlast the failures of their dataset and of its cache."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Any

import pytest

import spikemesh
from spikemesh.errors import DataUnavailable
from spikemesh.lm.data import files
from spikemesh.lm.train import Trainer
from spikemesh.run.folder import DATA_CACHE
from testbed.hang import HANG_S, wait_until
from testbed.network.dataset_server import REPO, DatasetServer, _Handler
from tests.lm.test_worker_data import OPTIONS, ROWS, create, get_codes, sequences, server  # noqa: F401
from tests.support.datasets import open_cache, to_json_lines

# ruff: noqa: F811 (The imported fixtures are arguments of the tests.)

pytestmark = pytest.mark.long


@pytest.mark.parametrize("status", [502, 403])
def test_host_that_serves_only_the_starts_of_files_has_an_outage(
    server: DatasetServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, status: int
) -> None:
    server.files = {"a.jsonl": to_json_lines(ROWS * 4)}
    cache = open_cache([f"hf:{REPO}"], tmp_path, files.Retrier(2 * files.MAX_FILE_FAILURES))
    send_file = _Handler._send_file

    def send_only_start(handler: _Handler, data: bytes) -> None:
        if int(handler.headers["Range"].partition("-")[2]) < 100_000:
            send_file(handler, data)
        else:
            handler._send(status)

    with monkeypatch.context() as patch, pytest.raises(DataUnavailable):
        patch.setattr(_Handler, "_send_file", send_only_start)
        cache.load(0)
    assert len(cache.load(0)) and not cache.reader.skipped.files


def test_stop_ends_a_response_that_trickles(
    server: DatasetServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    retrier = files.Retrier()
    cache = open_cache([f"hf:{REPO}"], tmp_path, retrier)
    calls = []

    def receive_one_byte(*_: object) -> bytes:
        calls.append(retrier.is_stopped)
        retrier.stop()
        return b"x"

    monkeypatch.setattr("http.client.HTTPResponse.read1", receive_one_byte)
    with pytest.raises(files.Stopped):
        cache.load(0)
    assert calls == [False]


def test_aggregator_starts_and_waits_while_its_host_serves_other_files(server: DatasetServer, tmp_path: Path) -> None:
    run = create(tmp_path / "node", f"hf:{REPO}", public=True)
    originals = server.files
    server.files = dict.fromkeys(originals, b"another file")
    with spikemesh.join(run, **OPTIONS) as node:
        wait_until(
            lambda: get_codes(node) and "cannot use" in str(node.statistics().worker.pause_reason), node.statistics
        )
        server.files = originals
        node.wait(HANG_S)


def truncate_files(folder: Path) -> None:
    for path in folder.iterdir():
        os.truncate(path, 10)


@pytest.mark.parametrize(("damage", "is_own"), [(shutil.rmtree, False), (truncate_files, False), (shutil.rmtree, True)])
def test_lost_cache_is_filled_again_and_no_text_repeats(
    server: DatasetServer,
    tmp_path: Path,
    sequences: list[bytes],
    monkeypatch: pytest.MonkeyPatch,
    damage: Any,
    is_own: bool,
) -> None:
    own = tmp_path / "own.jsonl"
    own.write_bytes(to_json_lines(ROWS))
    run = create(tmp_path / "node", str(own) if is_own else f"hf:{REPO}", num_rounds=8)
    train_step = Trainer.train_step

    def damage_once(trainer: Trainer, progress: float) -> Any:
        if trainer.learner.step == 2:
            damage(run.path / DATA_CACHE)
        return train_step(trainer, progress)

    monkeypatch.setattr(Trainer, "train_step", damage_once)
    with spikemesh.join(run, **OPTIONS) as node:
        node.wait(HANG_S)
    assert len(set(sequences)) == len(sequences)
    assert is_own or node.statistics().dataset.num_downloaded_bytes >= 2 * len(server.files["data/a.parquet"])
