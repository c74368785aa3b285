"""End-to-end tests of the Python API, including the examples in its docstrings."""

from __future__ import annotations

import asyncio
import contextlib
import doctest
import shutil
import threading
from pathlib import Path
from typing import Any

import pytest

import spikemesh
from spikemesh.diloco.outer import OuterOptimizer
from spikemesh.lm import worker_trainer
from spikemesh.lm.data import BatchStream
from spikemesh.lm.train import Trainer
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.sync.bucket.client import BucketClient
from testbed import hang
from tests.run.moderated import add_update, make_noise
from tests.support.budget import TINY_ROUND, TINY_STEP

OPTIONS: dict[str, Any] = {"bind": "127.0.0.1:0", "threads": 1}
DATA = Path(asyncio.__file__).parent
"""A dataset that loads faster than the whole standard library."""


@pytest.mark.long
def test_one_thread_builds_and_uses_the_trainer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    names = {
        Trainer: ["__init__", "compute_loss", "train_step", "state"],
        OuterOptimizer: ["rebase", "compute_update"],
        worker_trainer: ["plan_training"],
    }
    threads: dict[str, set[int]] = {}

    def record_thread(owner: object, name: str) -> None:
        function = getattr(owner, name)
        threads[name] = set()

        def call(*args: Any, **kwargs: Any) -> Any:
            threads[name].add(threading.get_ident())
            return function(*args, **kwargs)

        monkeypatch.setattr(owner, name, call)

    for owner, functions in names.items():
        for name in functions:
            record_thread(owner, name)
    spikemesh.create(tmp_path / "run", preset="tiny", tokens=4 * TINY_STEP, overrides={"train.inner_steps": 2})
    with spikemesh.join(tmp_path / "run", **OPTIONS) as run:
        run.wait()
    assert all(used == threads["__init__"] for used in threads.values())


@pytest.mark.long
def test_wait_raises_the_error_that_stopped_the_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    spikemesh.create(tmp_path / "run", preset="tiny")

    def fail(*_: object) -> None:
        raise spikemesh.errors.DataError("no more text")

    monkeypatch.setattr("spikemesh.lm.train.Trainer.train_step", fail)
    run = spikemesh.join(tmp_path / "run", **OPTIONS)
    with pytest.raises(spikemesh.errors.DataError, match="no more text"):
        run.wait()
    events: list[Any] = []
    with spikemesh.join(tmp_path / "run", train=False, on_event=events.append, **OPTIONS) as run:
        assert spikemesh.Code.NODE_STARTED in {event.code for event in events}
        hang.wait_until(lambda: spikemesh.Code.TRAINING_DISABLED in {event.code for event in events}, lambda: events)
        assert run.ticket.startswith("spikemesh")
        with pytest.raises(spikemesh.errors.StoreBusy):
            spikemesh.join(tmp_path / "run", train=False, **OPTIONS)
        with pytest.raises(TimeoutError):
            run.wait(0.01)
    run.leave()
    with pytest.raises(spikemesh.errors.TicketError, match="no node is running"):
        assert run.ticket


@pytest.mark.long
def test_workers_with_the_default_options_read_different_batches(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That includes the first worker of a run that continues another, and a worker whose folder was wiped."""
    batches: list[bytes] = []
    read_batch = BatchStream.read_batch

    def record_batch(stream: BatchStream) -> Any:
        batch = read_batch(stream)
        batches.append(batch.tokens.tobytes())
        return batch

    monkeypatch.setattr(BatchStream, "read_batch", record_batch)
    overrides = {"train.inner_steps": 1, "train.tbptt_sequences": 1}
    created = spikemesh.create(tmp_path / "first", preset="tiny", tokens=TINY_STEP, data=DATA, overrides=overrides)
    with spikemesh.join(created, **OPTIONS) as first:
        first.wait()
        first.pause()
        for num_steps in (2, 3):
            first.steer(tokens=num_steps * TINY_STEP)
            with spikemesh.join(first.ticket, tmp_path / "second", data=DATA, **OPTIONS) as second:
                second.wait()
            shutil.rmtree(tmp_path / "second")
    with spikemesh.join(spikemesh.create(tmp_path / "next", init_from=tmp_path / "first"), **OPTIONS) as continued:
        continued.wait()
    assert len(set(batches)) == len(batches) == 4


@pytest.mark.long
def test_node_never_trains_on_data_that_nobody_chose(tmp_path: Path) -> None:
    created = spikemesh.create(tmp_path / "first", preset="tiny", tokens=TINY_ROUND, data=DATA)
    with spikemesh.join(created, train=False, **OPTIONS) as first:
        with pytest.raises(spikemesh.errors.DataError, match="--data"):
            spikemesh.join(first.ticket, tmp_path / "second", **OPTIONS)
        assert not (tmp_path / "second").exists()
        spikemesh.join(first.ticket, tmp_path / "second", train=False, **OPTIONS).leave()
    fine_tuning = spikemesh.create(tmp_path / "third", init_from="storybook")
    with pytest.raises(spikemesh.errors.DataError, match="--data"):
        spikemesh.join(fine_tuning, **OPTIONS)


@pytest.mark.long
def test_finished_worker_keeps_measuring_the_merged_model(tmp_path: Path) -> None:
    created = spikemesh.create(
        tmp_path / "first", preset="tiny", tokens=2 * TINY_STEP, overrides={"train.inner_steps": 2}
    )
    with spikemesh.join(created, **OPTIONS) as first:
        first.wait()
        spikemesh.join(first.ticket, tmp_path / "second", train=False, **OPTIONS).leave()
        second = RunFolder(tmp_path / "second")
        add_update(second, 7, make_noise(second, 0.1, seed=0))  # A round that has ended just too late.
        with spikemesh.join(second.path, **OPTIONS):
            hang.wait_until(lambda: len(first.statistics().dataset.loss_curve_nats) == 3, first.statistics)
    losses = first.statistics().dataset.loss_curve_nats
    assert losses[1].loss_nats != losses[2].loss_nats


@pytest.mark.long
def test_finished_run_is_extended_in_place_whether_or_not_its_node_runs(tmp_path: Path) -> None:
    """Training longer keeps the run, with its invites and its credit."""
    created = spikemesh.create(tmp_path / "run", preset="tiny", tokens=TINY_ROUND)
    with spikemesh.join(created, **OPTIONS) as run:
        run.invite("alice")
        run.wait(hang.HANG_S)
        assert run.steer(tokens=3 * TINY_ROUND).changes
        run.wait(hang.HANG_S)
        assert run.settings().num_tokens == 3 * TINY_ROUND
        final = run.validation_curve()[-1]
        assert (final.num_tokens, final.digest) == (3 * TINY_ROUND, run.statistics().digest)
    assert run.statistics().worker.state == "done"

    run.steer(tokens="2k")
    assert run.statistics().worker.state != "done" and run.statistics().budget_tokens == 2000
    lines: list[tuple[int, str]] = []
    with spikemesh.join(created, **OPTIONS) as run:
        run.wait(hang.HANG_S, on_progress=lambda line: lines.append((threading.get_ident(), line)))
    assert {thread for thread, _ in lines} == {threading.get_ident()}, "progress is reported in the calling thread"
    assert lines[-1][1].startswith("done") and "4 updates" in lines[-1][1]
    assert [entry.round for entry in run.log()] == [1, 2, 3, 4]
    assert "alice" in run.members().active_invites and run.members().members[0].num_tokens == 4 * TINY_ROUND


@pytest.mark.long
@pytest.mark.parametrize("is_finished", [False, True])
def test_updates_reach_a_slow_bucket_before_the_node_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_finished: bool
) -> None:
    """A hosted notebook's disk may be wiped right after `wait` or `leave` has returned."""
    bucket = tmp_path / "bucket"
    put = BucketClient.put
    admin = spikemesh.create(
        tmp_path / "admin", preset="tiny", tokens=2 * TINY_ROUND if is_finished else "1B", buckets=[bucket]
    )
    ticket = admin.ticket

    async def put_slowly(*arguments: Any) -> None:
        await asyncio.sleep(0.1)
        await put(*arguments)

    def are_all_uploaded() -> bool:
        return {entry.id for entry in run.log()} == {path.name for path in bucket.glob("*/updates/*")}

    monkeypatch.setattr(BucketClient, "put", put_slowly)
    monkeypatch.setattr("spikemesh.run.join.LAST_UPLOAD_TIMEOUT_S", hang.HANG_S)
    with spikemesh.join(ticket, tmp_path / "run", buckets=[bucket], **OPTIONS) as run:
        if is_finished:
            run.wait()
            assert are_all_uploaded()
        hang.wait_until(lambda: bool(run.log()), run.statistics)
    assert are_all_uploaded()


def test_single_value_is_rejected_where_a_list_is_expected(tmp_path: Path) -> None:
    """A string would otherwise be iterated by character, giving buckets such as ./a and ./b."""
    with pytest.raises(ValueError, match="list of buckets"):
        spikemesh.create(tmp_path / "run", preset="tiny", buckets=str(tmp_path / "bucket"))
    with pytest.raises(ValueError, match="list of inputs"):
        spikemesh.verify("merged.safetensors", "ours.safetensors")
    assert not any(tmp_path.iterdir())


@pytest.mark.long
def test_public_docstring_examples_run(tmp_path: Path) -> None:
    """Lazy exports appear in dir(), have docstrings, and their examples run. Each example builds on the last."""
    assert set(spikemesh.__all__) <= set(dir(spikemesh)) and not hasattr(spikemesh, "nothing")
    finder = doctest.DocTestFinder(recurse=False)
    runner = doctest.DocTestRunner()
    with contextlib.chdir(tmp_path):
        run_names = ("create", "open", "join", "Run", "generate", "export_hf", "watch", "SpikeFigure")
        for name in (*run_names, "merge", "verify", "inspect"):
            member = getattr(spikemesh, name)
            assert member.__doc__, name
            for example in finder.find(member, name, globs={}):
                assert example.examples, f"{name} has no example"
                runner.run(example)
        RunFolder(Path("runs/mine")).write_config(NodeConfig(bind=OPTIONS["bind"]))
        (example,) = finder.find(spikemesh.Run.invite, "invite", globs={})
        runner.run(example)
    assert runner.summarize().failed == 0
