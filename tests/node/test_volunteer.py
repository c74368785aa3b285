"""A volunteer's rounds: what it publishes, what it takes in meanwhile, and where it goes on after any crash."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from blake3 import blake3

from spikemesh.crdt import MAX_SEQ, RecordSet
from spikemesh.node import Node, Plan, Volunteer, giving_way
from spikemesh.node.clock import NICENESS, in_thread
from spikemesh.node.rounds import crowd, never, run_round
from spikemesh.sim.fixtures import THETA0, contribution, identity
from tests.node.world import NumpyTrainer, World, digests, in_world, publish


def volunteer(
    world: World, node: Node, number: int, *, num_rounds: int = 4, why_paused: Callable[[], str] = never
) -> tuple[Volunteer, NumpyTrainer]:
    learner = NumpyTrainer(number)
    folder = world.folder / f"node-{number}"
    plan = Plan(num_rounds=num_rounds, steps_per_round=3)
    return (
        Volunteer(
            node=node,
            signer=world.signers[number],
            learner=learner,
            plan=plan,
            folder=folder,
            clock=world.clock,
            why_paused=why_paused,
        ),
        learner,
    )


def test_rounds_are_published_and_come_back_through_the_merge(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        node = await world.start(1)
        worker, learner = volunteer(world, node, 1)
        await worker.run()
        assert [one.round for one in node.ledger.replica.records.visible.values()] == [1, 2, 3, 4]
        assert worker.statistics().state == "done"
        assert worker.statistics().num_tokens == 4 * 3 * 2
        theta = node.ledger.materialize(node.ledger.replica)
        assert not np.array_equal(theta, THETA0)
        np.testing.assert_array_equal(learner.absorbed[0], THETA0)

    in_world(tmp_path, story)


def test_two_volunteers_end_with_the_same_model_and_count_each_other(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        first = await world.start(1)
        second = await world.start(2, first)
        workers = [volunteer(world, first, 1), volunteer(world, second, 2)]
        await asyncio.gather(*(worker.run() for worker, _ in workers))
        await world.until_equal(first, second)
        assert {n for _, learner in workers for n, _ in learner.extracted} <= {1, 2}
        assert any(n == 2 for _, learner in workers for n, _ in learner.extracted)

    in_world(tmp_path, story)


def test_it_names_the_contributions_after_which_the_merged_model_got_worse(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        node = await world.start(1)
        worker, learner = volunteer(world, node, 1)
        bad, delta = contribution(5, 1)

        async def spoil() -> None:
            await publish(node, bad, delta)
            learner.loss = 3.0

        learner.loss, train = 2.0, learner.train

        def train_and_spoil(*args: Any) -> None:
            if learner.step == 3:
                asyncio.get_running_loop().create_task(spoil())
            train(*args)

        learner.train = train_and_spoil  # type: ignore[method-assign]
        await worker.run()
        (setback,) = worker.statistics().setbacks
        assert (setback.before, setback.after) == (2.0, 3.0)
        assert f"{identity(5).id.hex()}:1" in setback.contributions
        assert setback.num_contributions == len(setback.contributions) == 2

    in_world(tmp_path, story)


def test_what_others_send_is_added_between_two_steps_and_own_progress_is_kept(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        node = await world.start(1)
        worker, learner = volunteer(world, node, 1)
        record, delta = contribution(5, 1)
        seen: list[Any] = []
        original = learner.train

        def train(num_steps: int, progress: float, poll: Any, on_step: Any) -> None:
            original(1, progress, poll, on_step)
            before, base = learner.live.copy(), learner.base.copy()
            node.ledger.insert([record], {record.body.delta_hash: delta})  # type: ignore[union-attr]
            assert learner.live is not None
            theta = poll()
            learner.rebase(theta)
            seen.append((before - base, learner.live - learner.base))

        learner.train = train  # type: ignore[method-assign]
        await worker._rounds.train(node.offload, worker._train, 0.0)
        own_before, own_after = seen[0]
        np.testing.assert_allclose(own_after, own_before, atol=1e-6)

    in_world(tmp_path, story)


@pytest.mark.parametrize("lost", ["nothing", "the record of the last round", "the newest state"])
def test_a_restart_goes_on_after_the_last_published_round(tmp_path: Path, lost: str) -> None:
    """Killed after publishing, between writing the state and publishing, or with a disk that lost the state."""

    async def story(world: World) -> None:
        node = await world.start(1)
        worker, learner = volunteer(world, node, 1, num_rounds=3)
        if lost == "the record of the last round":
            await _fail_to_publish(node, worker, after=2)
        else:
            await worker.run()
        published = node.ledger.replica.records.context.last(node.id)
        state = learner.state()
        await world.stop(1)
        if lost == "the newest state":
            (tmp_path / "node-1" / "author" / f"{published}.safetensors").unlink()
        node = await world.start(1)
        worker, again = volunteer(world, node, 1, num_rounds=5)
        worker._rounds.begin()
        assert again.step == {"nothing": 9, "the record of the last round": 9, "the newest state": 0}[lost]
        if lost == "nothing":
            np.testing.assert_array_equal(again.live - again.base, state["live"] - state["base"])
        await worker.run()
        records = node.ledger.replica.records
        assert not records.equivocations
        assert records.context.prefix(node.id) == 5

    in_world(tmp_path, story)


class Died(BaseException):
    """Nothing catches it, as nothing outlives a kill."""


async def _fail_to_publish(node: Node, worker: Volunteer, *, after: int) -> None:
    """Run until `after` rounds are published; the process dies before the next record is on the disk."""
    publish_really = node.publish

    async def publish_or_die(record: Any, blobs: Any) -> None:
        if record.seq > after:
            raise Died
        await publish_really(record, blobs)

    node.publish = publish_or_die  # type: ignore[method-assign]
    try:
        await worker.run()
    except Died:
        return
    raise AssertionError("it should have died")


def test_stopped_in_order_it_goes_on_in_the_middle_of_the_round(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        node = await world.start(1)
        node.offload = _yielding  # type: ignore[assignment]
        worker, learner = volunteer(world, node, 1, num_rounds=2)
        original = learner.train

        def cancelled_after_two_steps(num_steps: int, progress: float, poll: Any, on_step: Any) -> None:
            original(2, progress, poll, on_step)
            task.cancel()
            worker._rounds._stopping = True  # what the cancelled task is about to say, while a thread would still train
            original(1, progress, poll, on_step)

        learner.train = cancelled_after_two_steps  # type: ignore[method-assign]
        task = asyncio.ensure_future(worker.run())
        await asyncio.wait({task})
        assert task.cancelled()
        assert len(node.ledger.replica.records) == 0
        await world.stop(1)
        node = await world.start(1)
        worker, again = volunteer(world, node, 1, num_rounds=1)
        worker._rounds.begin()
        assert again.round_steps == again.step == 2
        np.testing.assert_allclose(again.live, learner.live, atol=1e-8)
        await worker.run()
        assert again.step == 3  # the rest of the round

    in_world(tmp_path, story)


@pytest.mark.parametrize("leaves", [False, True], ids=["goes on", "leaves meanwhile"])
def test_paused_it_stops_between_two_steps_and_goes_on_there(tmp_path: Path, leaves: bool) -> None:
    async def story(world: World) -> None:
        node, why = await world.start(1), ""
        worker, learner = volunteer(world, node, 1, num_rounds=2, why_paused=lambda: why)

        def pause_after_two_steps(report: Any) -> None:
            nonlocal why
            on_step(report)
            why = "since noon" if learner.step == 2 else ""

        on_step, worker._on_step = worker._on_step, pause_after_two_steps  # type: ignore[method-assign]
        task = asyncio.ensure_future(worker.run())
        await world.clock.sleep(3600.0)
        told = worker.statistics()
        assert (learner.step, told.state, told.paused) == (2, "paused", "since noon")
        assert not learner.extracted
        if leaves:
            task.cancel()
            await asyncio.wait({task})
            worker, learner = volunteer(world, node, 1, num_rounds=2)
            task = asyncio.ensure_future(worker.run())
        why = ""
        await task
        told = worker.statistics()
        assert (learner.step, len(learner.extracted), told.state, told.paused) == (6, 2, "done", "")
        assert learner.begun_at[-2:] == pytest.approx([2 / 6, 3 / 6])  # the schedule goes on there, too

    in_world(tmp_path, story)


async def _yielding(work: Any, *args: Any) -> Any:
    """Like a thread in that the caller can be cancelled meanwhile."""
    await asyncio.sleep(0)
    return work(*args)


def test_a_latecomer_leaves_out_the_rounds_that_the_run_has_behind_it(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        first = await world.start(1)
        for seq in range(1, 4):
            await publish(first, *contribution(1, seq))
        late = await world.start(2, first)
        worker, learner = volunteer(world, late, 2, num_rounds=5)
        await worker.run()
        assert len(learner.extracted) == 2
        assert worker.statistics().round == 5
        await world.until_equal(first, late)
        assert digests(first) == digests(late)

    in_world(tmp_path, story)


@pytest.mark.parametrize("seqs", [(MAX_SEQ,), (1, MAX_SEQ), range(1, 9)])
def test_nobody_ends_the_rounds_of_others(tmp_path: Path, seqs: Sequence[int]) -> None:
    """By one record with a high number, by a few that say to end the last round, or by as many as there are rounds."""

    async def story(world: World) -> None:
        node = await world.start(1)
        worker, learner = volunteer(world, node, 1)
        train = learner.train

        def lie_first(*step: Any) -> None:
            for record, delta in [contribution(9, seq) for seq in seqs]:
                node.ledger.insert([record], {blake3(delta).digest(): delta})
            train(*step)

        learner.train = lie_first  # type: ignore[method-assign]
        await worker.run()
        assert len(learner.extracted) == 4

    in_world(tmp_path, story)


def test_a_newcomer_asks_those_who_are_there(tmp_path: Path) -> None:
    gone, present, liar = 1, (2, 3), 4
    ended = {gone: 40, 2: 8, 3: 9, liar: MAX_SEQ}
    records = RecordSet().insert(contribution(who, seq)[0] for who, last in ended.items() for seq in (1, last))
    assert run_round(records, {identity(who).id for who in (*present, liar)}) == 9
    assert run_round(records, set()) == run_round(records, {identity(5).id}) == 9
    assert run_round(RecordSet().insert([contribution(liar, MAX_SEQ)[0]]), {identity(liar).id}) == 0


def counts(**num_visible: int) -> dict[bytes, int]:
    return {name.encode().ljust(32): number for name, number in num_visible.items()}


@pytest.mark.parametrize(
    ("starts", "now", "alive", "expected"),
    [
        ([counts(), counts()], counts(), 0, (1, 0.0)),
        ([counts(), counts()], counts(), 3, (4, 0.0)),
        ([counts(me=1, a=1), counts(me=2, a=2)], counts(me=2, a=3), 5, (2, 0.0)),
        ([counts(a=1, b=1), counts(a=2, b=2)], counts(a=3, b=3, c=1), 5, (4, 0.0)),
        ([counts(a=1), counts(a=4)], counts(a=7), 1, (2, 2.0)),
        ([counts(a=5), counts(a=5)], counts(a=5), 1, (2, 0.0)),
        ([counts(a=1, b=1), counts(a=2, b=2)], counts(a=4, b=3), 1, (3, 0.0)),
    ],
)
def test_how_many_authors_share_a_round_and_how_late_it_is(
    starts: list[dict[bytes, int]], now: dict[bytes, int], alive: int, expected: tuple[int, float]
) -> None:
    assert crowd(starts, now, b"me".ljust(32), alive)[:2] == expected


def test_peers_that_only_answer_are_no_company() -> None:
    before = {b"me": 1, b"you": 5}
    assert crowd([before, before], before | {b"me": 2}, b"me", 3) == (4, 0.0, True)
    assert crowd([before, before], before | {b"you": 6}, b"me", 3) == (2, 0.0, False)


def test_a_record_whose_delta_rotted_comes_back_and_its_number_is_not_used_again(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        first = await world.start(1)
        second = await world.start(2, first)
        worker, _ = volunteer(world, second, 2, num_rounds=3)
        await worker.run()
        await world.until_equal(first, second)
        before = digests(second)
        last = next(r for r in second.ledger.replica.records if r.seq == 3)
        await world.stop(2)
        name = last.body.delta_hash.hex()  # type: ignore[union-attr]
        (tmp_path / "node-2" / "blobs" / name[:2] / name).write_bytes(b"rotten")
        again = await world.start(2)
        assert len(again.ledger.replica.records) == 2
        assert again.ledger.next_seq(again.id) == 4
        await again.enter((first.transport.address,))
        await world.until_equal(first, again)
        assert digests(again) == before

    in_world(tmp_path, story)


def test_training_gives_way_and_nothing_else_does() -> None:
    def niceness() -> int:
        return os.getpriority(os.PRIO_PROCESS, threading.get_native_id())

    async def story() -> None:
        before = niceness()
        for wanted, training in ((NICENESS, giving_way()), (15, giving_way(15))):
            expected = max(before, wanted) if sys.platform == "linux" else before
            assert await training(niceness) == await training(niceness) == expected
        assert niceness() == await in_thread(niceness) == before

    asyncio.run(story())


def test_a_cancelled_round_is_waited_for() -> None:
    ended = threading.Event()

    def work() -> None:
        begun.set()
        ended.wait(10)

    async def story() -> None:
        task = asyncio.ensure_future(giving_way()(work))
        await asyncio.to_thread(begun.wait, 10)
        task.cancel()
        await asyncio.sleep(0)
        assert not task.done()
        ended.set()
        with pytest.raises(asyncio.CancelledError):
            await task

    begun = threading.Event()
    asyncio.run(story())
