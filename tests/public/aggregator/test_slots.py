"""An aggregator takes as many guests as its link carries, and those who work keep their slots."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection
from dataclasses import replace

import pytest

from spikemesh.public.aggregator.slots import GRACE_ROUNDS, MAX_APPLICANTS, Slots
from spikemesh.public.aggregator.traffic import MIN_SLOTS, AggregatorTraffic
from spikemesh.public.guest.guest import MIN_TRANSFER_PATIENCE_S
from spikemesh.run.config.link import FAST_LINK, HOME_LINK, Link
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.swarm.codec import GetBlob, Message, Refusal
from testbed.simulator.cluster import Cluster
from testbed.simulator.guests import (
    PUBLIC_GENESIS,
    QuadraticModel,
    SimulatedGuest,
    get_obstacle,
)
from tests.swarm.hostile.attacks import rewrite_replies

TRAFFIC = AggregatorTraffic(num_coordinates=88_000_000, num_aggregators=1, round_s=300)
ENTRY_ROUNDS = 22
KEYS = [number.to_bytes(32) for number in range(300)]
WORKERS = KEYS[:20]
FLOOD = KEYS[100:]


def make_slots(established: Collection[bytes] = WORKERS) -> Slots:
    return Slots(Link(25, 20), TRAFFIC, bytes(32), established.__contains__)


def play(
    slots: Slots,
    num_rounds: int,
    *,
    idle: Collection[bytes] = FLOOD,
    working: Collection[bytes] = (),
    traffic: AggregatorTraffic = TRAFFIC,
) -> set[bytes]:
    """Let the idle keys ask first in each round. Return who has a slot in the end."""
    for _ in range(num_rounds):
        for key in (*idle, *working):
            if slots.take(key) and key in working:
                slots.record_work(key)
        slots.end_round(traffic, set())
    return set(slots.holders)


def test_established_guests_get_past_a_flood_and_keep_their_slots() -> None:
    slots = make_slots()
    for _ in range(2 * ENTRY_ROUNDS):
        holders = play(slots, 1, working=WORKERS)
        assert holders >= set(WORKERS) and len(holders) == slots.capacity


def test_a_new_key_is_safe_from_established_guests_only_while_its_updates_are_good() -> None:
    slots = make_slots()
    play(slots, 1, working=FLOOD)
    assert not slots.take(WORKERS[0])
    slots.record_rejection(FLOOD[0])
    assert slots.take(WORKERS[0]) and FLOOD[0] not in slots.holders


def test_a_slot_outlasts_a_restart_but_not_a_long_silence() -> None:
    slots = make_slots(())
    play(slots, 1, idle=(), working=WORKERS)
    assert play(slots, GRACE_ROUNDS - 1) >= set(WORKERS)
    assert play(slots, 1).isdisjoint(WORKERS)


def test_checking_in_keeps_a_slot_only_for_as_long_as_a_download_may_take() -> None:
    slots = make_slots()
    assert play(slots, ENTRY_ROUNDS, idle=WORKERS + FLOOD) >= set(WORKERS)
    assert play(slots, 3, idle=WORKERS + FLOOD).isdisjoint(WORKERS), "an idle key has precedence only once"


@pytest.mark.long
def test_asking_first_does_not_help_in_the_lot() -> None:
    slots = make_slots()
    wins = Counter[bytes]()
    for _ in range(30):
        wins.update(play(slots, 2, traffic=replace(TRAFFIC, num_coordinates=1000)))
    assert 0.75 < sum(wins[key] for key in FLOOD[:100]) / sum(wins[key] for key in FLOOD[100:]) < 1.33


def test_a_flood_of_applicants_takes_bounded_memory() -> None:
    slots = make_slots()
    play(slots, 1, idle=[number.to_bytes(32) for number in range(2 * MAX_APPLICANTS)])
    assert 0 < slots.num_waiting <= MAX_APPLICANTS


def test_shorter_rounds_take_the_slots_of_new_keys_and_busy_members_take_none() -> None:
    slots = make_slots()
    before = play(slots, 1, working=WORKERS)
    assert play(slots, 1, working=WORKERS, traffic=replace(TRAFFIC, member_bytes=1e8)) == before
    assert slots.capacity < len(before)
    after = play(slots, 1, working=WORKERS, traffic=replace(TRAFFIC, round_s=150))
    assert len(after) == len(before) // 2 and after >= set(WORKERS)


def test_the_assumed_link_follows_the_options_and_always_has_some_slots() -> None:
    assert NodeConfig().choose_link(has_relays=True) == HOME_LINK
    assert NodeConfig().choose_link(has_relays=False) == FAST_LINK
    assert NodeConfig(link="50/10", max_mbit=5).choose_link(has_relays=False) == Link(50, 5)
    assert replace(TRAFFIC, num_coordinates=135_000_000, round_s=10).count_slots(HOME_LINK) == MIN_SLOTS
    with pytest.raises(ValueError, match="100/20"):
        NodeConfig().with_options({"link": "100"})


@pytest.mark.genesis(PUBLIC_GENESIS)
async def test_guest_that_lacks_aggregates_pauses_until_they_arrive(cluster: Cluster) -> None:
    is_congested = True

    def refuse(request: Message, reply: Message) -> Message:
        return Refusal(reason="busy", text="") if is_congested and isinstance(request, GetBlob) else reply

    model = QuadraticModel()
    founder = await cluster.start(0, screening=model.screening, prepare=rewrite_replies(refuse))
    guest = SimulatedGuest(await cluster.start(1, founder, invite=None), model)
    training = asyncio.ensure_future(guest.train())
    await asyncio.sleep(MIN_TRANSFER_PATIENCE_S + 5)
    assert get_obstacle(guest.node) == "behind"
    num_aggregates = len(founder.ledger.records)
    await asyncio.sleep(10)
    assert len(founder.ledger.records) == num_aggregates
    is_congested = False
    await cluster.wait_until(lambda: guest.num_used > num_aggregates, timeout_s=60)
    training.cancel()
