"""Guests spread over the aggregators and outlive them. Aggregators publish aggregates at their own pace."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import chain, count, groupby, pairwise
from typing import Any
from unittest.mock import AsyncMock, Mock, create_autospec

import pytest
from msgspec.structs import replace

from spikemesh.notices import Code
from spikemesh.public.aggregator.aggregator import OUTAGE_RETRY_S
from spikemesh.public.aggregator.queue import MAX_ESTABLISHED_ATTEMPTS
from spikemesh.public.guest.choice import rank_aggregators
from spikemesh.public.guest.guest import MAX_POLL_S, MIN_TRANSFER_PATIENCE_S
from spikemesh.public.limits import CLOSING_SHARE
from spikemesh.public.protocol import Rejection
from spikemesh.public.screening.screening import Screening
from spikemesh.run.monitor.collect import collect_statistics
from spikemesh.run.monitor.health import find_notices
from spikemesh.swarm.codec.records import MAX_TOKENS
from spikemesh.swarm.crdt import WEIGHT_ONE, Update
from spikemesh.swarm.crdt.aggregates import MIN_ROUND_S
from spikemesh.swarm.crdt.moderation import AddSealer, BanKey
from spikemesh.swarm.node import Node
from testbed.simulator import VirtualClock
from testbed.simulator.cluster import ROUND_TOKENS, make_budget_genesis
from testbed.simulator.disk import MemoryBlobs
from testbed.simulator.fixtures import STEP_TOKENS, make_update, peer_id
from testbed.simulator.guests import (
    PUBLIC_GENESIS,
    STEP_SIZE,
    QuadraticModel,
    SimulatedGuest,
    count_unused_tokens,
    get_aggregator,
    get_guest,
    get_obstacle,
)
from tests.swarm.hostile.attacks import delay_replies
from tests.swarm.node.mesh import Mesh

ROUND_S = MIN_ROUND_S
"""The default for so small a model."""

AGGREGATORS = (peer_id(0), peer_id(1))
GUEST = next(number for number in range(10, 99) if rank_aggregators(AGGREGATORS, peer_id(number))[0] == peer_id(0))
"""A guest that prefers the founder."""

pytestmark = pytest.mark.genesis(PUBLIC_GENESIS)


async def join_guest(mesh: Mesh, model: QuadraticModel, number: int = GUEST) -> SimulatedGuest:
    return SimulatedGuest(await mesh.join(number, invite=None, name=f"guest {number}"), model)


async def add_second_aggregator(mesh: Mesh, model: QuadraticModel) -> Node:
    """Start a member, and name it as an aggregator while it runs."""
    second = await mesh.join(1, screening=model.screening)
    await mesh.decide(AddSealer(second.id))
    await mesh.wait_until(lambda: get_aggregator(second).is_active, timeout_s=30)
    return second


def list_aggregates(node: Node) -> list[Update]:
    return [record.body for record in node.ledger.records.iter_visible() if record.body.aggregate is not None]


def find_codes(node: Node) -> set[Code]:
    return {notice.code for notice in find_notices(collect_statistics(node))}


async def test_update_for_the_open_cohort_never_touches_the_disk(
    mesh: Mesh, model: QuadraticModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    founder = await mesh.join(0, screening=model.screening)
    guest = await join_guest(mesh, model)
    download = AsyncMock(wraps=founder.context.downloader.download)
    monkeypatch.setattr(founder.context.downloader, "download", download)
    await guest.train(2)
    assert download.called and all(call.kwargs["in_memory"] for call in download.call_args_list)


@pytest.mark.parametrize(("curvature", "lengths"), [(0.2, []), (2.0, [1 / 16])])
async def test_aggregator_warns_if_it_takes_less_than_a_quarter_of_a_step(
    mesh: Mesh, model: QuadraticModel, monkeypatch: pytest.MonkeyPatch, curvature: float, lengths: list[float]
) -> None:
    founder = await mesh.join(0, screening=model.screening)
    start = founder.ledger.theta0[:]
    monkeypatch.setattr(model, "compute_loss", lambda theta: 1 + curvature * (theta[:] - start).var() / STEP_SIZE**2)
    guest = await join_guest(mesh, model)
    await guest.submit()
    await mesh.wait_until(lambda: guest.num_used == 1, timeout_s=30)
    notices = mesh.find_events(0, Code.STEP_SHORTENED)
    assert [notice.fields["length"] for notice in notices if notice.level == "warning"] == lengths


@pytest.mark.genesis(replace(PUBLIC_GENESIS, budget_tokens=10**9, round_tokens=ROUND_TOKENS))
async def test_aggregator_shortens_its_steps_while_the_validation_loss_has_risen(
    mesh: Mesh, model: QuadraticModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    close = create_autospec(Screening.close_cohort, side_effect=Screening.close_cohort)
    monkeypatch.setattr(Screening, "close_cohort", close)
    losses = chain([1.0, 1.1, 1.2, 1.1], count(0.9, -0.01))
    await mesh.join(0, screening=model.screening, score=lambda weights, progress: next(losses))
    guest = await join_guest(mesh, model)

    await guest.train(40)

    used = [factor for factor, _ in groupby(call.kwargs["lr_factor"] for call in close.call_args_list)]
    assert used == pytest.approx([1, 0.5, 0.25, 0.35, 0.5, 0.71, 1], abs=0.01)
    notices = mesh.find_events(0, Code.OUTER_LR_CHANGED)
    assert (notices[0].level, notices[0].fields["factor"]) == ("warning", 0.5)


async def test_aggregator_returns_its_freed_memory_after_each_cohort(
    mesh: Mesh, model: QuadraticModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = Mock()
    monkeypatch.setattr("spikemesh.public.aggregator.aggregator.release_freed_memory", release)
    await mesh.join(0, screening=model.screening)
    guest = await join_guest(mesh, model)
    await guest.train(2)
    await mesh.wait_until(lambda: guest.num_used == 2, timeout_s=30)
    assert release.call_count == 2


async def test_aggregator_says_that_the_loss_test_withheld_an_aggregate(
    mesh: Mesh, model: QuadraticModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    founder = await mesh.join(0, screening=model.screening)
    start = founder.ledger.theta0[:]
    monkeypatch.setattr(model, "compute_loss", lambda theta: 1 + 1e9 * (theta[:] - start).var() / STEP_SIZE**2)
    guest = await join_guest(mesh, model)
    await guest.submit()
    await mesh.wait_until(lambda: bool(mesh.find_events(0, Code.AGGREGATE_WITHHELD)), timeout_s=30)
    assert "loss test" in str(mesh.find_events(0, Code.AGGREGATE_WITHHELD)[0])


@pytest.mark.genesis(make_budget_genesis(10**6, PUBLIC_GENESIS))
async def test_guests_spread_over_the_aggregators_and_are_credited(mesh: Mesh, model: QuadraticModel) -> None:
    first = await mesh.join(0, screening=model.screening)
    await add_second_aggregator(mesh, model)
    loss_before = model.compute_loss(first.ledger.theta0)
    guests = [await join_guest(mesh, model, number) for number in range(10, 14)]
    await asyncio.gather(*(guest.train(5) for guest in guests))
    await mesh.wait_until(lambda: all(guest.num_used == 5 for guest in guests), timeout_s=60)
    await mesh.clock.sleep(ROUND_S)
    await mesh.settle()

    assert model.compute_loss(first.ledger.materialize(first.ledger.replica.accumulator)) < loss_before
    for aggregator in AGGREGATORS:
        aggregates = [aggregate for aggregate in list_aggregates(first) if aggregate.signer == aggregator]
        assert [aggregate.seq for aggregate in aggregates] == [*range(1, len(aggregates) + 1)]
        assert all(aggregate.weight == WEIGHT_ONE and aggregate.version_vector is not None for aggregate in aggregates)
        own_guests = {
            guest.node.id for guest in guests if rank_aggregators(AGGREGATORS, guest.node.id)[0] == aggregator
        }
        assert {entry.key for aggregate in aggregates for entry in aggregate.aggregate or ()} == own_guests != set()
    for guest in guests:
        stats = collect_statistics(guest.node)
        assert (stats.guest.num_credited_updates, stats.guest.num_unused_tokens, stats.num_own_tokens) == (5, 0, 30)
        assert stats.num_trained_updates == 5 * len(guests)
        assert stats.guest.is_established and not get_guest(guest.node).outbox.unsent
        assert not find_notices(stats)
    counts = collect_statistics(first).aggregator
    assert (counts.num_guests, counts.num_established, counts.num_queued) == (4, 4, 0)
    assert counts.num_aggregates == sum(aggregate.signer == first.id for aggregate in list_aggregates(first))

    # An aggregator that restarts learns the reputations from the aggregates.
    await mesh.seal()
    await mesh.stop(0)
    first = await mesh.join(0, screening=model.screening)
    await mesh.clock.sleep(0.1)
    assert all(get_aggregator(first).queue.is_established(guest.node.id) for guest in guests)

    get_guest(guests[1].node).outcomes.last_reason = Rejection.FINISHED
    assert not collect_statistics(guests[1].node).guest.last_reason, "the budget is not spent now"

    await mesh.decide(BanKey(guests[0].node.id))
    stats = collect_statistics(first)
    assert (stats.aggregator.num_established, stats.num_tokens, stats.num_merged_tokens) == (3, 90, 120)
    assert [worker.id for worker in stats.workers if worker.is_banned] == [guests[0].node.id.hex()]


@pytest.mark.parametrize("closing_s", [0.0, 7.0])
async def test_cohorts_close_by_time_and_an_empty_one_costs_nothing(
    mesh: Mesh, model: QuadraticModel, closing_s: float
) -> None:
    starts_s = []

    async def offload(work: Callable[..., Any], *args: Any) -> Any:
        num_gradients = model.num_gradients
        result = work(*args)
        if model.num_gradients > num_gradients:
            starts_s.append(mesh.clock.monotonic_s())
            await mesh.clock.sleep(closing_s)
        return result

    await mesh.join(0, screening=model.screening, offload=offload)
    guest = await join_guest(mesh, model)
    await mesh.clock.sleep(20)
    assert not starts_s
    await guest.train(8)
    gaps_s = [later - earlier for earlier, later in pairwise(starts_s)]
    assert gaps_s[-4:] == pytest.approx([max(ROUND_S, closing_s / CLOSING_SHARE)] * 4)


class SuspendedClock(VirtualClock):
    """Its `boottime_s` jumps ahead when a test adds to `suspended_s`, while its other clocks stand still."""

    suspended_s = 0.0

    def boottime_s(self) -> float:
        return self.monotonic_s() + self.suspended_s


@pytest.mark.parametrize("is_closing", [False, True], ids=["waiting", "closing"])
async def test_suspended_aggregator_goes_on_with_rounds_of_the_usual_length(
    mesh: Mesh, model: QuadraticModel, is_closing: bool
) -> None:
    clock = SuspendedClock()
    founder = await mesh.join(0, screening=model.screening, clock=clock)
    guest = await join_guest(mesh, model)
    await guest.train(3)
    compute_gradient = model.compute_gradient

    def suspend_and_compute(theta: Any) -> Any:
        clock.suspended_s = 8 * 3600.0
        return compute_gradient(theta)

    model.compute_gradient = suspend_and_compute
    if not is_closing:
        clock.suspended_s = 8 * 3600.0
    await asyncio.wait_for(guest.train(5), 7 * ROUND_S)
    await mesh.clock.sleep(2 * ROUND_S)
    assert guest.num_used == 8
    assert min(b.time_s - a.time_s for a, b in pairwise(list_aggregates(founder))) >= ROUND_S


@pytest.mark.long
@pytest.mark.parametrize("trouble", ["offline", "no model", "no data"])
async def test_guest_moves_to_the_second_aggregator_and_back(mesh: Mesh, model: QuadraticModel, trouble: str) -> None:
    first_model = QuadraticModel()
    first_model.is_available = trouble != "no data"
    first = await mesh.join(0, screening=None if trouble == "no model" else first_model.screening)
    second = await add_second_aggregator(mesh, model)
    guest = await join_guest(mesh, model)
    if trouble == "offline":
        await mesh.stop(0)
    await guest.train(8)
    assert guest.num_used >= 4
    assert {aggregate.signer for aggregate in list_aggregates(second)} == {second.id}
    if trouble == "no data":
        assert len(mesh.find_events(0, Code.AGGREGATION_FAILED)) == 1
        assert Code.AGGREGATION_PAUSED in find_codes(first)
        first_model.is_available = True
    else:
        if trouble == "no model":
            await mesh.stop(0)
        first = await mesh.join(0, screening=first_model.screening)
    await guest.train(round(OUTAGE_RETRY_S / ROUND_S) + 4)
    assert list_aggregates(second)[-1].signer == first.id
    assert Code.AGGREGATION_PAUSED not in find_codes(first)


async def test_cohort_outlasts_a_short_outage(mesh: Mesh, model: QuadraticModel) -> None:
    founder = await mesh.join(0, screening=model.screening)
    guest = await join_guest(mesh, model)
    model.is_available = False
    await guest.submit()
    await mesh.wait_until(lambda: get_aggregator(founder).outage is not None, timeout_s=10)
    model.is_available = True
    await mesh.wait_until(lambda: guest.num_used == 1, timeout_s=OUTAGE_RETRY_S + 10)


async def test_unsent_update_survives_a_restart(mesh: Mesh, model: QuadraticModel) -> None:
    await mesh.join(0, screening=model.screening)
    guest = await join_guest(mesh, model)
    await mesh.stop(0)
    record = await guest.submit()
    await mesh.stop(GUEST)
    guest = await join_guest(mesh, model)
    await mesh.join(0, screening=model.screening)
    await mesh.wait_until(lambda: guest.num_used == 1, timeout_s=60)
    assert not guest.node.ledger.store.outbox.has(record.body.delta_hash)


@pytest.mark.genesis(replace(PUBLIC_GENESIS, round_s=16.0))
async def test_update_that_misses_its_cohort_joins_the_next_and_later_ones_start_earlier(
    mesh: Mesh, model: QuadraticModel
) -> None:
    round_s = mesh.genesis.round_s
    founder = await mesh.join(0, screening=model.screening)
    guest = await join_guest(mesh, model)
    delay_replies(round_s / 4)(guest.node)
    await guest.train(4)
    await mesh.clock.sleep(round_s)
    assert [aggregate.time_s / round_s for aggregate in list_aggregates(founder)] == [2, 3, 4, 5]


@pytest.mark.long
@pytest.mark.genesis(replace(PUBLIC_GENESIS, round_s=16.0))
async def test_guests_that_queue_for_the_aggregators_link_are_told_to_start_earlier(
    mesh: Mesh, model: QuadraticModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("spikemesh.public.aggregator.queue.MAX_NEW_DOWNLOADS", 1)
    monkeypatch.setattr("spikemesh.public.aggregator.queue.MAX_ESTABLISHED_DOWNLOADS", 1)
    founder = await mesh.join(0, screening=model.screening)
    downloader = founder.context.downloader
    download = downloader.download

    async def download_slowly(*arguments: Any, **options: Any) -> Any:
        await mesh.clock.sleep(0.8)
        return await download(*arguments, **options)

    downloader.download = download_slowly
    guests = [await join_guest(mesh, model, number) for number in range(10, 18)]
    await asyncio.gather(*(guest.train(10) for guest in guests))
    sizes = [len(aggregate.counts) for aggregate in list_aggregates(founder)]
    assert sizes[0] < len(guests) and sizes[7:9] == [len(guests)] * 2


def slow_down(aggregator: Node, **durations_s: float) -> None:
    """Let the blocking functions with these names take so long."""
    offload = aggregator.context.offload

    async def offload_slowly(work: Callable[..., Any], *args: Any) -> Any:
        await asyncio.sleep(durations_s.get(getattr(work, "__name__", ""), 0))
        return await offload(work, *args)

    aggregator.context.offload = offload_slowly


@pytest.mark.genesis(replace(PUBLIC_GENESIS, round_s=16.0))
@pytest.mark.parametrize(("computing_s", "round_s"), [(7, 16), (10, 20)])
async def test_rounds_last_twice_as_long_as_the_computing(
    mesh: Mesh, model: QuadraticModel, computing_s: float, round_s: float
) -> None:
    founder = await mesh.join(0, screening=model.screening)
    slow_down(founder, _screen=computing_s)
    await (await join_guest(mesh, model)).train(5)
    assert get_aggregator(founder).schedule.round_s == pytest.approx(round_s, abs=0.1)


@pytest.mark.parametrize("damage", [MemoryBlobs.delete, MemoryBlobs.flip_bit])
async def test_guest_whose_delta_is_lost_goes_on(
    mesh: Mesh, model: QuadraticModel, damage: Callable[[MemoryBlobs, bytes], None]
) -> None:
    await mesh.join(0, screening=model.screening)
    guest = await join_guest(mesh, model)
    lost = await guest.submit()
    damage(guest.node.ledger.store.outbox, lost.body.delta_hash)
    await asyncio.wait_for(guest.train(1), 180)
    await mesh.wait_until(lambda: guest.num_used == 1, timeout_s=10)


async def test_guest_and_aggregator_hand_over_their_work_when_they_stop(mesh: Mesh, model: QuadraticModel) -> None:
    founder = await mesh.join(0, screening=model.screening)
    member = await mesh.join(2)
    guest = await join_guest(mesh, model)
    await mesh.clock.sleep(ROUND_S - mesh.clock.time_s() % ROUND_S + 0.1)  # A cohort has just closed.
    mesh.running[GUEST].cancel()
    await guest.submit()
    await guest.node.extension.hand_over()
    mesh.running[0].cancel()
    await mesh.clock.sleep(2 * ROUND_S)
    assert not list_aggregates(founder)
    await founder.extension.hand_over()
    assert member.ledger.records.count_credit(guest.node.id).num_updates == 1

    # Without an aggregator, the guest stops at once and keeps its update.
    await guest.submit()
    await asyncio.wait_for(guest.node.extension.hand_over(), 1)
    assert get_guest(guest.node).outbox.unsent


@pytest.mark.genesis(make_budget_genesis(4, PUBLIC_GENESIS))
async def test_finished_model_does_not_change(mesh: Mesh, model: QuadraticModel) -> None:
    founder = await mesh.join(0, screening=model.screening)
    guests = [await join_guest(mesh, model, number) for number in (10, 11, 12)]
    await asyncio.gather(*(guest.train(5) for guest in guests))
    await mesh.clock.sleep(ROUND_S)
    await mesh.settle()
    assert founder.ledger.records.num_tokens == 6 * ROUND_TOKENS, "the round that reaches the budget is the last"
    assert not get_aggregator(founder).queue.num_updates and not any(
        get_guest(guest.node).outbox.unsent for guest in guests
    )


async def test_guest_is_told_only_when_its_work_keeps_being_wasted(mesh: Mesh, model: QuadraticModel) -> None:
    founder = await mesh.join(0, screening=model.screening)
    guest = await join_guest(mesh, model)
    guest.signal = -1
    await guest.train(2)
    await mesh.clock.sleep(ROUND_S)
    assert count_unused_tokens(guest.node) == 2 * STEP_TOKENS, (
        "it learns the last outcome although it has stopped training"
    )
    assert not find_codes(guest.node)
    await guest.train(2)
    await mesh.clock.sleep(ROUND_S)
    (notice,) = find_notices(collect_statistics(guest.node))
    assert (notice.code, notice.fields["reason"]) == (Code.UPDATES_NOT_USED, "low reputation")
    (screened,) = collect_statistics(founder).aggregator.screened
    assert (screened.name, screened.num_rejected, screened.reason) == (guest.node.name, 4, "low reputation")
    assert screened.reputation < 0 and screened.is_current

    guest.signal = 0.4
    await guest.train(12)
    assert guest.num_used and not find_codes(guest.node)
    assert not collect_statistics(founder).aggregator.screened[0].is_current


async def test_guest_pauses_while_its_update_does_not_get_through(mesh: Mesh, model: QuadraticModel) -> None:
    await mesh.join(0, screening=model.screening)
    guest = await join_guest(mesh, model)
    mesh.is_withheld = lambda digest: True
    await guest.train(1)
    await mesh.clock.sleep(MIN_TRANSFER_PATIENCE_S / 2)
    assert get_obstacle(guest.node) is None
    await mesh.clock.sleep(MIN_TRANSFER_PATIENCE_S)
    assert get_obstacle(guest.node) == "undelivered"

    mesh.is_withheld = lambda digest: False
    await mesh.wait_until(lambda: guest.num_used == 1, timeout_s=3 * ROUND_S)
    assert get_obstacle(guest.node) is None


@pytest.mark.long
async def test_discarded_branch_takes_the_remainder_with_it(mesh: Mesh, model: QuadraticModel) -> None:
    await mesh.join(0)
    second = await add_second_aggregator(mesh, model)
    guest = await join_guest(mesh, model)
    await mesh.train(0)
    await guest.train(2)
    await mesh.settle()
    mesh.split(0)
    await guest.train(40)
    await mesh.train(0, 60)
    screening = get_aggregator(second)._screening
    assert screening.get_remainder(0) is not None
    mesh.split()
    await mesh.wait_until(lambda: collect_statistics(second).num_discarded > 0, timeout_s=900)
    await mesh.clock.sleep(1)
    assert screening.get_remainder(0) is None


async def test_huge_claims_in_a_run_without_a_budget_do_not_end_the_aggregator(
    mesh: Mesh, model: QuadraticModel
) -> None:
    founder = await mesh.join(0, screening=model.screening)
    guests = [await join_guest(mesh, model, number) for number in (10, 11)]
    await mesh.clock.sleep(ROUND_S - mesh.clock.time_s() % ROUND_S + 0.1)  # A cohort has just closed.
    for guest in guests:
        await guest.submit(num_tokens=MAX_TOKENS)
    await mesh.clock.sleep(2 * ROUND_S)
    assert [len(aggregate.counts) for aggregate in list_aggregates(founder)] == [2]


@pytest.mark.genesis(replace(PUBLIC_GENESIS, round_s=10000.0))
async def test_established_key_cannot_make_the_aggregator_download_without_end(
    mesh: Mesh, model: QuadraticModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    founder = await mesh.join(0, screening=model.screening)
    queue = get_aggregator(founder).queue
    monkeypatch.setattr(queue, "is_established", lambda key: True)
    node = await mesh.join(GUEST, invite=None)
    for seq in range(1, MAX_ESTABLISHED_ATTEMPTS + 2):
        await get_guest(node).deliver(*make_update(GUEST, seq, delta=b"junk %d" % seq, invite=None, run_id=mesh.run_id))
        await mesh.clock.sleep(2 * MAX_POLL_S)
    assert queue.log.screened[node.id].num_updates == MAX_ESTABLISHED_ATTEMPTS and get_guest(node).outbox.unsent

    await get_aggregator(founder).close_cohort()
    await mesh.wait_until(lambda: not get_guest(node).outbox.unsent, timeout_s=3 * MAX_POLL_S)


async def test_restarted_aggregator_continues_with_the_standings_in_its_aggregates(
    mesh: Mesh, model: QuadraticModel
) -> None:
    founder = await mesh.join(0, screening=model.screening)
    guest = await join_guest(mesh, model)
    await guest.train(6)
    await mesh.wait_until(lambda: guest.num_used == 6, timeout_s=30)
    before = get_aggregator(founder).guests[guest.node.id]
    await mesh.stop(0)

    founder = await mesh.join(0, screening=model.screening)
    await mesh.wait_until(lambda: get_aggregator(founder).is_active, timeout_s=30)
    after = get_aggregator(founder).guests[guest.node.id]
    assert after.reputation == pytest.approx(before.reputation, abs=0.01) and after.is_established
