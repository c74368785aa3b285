"""The guests in aggregates count as workers, but strangers cannot shrink a member's updates at will."""

from __future__ import annotations

import pytest

from spikemesh.diloco.outer.result import Participation
from spikemesh.diloco.rounds.participation import (
    MIN_COUNTED_NEW_GUESTS,
    classify_guests,
    count_activity,
    estimate_participation,
)
from spikemesh.errors import StoreCorrupt
from spikemesh.swarm.crdt import AggregateEntry, RecordSet
from spikemesh.swarm.crdt.moderation import BanKey
from testbed.simulator.fixtures import make_entry
from tests.swarm.crdt.builders import ADA, FOUNDER, START, apply, make_aggregate, make_record

GUESTS = [number.to_bytes(32, "big") for number in range(200)]


def list_established(count: int, num_updates: int = 1) -> list[AggregateEntry]:
    return [make_entry(key, 1, num_updates, is_established=True) for key in GUESTS[:count]]


def estimate(own: bytes, previous: RecordSet, current: RecordSet, now: RecordSet) -> Participation:
    starts = [count_activity(previous), count_activity(current)]
    guests = classify_guests(now)
    return estimate_participation(starts, count_activity(now), own, 0, guests=guests)


def test_each_guest_is_one_worker_for_members_and_for_guests_until_it_is_banned() -> None:
    now = apply(START, make_record(ADA), make_aggregate(FOUNDER, [*list_established(100), *GUESTS[100:120]]))
    assert estimate(ADA, START, START, now) == estimate(GUESTS[0], START, START, now) == (121, 0.0)
    assert estimate(ADA, START, START, apply(now, BanKey(GUESTS[0]))).num_workers == 120


def test_staleness_counts_the_updates_in_aggregates() -> None:
    one_large = apply(START, make_aggregate(FOUNDER, list_established(8, num_updates=7)))
    many_small = apply(
        START, *(make_aggregate(FOUNDER, [entry], seq) for seq, entry in enumerate(list_established(8), 1))
    )
    assert estimate(ADA, START, START, one_large) == (9, 6.0)
    assert estimate(ADA, START, START, many_small) == (9, 0.0)

    flood = apply(START, *(make_aggregate(FOUNDER, list_established(1, num_updates=8), seq) for seq in range(1, 31)))
    assert estimate(ADA, START, START, flood) == (2, 9.0)


def test_fast_worker_still_counts_the_guests_between_two_aggregates() -> None:
    states = [apply(START, make_aggregate(FOUNDER, list_established(50)))]
    for seq in range(1, 41):
        states.append(apply(states[-1], make_record(ADA, seq)))
    assert estimate(ADA, *states[6:9]) == (51, 0.0)
    assert estimate(ADA, *states[-3:]) == (1, 0.0)  # By now, they must have left.


def test_flood_of_new_keys_has_a_bounded_effect_on_a_member() -> None:
    now = apply(START, *(make_aggregate(FOUNDER, GUESTS, seq) for seq in range(1, 11)))
    assert estimate(ADA, START, START, now) == (1 + MIN_COUNTED_NEW_GUESTS, 0.0)


def test_damaged_history_does_not_end_training(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(records: RecordSet, limit: int) -> None:
        raise StoreCorrupt("a page is damaged")

    now = apply(START, make_aggregate(FOUNDER, list_established(3)))
    monkeypatch.setattr(RecordSet, "iter_newest", fail)
    assert estimate(ADA, START, START, now).num_workers == 4
