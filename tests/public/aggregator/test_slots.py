"""An aggregator takes as many guests as its link carries, and those who work keep their slots."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace

import pytest

from spikemesh.lm.presets import load_preset
from spikemesh.public.aggregator.slots import (
    GRACE_ROUNDS,
    MAX_APPLICANTS,
    SPEED_ROUNDS,
    TRIAL_ROUNDS,
    Slots,
    count_regular_slots,
)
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
KEYS = [number.to_bytes(32) for number in range(4400)]
NEWCOMER = KEYS[399]
FLOOD = dict.fromkeys(KEYS[400:], 0)
SMALL_FLOOD = dict.fromkeys(KEYS[400:600], 0)
FAILS = -1
"""This stands for the speed of a key that fails screening. One with the speed 0 only checks in."""


class Run:
    """Plays the rounds of one aggregator, and is the `KeyFacts` of its slots.

    Attributes:
        workers: As many equally fast guests as there are regular slots.
    """

    def __init__(self, download_mbit: float = 25, traffic: AggregatorTraffic = TRAFFIC) -> None:
        self.traffic = traffic
        self.invited = set[bytes]()
        self.refused = set[bytes]()
        self.delivering = set[bytes]()
        self.known_speeds: dict[bytes, int] = {}
        self.slots = Slots(Link(download_mbit, 20), traffic, bytes(32), self)
        self.workers = dict.fromkeys(KEYS[: count_regular_slots(self.slots.capacity)], 100)

    def is_admitted(self, key: bytes) -> bool:
        return key not in self.refused

    def is_approved(self, key: bytes) -> bool:
        return key in self.invited

    def is_established(self, key: bytes) -> bool:
        return key in self.known_speeds

    def get_known_speed(self, key: bytes) -> int:
        return self.known_speeds.get(key, 0)

    def play(self, num_rounds: int, speeds: Mapping[bytes, int], **traffic: float) -> set[bytes]:
        """Let the keys ask in their order, and deliver that many tokens. Return who has a slot in the end."""
        for _ in range(num_rounds):
            for key, speed in speeds.items():
                if self.is_admitted(key) and self.slots.take(key) and speed:
                    self.slots.record_tokens(key, max(0, speed), has_failed=speed == FAILS)
                    if speed > 0:
                        self.known_speeds[key] = max(speed, self.get_known_speed(key))
            self.slots.end_round(replace(self.traffic, **traffic), self.delivering)
        return set(self.slots.holders)


@pytest.fixture
def run() -> Run:
    """A run whose regular slots are all taken."""
    run = Run()
    run.play(SPEED_ROUNDS, run.workers)
    assert run.slots.num_on_trial == 0
    return run


@pytest.mark.parametrize("flood_speed", [FAILS, 0, 1, 199])
def test_working_guests_keep_their_slots_in_a_flood_and_through_a_rejection(run: Run, flood_speed: int) -> None:
    flood = dict.fromkeys(SMALL_FLOOD, flood_speed)
    tried = set[bytes]()
    for unlucky in list(run.workers)[: ENTRY_ROUNDS + 2 * TRIAL_ROUNDS]:
        holders = run.play(1, flood | run.workers | {unlucky: FAILS})
        assert holders >= run.workers.keys() and len(holders) == run.slots.capacity
        tried |= holders - run.workers.keys()
    assert len(tried) >= (2 if flood_speed == 0 else 8), "trials end, and the slot goes to another key"


def test_default_run_holds_two_hundred_working_guests_and_still_has_trials() -> None:
    run = Run(HOME_LINK.download_mbit, replace(TRAFFIC, num_coordinates=load_preset("sparse-1b").family.num_parameters))
    workers = dict.fromkeys(KEYS[:200], 100)
    run.play(2 * SPEED_ROUNDS, workers)
    assert run.play(2 * TRIAL_ROUNDS, dict.fromkeys(SMALL_FLOOD, 100) | workers) >= workers.keys()
    assert run.slots.capacity == 211 and run.slots.num_on_trial == 211 // 32


def test_guests_beyond_the_regular_slots_train_while_nobody_waits(run: Run) -> None:
    for _ in range(3 * TRIAL_ROUNDS):
        assert NEWCOMER in run.play(1, run.workers | {NEWCOMER: 100})


@pytest.mark.parametrize(("speed", "stays"), [(0, False), (FAILS, False), (50, False), (51, True)])
def test_newcomer_displaces_only_a_guest_that_is_at_most_half_as_fast(run: Run, speed: int, stays: bool) -> None:
    guests = run.workers | {KEYS[7]: speed}
    run.play(SPEED_ROUNDS, guests)
    run.play(1, guests | {NEWCOMER: 100})
    holders = run.play(TRIAL_ROUNDS, guests | {NEWCOMER: 100} | SMALL_FLOOD)
    assert (KEYS[7] in holders, NEWCOMER in holders) == (stays, not stays)
    assert holders >= run.workers.keys() - {KEYS[7]}


def test_one_burst_of_saved_work_displaces_nobody(run: Run) -> None:
    run.play(1, run.workers | {NEWCOMER: 10_000})
    for _ in range(3 * TRIAL_ROUNDS):
        assert run.play(1, run.workers | {NEWCOMER: 1} | SMALL_FLOOD) >= run.workers.keys()


def test_cheap_keys_that_really_train_do_not_keep_cards_out() -> None:
    run = Run(5)
    cheap = dict.fromkeys(KEYS[400:460], 1)
    run.play(SPEED_ROUNDS, cheap)
    every_key_once = (len(cheap) + len(run.workers)) * TRIAL_ROUNDS
    assert run.play(every_key_once, cheap | run.workers) >= run.workers.keys()


def test_a_slot_outlasts_a_restart_and_a_guest_that_has_left_gets_past_a_flood(run: Run) -> None:
    assert run.play(GRACE_ROUNDS - 1, SMALL_FLOOD) >= run.workers.keys()
    assert run.play(1, SMALL_FLOOD).isdisjoint(run.workers)
    assert all(map(run.slots.take, run.workers))


def test_checking_in_keeps_a_slot_only_for_as_long_as_a_download_may_take(run: Run) -> None:
    idle = dict.fromkeys(run.workers, 0) | SMALL_FLOOD
    assert run.play(ENTRY_ROUNDS, idle) >= run.workers.keys()
    assert run.play(GRACE_ROUNDS + 1, idle).isdisjoint(run.workers), "an idle key cannot live on its old speed"


def test_withheld_fragments_extend_a_trial_only_for_a_few_rounds(run: Run) -> None:
    assert run.slots.take(NEWCOMER)
    for number in range(1, ENTRY_ROUNDS + TRIAL_ROUNDS + 2):
        run.slots.take(NEWCOMER)
        run.slots.record_tokens(NEWCOMER, 0, has_failed=False)
        assert (NEWCOMER in run.play(1, run.workers | SMALL_FLOOD)) == (number <= ENTRY_ROUNDS + TRIAL_ROUNDS)


def test_an_endless_upload_does_not_hold_a_trial_slot(run: Run) -> None:
    assert run.slots.take(NEWCOMER)
    run.delivering.add(NEWCOMER)
    assert NEWCOMER in run.play(2 * ENTRY_ROUNDS, run.workers), "nobody waits"
    assert NEWCOMER not in run.play(1, run.workers | SMALL_FLOOD)


def test_approved_guests_get_slots_at_once_and_come_before_the_open_door(run: Run) -> None:
    run.play(1, FLOOD | run.workers)
    invited = dict.fromkeys(KEYS[390:393], 1)
    run.invited.update(invited)
    assert all(map(run.slots.take, invited))
    holders = run.play(2 * TRIAL_ROUNDS, dict.fromkeys(SMALL_FLOOD, 100) | run.workers | invited)
    assert holders >= invited.keys() and len(holders) == run.slots.capacity and run.slots.num_on_trial == 1
    run.invited.clear()
    assert run.play(2 * TRIAL_ROUNDS, dict.fromkeys(SMALL_FLOOD, 100) | run.workers | invited).isdisjoint(invited)


def test_fast_approved_guest_displaces_a_slow_approved_one(run: Run) -> None:
    run.invited.update([*run.workers, NEWCOMER])
    run.play(SPEED_ROUNDS, run.workers | FLOOD)
    holders = run.play(2 * TRIAL_ROUNDS, run.workers | {NEWCOMER: 1000} | SMALL_FLOOD)
    assert NEWCOMER in holders and holders.isdisjoint(SMALL_FLOOD)
    assert not run.slots._slots[NEWCOMER].is_trial


def test_refused_keys_lose_their_slots_and_their_lots() -> None:
    run = Run()
    run.play(1, SMALL_FLOOD)
    assert not all(map(run.slots.take, SMALL_FLOOD))
    run.refused.update(SMALL_FLOOD)
    assert not run.play(1, {}) and not run.slots.num_waiting


def test_asking_first_does_not_help_in_the_lot() -> None:
    run = Run()
    first = run.play(1, dict.fromkeys(FLOOD, FAILS))
    winners = run.play(TRIAL_ROUNDS - 1, dict.fromkeys(FLOOD, FAILS))
    num_early = sum(key < KEYS[400 + len(FLOOD) // 2] for key in winners)
    assert winners.isdisjoint(first) and 0.3 < num_early / len(winners) < 0.7


def test_a_flood_of_applicants_takes_bounded_memory(run: Run) -> None:
    run.play(1, {number.to_bytes(32): 0 for number in range(2 * MAX_APPLICANTS)})
    assert 0 < run.slots.num_waiting <= MAX_APPLICANTS


def test_shorter_rounds_take_the_slots_of_the_slowest_and_busy_members_take_none(run: Run) -> None:
    fast = dict.fromkeys(KEYS[30:50], 150)
    before = run.play(SPEED_ROUNDS, run.workers | fast)
    assert run.play(1, SMALL_FLOOD | run.workers | fast, member_bytes=1e8) >= before
    assert run.slots.capacity < len(before)
    after = run.play(1, run.workers | fast, round_s=150)
    assert len(after) == run.slots.capacity < len(before) and after >= fast.keys()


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
