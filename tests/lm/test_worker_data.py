"""Real nodes that stream a run's dataset from a loopback server."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import spikemesh
from spikemesh.errors import DataError
from spikemesh.lm import worker_data
from spikemesh.lm.data import BatchStream
from spikemesh.lm.data.stream import TokenBatch
from spikemesh.lm.dataset import read_run_dataset, read_validation_set
from spikemesh.notices import Code, Notice
from spikemesh.run.folder import DATA_CACHE, RunFolder
from spikemesh.run.handle import Run
from testbed import hang
from testbed.network.dataset_server import REPO, DatasetServer, serve_dataset
from tests.run.moderated import invite_guest
from tests.support.datasets import find_numbers, make_rows, to_json_lines, to_parquet

pytestmark = pytest.mark.long

ROWS = make_rows(range(2000))
ROUND_TOKENS = 512
OPTIONS: dict[str, Any] = {"bind": "127.0.0.1:0", "threads": 1}


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[DatasetServer]:
    monkeypatch.setattr("spikemesh.utils.retry.FIRST_DELAY_S", 0.001)
    monkeypatch.setattr("spikemesh.utils.retry.MAX_DELAY_S", 0.05)
    monkeypatch.setattr("spikemesh.lm.public.MAX_TEXT_WAIT_S", hang.HANG_S)
    monkeypatch.setattr(worker_data, "MIN_REPORTED_WAIT_S", 0.1)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    monkeypatch.setenv("HF_TOKEN", "hf_secret")
    with serve_dataset({"data/a.parquet": to_parquet(ROWS)}) as server:
        monkeypatch.setenv("HF_ENDPOINT", server.url)
        yield server


@pytest.fixture
def sequences(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """The text of all sequences that are trained on. The tokens of `tiny` are bytes."""
    sequences = list[bytes]()
    read_batch = BatchStream.read_batch

    def record(stream: BatchStream) -> TokenBatch:
        batch = read_batch(stream)
        sequences.extend(stream.spans.tokenizer.decode(row) for row in batch.tokens.tolist())
        return batch

    monkeypatch.setattr(BatchStream, "read_batch", record)
    return sequences


def create(folder: Path, data: str, num_rounds: int = 2, **options: Any) -> Run:
    return spikemesh.create(folder, data=data, preset="tiny", tokens=num_rounds * ROUND_TOKENS, **options)


def get_codes(node: Run) -> set[Code]:
    stats = node.statistics()
    if stats is None or stats.worker is None:
        return set()
    return {notice.code for notice in (*stats.worker.notices, stats.worker.pause_reason) if notice is not None}


def test_ticket_is_enough_and_a_restart_reads_on(server: DatasetServer, tmp_path: Path, sequences: list[bytes]) -> None:
    run = create(tmp_path / "founder", f"hf:{REPO}", num_rounds=8)
    events = list[Notice]()
    with spikemesh.join(run, train=False, **OPTIONS) as founder:
        server.requests.clear()
        with spikemesh.join(founder.ticket, tmp_path / "worker", on_event=events.append, **OPTIONS) as worker:
            worker.wait(hang.HANG_S)
        founder.steer(tokens=16 * ROUND_TOKENS)
        with spikemesh.join(tmp_path / "worker", **OPTIONS) as worker:
            hang.wait_until(lambda: len(sequences) >= 16 * 16, lambda: len(sequences))

    (started,) = (event for event in events if event.code == Code.TRAINING_STARTED)
    assert started.fields["data"] == f"hf:{REPO}" and started.fields["download_bytes_per_million_tokens"] > 0
    assert not any(request.authorization for request in server.requests)
    assert len(set(sequences)) == len(sequences)
    validation = read_validation_set(RunFolder(worker.path).read_genesis(), RunFolder(worker.path))
    assert validation and set(find_numbers(b" ".join(validation))).isdisjoint(find_numbers(b" ".join(sequences)))


def test_private_address_needs_the_workers_permission(server: DatasetServer, tmp_path: Path) -> None:
    run = create(tmp_path / "founder", server.get_url("data/a.parquet"))
    assert RunFolder(run.path).read_config().allow_private_addresses, "the founder has chosen that address"
    with spikemesh.join(run, train=False, **OPTIONS) as founder:
        server.requests.clear()
        with pytest.raises(DataError, match="--allow-private-addresses"):
            spikemesh.join(founder.ticket, tmp_path / "worker", **OPTIONS)
        assert not server.requests and not (tmp_path / "worker").exists()

        # A node that has only followed the run so far gets no further.
        spikemesh.join(founder.ticket, tmp_path / "worker", train=False, **OPTIONS).leave()
        with spikemesh.join(tmp_path / "worker", train=True, **OPTIONS) as worker:
            hang.wait_until(lambda: Code.DATASET_UNREACHABLE in get_codes(worker), worker.statistics)
        assert not server.requests

        with spikemesh.join(tmp_path / "worker", options={"allow-private-addresses": True}, **OPTIONS) as worker:
            worker.wait(hang.HANG_S)


def test_token_is_used_only_for_the_dataset_that_the_worker_names(server: DatasetServer, tmp_path: Path) -> None:
    server.fail = lambda path: 401 if "/resolve/" in path and not server.requests[-1].authorization else None
    run = create(tmp_path / "founder", f"hf:{REPO}")
    with spikemesh.join(run, train=False, **OPTIONS) as founder:
        server.requests.clear()
        with pytest.raises(DataError, match=f"--set hub-token-for={REPO}"):
            spikemesh.join(founder.ticket, tmp_path / "worker", options={"hub-token-for": "other/name"}, **OPTIONS)
        assert not any(request.authorization for request in server.requests)
        with spikemesh.join(founder.ticket, tmp_path / "worker", options={"hub-token-for": REPO}, **OPTIONS) as worker:
            worker.wait(hang.HANG_S)


@pytest.mark.parametrize("barrier", ["login", "private address"])
def test_ticket_reveals_no_text_that_needs_a_permission(server: DatasetServer, tmp_path: Path, barrier: str) -> None:
    data = server.get_url("data/a.parquet")
    permission: dict[str, object] = {"allow-private-addresses": True}
    if barrier == "login":
        server.fail = lambda path: 401 if "/resolve/" in path and not server.requests[-1].authorization else None
        data = f"hf:{REPO}"
        permission = {"hub-token-for": REPO}
    first = create(tmp_path / "first", data)
    continued = spikemesh.create(tmp_path / "continued", init_from=first.path)
    for folder in (RunFolder(first.path), RunFolder(continued.path)):
        assert find_numbers(b" ".join(read_validation_set(folder.read_genesis(), folder)))
        assert not read_run_dataset(folder.read_genesis()).validation

    with (
        spikemesh.join(first, train=False, **OPTIONS) as founder,
        spikemesh.join(founder.ticket, tmp_path / "worker", options=permission, **OPTIONS) as worker,
    ):
        worker.wait(hang.HANG_S)
    assert worker.statistics().worker.held_out_loss, "a worker with the permission still checks its updates"
    assert read_validation_set(RunFolder(worker.path).read_genesis(), RunFolder(worker.path)) is None


def test_nodes_start_serve_and_stop_during_an_outage(server: DatasetServer, tmp_path: Path) -> None:
    """The run is public, so its aggregator also wants text on which to test guests."""
    server.files = {"a.jsonl": to_json_lines(ROWS) + b"a line that was cut"}
    run = create(tmp_path / "founder", f"hf:{REPO}", public=True)
    server.fail = lambda _: 502
    with spikemesh.join(run, **OPTIONS) as founder:
        waiting = {Code.DATASET_UNREACHABLE, Code.PAUSED_FOR_DATA}
        with spikemesh.join(founder.ticket, invite_guest(founder, tmp_path / "worker"), **OPTIONS) as worker:
            hang.wait_until(lambda: waiting <= get_codes(founder) & get_codes(worker), worker.statistics)
        server.fail = lambda _: None
        founder.wait(hang.HANG_S)
        assert get_codes(founder) == {Code.DATA_SKIPPED}


def test_own_remote_dataset_needs_no_server_to_restart(server: DatasetServer, tmp_path: Path) -> None:
    run = spikemesh.create(tmp_path, preset="tiny", tokens=10**9)
    with spikemesh.join(run, data=f"hf:{REPO}", **OPTIONS) as node:
        hang.wait_until(lambda: (stats := node.statistics()) is not None and stats.num_updates > 0, node.statistics)
    shutil.rmtree(tmp_path / DATA_CACHE)
    server.fail = lambda _: 502
    with spikemesh.join(run, **OPTIONS) as node:
        hang.wait_until(lambda: Code.DATASET_UNREACHABLE in get_codes(node), node.statistics)
