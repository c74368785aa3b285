"""Nodes outlast the failures of their dataset and of its cache."""

from __future__ import annotations

import os
import random
import shutil
import threading
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest

import spikemesh
from spikemesh.errors import DataUnavailable
from spikemesh.lm.data import files, listing, random_text
from spikemesh.lm.dataset import list_guest_options, read_run_dataset
from spikemesh.lm.evaluator import open_eval_text
from spikemesh.lm.presets import read_preset
from spikemesh.lm.train import Trainer
from spikemesh.notices import Code, Notice
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import DATA_CACHE, SCREENING_TEXT, RunFolder
from spikemesh.utils.retry import Retrier, Stopped
from testbed.hang import HANG_S, wait_until
from testbed.network.dataset_server import REPO, SILENCE, DatasetServer, _Handler
from tests.lm.test_worker_data import OPTIONS, ROWS, create, get_codes, sequences, server  # noqa: F401
from tests.run.moderated import invite_guest
from tests.support.datasets import open_cache, to_json_lines

# ruff: noqa: F811 (The imported fixtures are arguments of the tests.)

pytestmark = pytest.mark.long


@pytest.mark.parametrize("status", [502, 403])
def test_host_that_serves_only_the_starts_of_files_has_an_outage(
    server: DatasetServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, status: int
) -> None:
    server.files = {"a.jsonl": to_json_lines(ROWS * 4)}
    cache = open_cache([f"hf:{REPO}"], tmp_path, Retrier(2 * files.MAX_FILE_FAILURES))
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
    retrier = Retrier()
    cache = open_cache([server.get_url("data/a.parquet")], tmp_path, retrier)
    calls = []

    def receive_one_byte(*_: object) -> bytes:
        calls.append(retrier.is_stopped)
        retrier.stop()
        return b"x"

    monkeypatch.setattr("spikemesh.utils.http.Response.read_some", receive_one_byte)
    with pytest.raises(Stopped):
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


def test_newcomer_says_that_it_waits_for_its_sample_of_the_dataset(server: DatasetServer, tmp_path: Path) -> None:
    """The run does not quote a dataset at a private address, so the newcomer has no text to measure losses on."""
    run = create(tmp_path / "founder", server.get_url("data/a.parquet"))
    events = list[Notice]()
    options = {"on_event": events.append, "options": {"allow-private-addresses": True}, **OPTIONS}
    with spikemesh.join(run, train=False, **OPTIONS) as founder:
        server.fail = lambda _: 502
        with spikemesh.join(founder.ticket, tmp_path / "newcomer", **options) as newcomer:
            wait_until(lambda: any(event.code is Code.DATASET_UNREACHABLE for event in events), lambda: events)
            server.fail = lambda _: None
            newcomer.wait(HANG_S)


def test_public_run_finishes_and_a_newcomer_joins_if_a_quarter_of_the_requests_fail(
    server: DatasetServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("spikemesh.utils.http.TIMEOUT_S", 0.5)
    monkeypatch.setattr(listing, "PIECE_BYTES", len(server.files["data/a.parquet"]) // 2)
    rng = random.Random(0)
    kinds = cycle([403, 429, 500, SILENCE])
    failures = []

    def fail(path: str) -> int | None:
        if rng.random() >= 1 / 4:
            return None
        failures.append(next(kinds))
        return failures[-1]

    server.fail = fail
    run = create(tmp_path / "founder", f"hf:{REPO}", public=True, overrides={"outer.round_s": 1})
    with (
        spikemesh.join(run, train=False, **OPTIONS) as founder,
        spikemesh.join(founder.ticket, invite_guest(founder, tmp_path / "guest"), **OPTIONS) as guest,
    ):
        founder.wait(HANG_S)  # Only the guest trains.
        assert Code.DATA_SKIPPED not in get_codes(guest)
    assert set(failures) == {403, 429, 500, SILENCE}
    assert (run.path / SCREENING_TEXT).exists()


@pytest.mark.parametrize("eval_data", ["", f"hf:{REPO}"])
def test_aggregator_never_waits_for_a_silent_host_even_after_a_restart(
    server: DatasetServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, eval_data: str
) -> None:
    server.files = {"a.jsonl": to_json_lines(ROWS)}
    genesis = RunFolder(create(tmp_path / "node", f"hf:{REPO}", public=True).path).read_genesis()
    tokenizer = read_preset(genesis).family.tokenizer
    monkeypatch.setattr("spikemesh.utils.http.TIMEOUT_S", 2 * HANG_S)
    monkeypatch.setattr(listing, "PIECE_BYTES", 4096)
    monkeypatch.setattr(random_text, "PIECE_BYTES", 1)  # A further piece is always due.
    open_text = partial(open_eval_text, genesis, NodeConfig(eval_data=eval_data), path=tmp_path / SCREENING_TEXT)
    running = open_text(max_wait_s=HANG_S)
    first_bytes = len(running.read_text())

    is_back = threading.Event()
    server.fail = lambda _: None if is_back.wait(HANG_S) else 500
    try:
        for text in (running, open_text(max_wait_s=HANG_S)):
            for _ in range(20):
                text.draw_sequences(tokenizer, 8, 32)
            assert len(text.read_text()) == first_bytes
        with pytest.raises(DataUnavailable):
            open_text(max_wait_s=0.01, path=None).read_text()
        with pytest.raises(DataUnavailable):  # The saved text is not from this dataset.
            open_eval_text(
                genesis, NodeConfig(eval_data="hf:a/b"), max_wait_s=0.01, path=tmp_path / SCREENING_TEXT
            ).read_text()
    finally:
        is_back.set()
    wait_until(lambda: len(running.read_text()) > first_bytes, lambda: "a second piece")


def test_only_the_organizer_logs_in_for_a_public_dataset(server: DatasetServer, tmp_path: Path) -> None:
    folder = RunFolder(create(tmp_path / "node", f"hf:{REPO}", public=True).path)
    genesis = folder.read_genesis()
    for config, authorization in [
        (folder.read_config(), "Bearer hf_secret"),
        (NodeConfig(), None),
        (NodeConfig(own_hub_dataset="another/name"), None),
    ]:
        server.requests.clear()
        open_eval_text(genesis, config).read_text()
        assert {request.authorization for request in server.requests} == {authorization}
    assert not list_guest_options(read_run_dataset(genesis), folder.read_config())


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
