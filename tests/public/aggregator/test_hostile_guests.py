"""An aggregator takes only what a guest may submit, and hostile guests cost the others nothing."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from spikemesh.public.limits import MAX_NEW_KEYS, get_max_update_tokens
from spikemesh.public.protocol import Rejection, Submission
from spikemesh.swarm.crdt import Genesis
from spikemesh.swarm.crdt.moderation import AddSealer, BanKey, Retract, Rollback
from testbed.sealing import get_visible
from testbed.simulator.cluster import make_budget_genesis
from testbed.simulator.fixtures import THETA0, describe_aggregate, peer_id
from testbed.simulator.guests import (
    PUBLIC_GENESIS,
    SimulatedGuest,
    get_aggregator,
    get_guest,
    to_signs,
)
from tests.swarm.hostile.runs import FIRST_KEY, Attacker, Run, open_run

GUEST = 20

pytestmark = pytest.mark.genesis(PUBLIC_GENESIS)


@pytest.fixture
@asynccontextmanager
async def run(genesis: Genesis) -> AsyncIterator[Run]:
    """An aggregator, and a member that has trained one round. All nodes must have the exact sum in the end."""
    async with open_run("gossip", genesis) as run:
        await run.start(0)
        await run.start(1)
        await run.train()
        yield run
        await run.converge()
        for node in run.nodes.values():
            run.assert_exact_sum(node)


async def start_guest(run: Run) -> SimulatedGuest:
    return SimulatedGuest(await run.start(GUEST, invite=None), run.model)


@pytest.mark.genesis(make_budget_genesis(10**6, PUBLIC_GENESIS))
async def test_aggregator_rejects_what_breaks_the_rules_and_tells_its_user(run: Run) -> None:
    attacker = Attacker(run, None)
    await run.decide(BanKey(peer_id(FIRST_KEY)))
    cases: list[tuple[dict[str, Any], Rejection | None]] = [
        ({}, Rejection.BANNED),
        ({"delta": b"not a delta"}, Rejection.INVALID),
        ({"delta": run.model.make_delta(THETA0, 900)}, Rejection.INVALID),
        ({"delta": run.model.make_signs(THETA0, 902), **describe_aggregate([peer_id(GUEST)])}, Rejection.INVALID),
        ({"delta": to_signs(0 * THETA0)}, Rejection.LOW_REPUTATION),
        ({"signal": -1}, Rejection.LOW_REPUTATION),
        ({"rollback_id": 7}, Rejection.ROLLED_BACK),
    ]
    max_tokens = get_max_update_tokens(run.admin.ledger.records)
    boastful = attacker.sign(50, num_tokens=2 * max_tokens)
    assert await attacker.wait_for_outcomes([boastful]) == [None]
    assert run.list_aggregates()[0].num_tokens == max_tokens
    records = [attacker.sign(key, **fields) for key, (fields, _) in enumerate(cases)]
    assert await attacker.wait_for_outcomes(records) == [rejection for _, rejection in cases]
    assert run.count_aggregated() == 1
    screened = {key: found.reason for key, found in get_aggregator(run.admin).queue.log.screened.items()}
    assert screened == {peer_id(FIRST_KEY + key): rejection for key, (_, rejection) in enumerate(cases[:-1])}


async def test_oversized_delta_is_rejected_without_a_download(run: Run) -> None:
    attacker = Attacker(run, None)
    record = attacker.sign(0, delta=bytes(100_000))
    attacker.withheld.add(record.body.delta_hash)
    assert await attacker.wait_for_outcomes([record]) == [Rejection.INVALID]


async def test_guests_delta_stays_out_of_every_store(run: Run) -> None:
    attacker = Attacker(run, None)
    record = attacker.sign(0)
    await attacker.submit(record)
    await run.cluster.wait_until(lambda: bool(get_aggregator(run.admin).queue.waiting), timeout_s=10)
    assert not run.admin.ledger.store.blobs.has(record.body.delta_hash)
    await attacker.wait_for_outcomes([record])
    await run.converge()
    assert not any(node.ledger.store.blobs.has(record.body.delta_hash) for node in run.nodes.values())


async def test_update_counts_once_even_at_another_aggregator_and_after_a_retraction_and_a_restart(run: Run) -> None:
    attacker = Attacker(run, None)
    await run.decide(AddSealer(peer_id(1)))
    record = attacker.sign(0, seq=2)
    assert await attacker.wait_for_outcomes([record]) == [None]
    await run.converge()
    assert await attacker.wait_for_outcomes([record], run.nodes[1]) == [Rejection.COPY]

    await run.decide(Retract(tuple(get_visible(run.admin.ledger.records))))
    await run.stop(0)
    await run.start(0)
    assert await attacker.wait_for_outcomes([record, attacker.sign(0, seq=1)]) == [Rejection.COPY] * 2
    assert not run.list_aggregates()


async def test_members_update_cannot_be_replayed_as_a_submission(run: Run) -> None:
    """The attacker reaches the aggregator first. The update would count twice, and turn the member into a guest."""
    record = run.sign(1, seq=2)
    await Attacker(run, None).submit(record)
    await run.cluster.clock.sleep(10)
    assert await run.nodes[1].publish(record, run.deltas[record.body.delta_hash])
    await run.converge()
    assert get_visible(run.admin.ledger.records).keys() == run.honest_ids | {record.id}


async def test_replay_of_a_guests_record_without_its_delta_costs_the_guest_nothing(run: Run) -> None:
    guest = await start_guest(run)
    attacker = Attacker(run, None)
    record = run.sign(GUEST, invite=None)
    attacker.withheld.add(record.body.delta_hash)
    await attacker.submit(record)
    await run.cluster.clock.sleep(3)
    await get_guest(guest.node).deliver(record, run.deltas[record.body.delta_hash])
    await run.cluster.wait_until(lambda: guest.num_used == 1, timeout_s=9)  # A download times out after 10 s.
    assert not get_aggregator(run.admin).queue.log.screened


@pytest.mark.long
async def test_withheld_deltas_do_not_lock_a_new_guest_out(run: Run) -> None:
    """The attacker has a key for each slot, and submits again whenever a download has failed."""
    attacker = Attacker(run, None)
    records = [attacker.sign(key) for key in range(MAX_NEW_KEYS)]
    attacker.withheld |= {record.body.delta_hash for record in records}
    guest = await start_guest(run)
    for second in range(8):  # The first withheld delta times out after 10 s.
        await asyncio.gather(*map(attacker.submit, records))
        if second == 2:
            await guest.submit()
        assert len(get_aggregator(run.admin).queue.downloading) <= MAX_NEW_KEYS
        await run.cluster.clock.sleep(1)
        if guest.num_used:
            break
    assert run.count_aggregated() == guest.num_used == 1


async def test_key_that_ignores_its_due_time_gets_one_update_into_each_aggregate(run: Run) -> None:
    attacker = Attacker(run, None)
    seq = 1
    while len(run.list_aggregates()) < 6:
        receipt = await attacker.submit(attacker.sign(0, seq))
        seq += receipt.state != "later"
        await run.cluster.clock.sleep(0.1)
    assert get_aggregator(run.admin).queue.is_established(peer_id(FIRST_KEY))
    assert [entry.seq for aggregate in run.list_aggregates() for entry in aggregate.aggregate or ()] == [
        1,
        2,
        3,
        4,
        5,
        6,
    ]


@pytest.mark.long
async def test_check_ins_take_no_more_slots_than_a_cohort_has_and_do_not_lock_a_new_guest_out(run: Run) -> None:
    attacker = Attacker(run, None)

    async def check_in_all() -> list[str]:
        check_ins = (attacker.send_submission(key, run.admin, Submission()) for key in range(MAX_NEW_KEYS + 4))
        return [receipt.state for receipt in await asyncio.gather(*check_ins)]

    assert (await check_in_all()).count("ready") == MAX_NEW_KEYS
    guest = await start_guest(run)
    training = asyncio.ensure_future(guest.train(1))
    for _ in range(40):
        await check_in_all()
        await run.cluster.clock.sleep(0.25)
    assert training.done() and guest.num_used == 1


@pytest.mark.parametrize("action", ["ban", "rollback", "retraction"])
@pytest.mark.parametrize("is_closing", [False, True], ids=["queued", "closing"])
async def test_moderation_drops_waiting_work_and_clears_the_remainder(run: Run, action: str, is_closing: bool) -> None:
    """The decision arrives while the update waits in the queue, or while its aggregate is being computed."""
    attacker = Attacker(run, None)
    founder = run.admin
    await attacker.wait_for_outcomes([attacker.sign(1)])
    screening = get_aggregator(founder)._screening
    assert screening.get_remainder(0) is not None
    first_id = next(iter(founder.ledger.records)).id
    decision = {
        "ban": BanKey(peer_id(FIRST_KEY)),
        "rollback": Rollback(first_id),
        "retraction": Retract((first_id,)),
    }
    offload = founder.context.offload
    events = []
    founder.events._listeners += (events.append,)

    async def decide_while_closing(work: Callable[..., Any], *args: Any) -> Any:
        result = await offload(work, *args)
        if work.__name__ == "_screen":
            await founder.admin.apply(decision[action])
        return result

    if is_closing:
        founder.context.offload = decide_while_closing
    record = attacker.sign(0)
    await attacker.submit(record)
    if not is_closing:
        await run.cluster.wait_until(lambda: bool(get_aggregator(founder).queue.waiting), timeout_s=10)
        await founder.admin.apply(decision[action])
        await run.cluster.clock.sleep(0.01)
        assert get_aggregator(founder)._screening.get_remainder(0) is None  # A rollback replaces the screening.

    # A retraction is not about this guest, whose update is lost only if it was mixed with the old remainder.
    expected = {
        "ban": Rejection.BANNED,
        "rollback": Rejection.ROLLED_BACK,
        "retraction": Rejection.WITHHELD if is_closing else None,
    }[action]
    assert await attacker.wait_for_outcomes([record]) == [expected]
    assert run.count_aggregated(record.body.signer) == (expected is None)
    assert (get_aggregator(founder)._screening.get_remainder(0) is None) == (expected is not None)
    assert any("withheld an aggregate, because a ban" in str(event) for event in events) == is_closing
