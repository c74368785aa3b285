"""A round of several aggregates counts as one, on a branch and in the log, and the admin removes it as a whole."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from spikemesh.run.admin.outcome import compare
from spikemesh.swarm.crdt import WEIGHT_ONE, Record, RecordSet, derive_aggregate_key
from spikemesh.swarm.crdt.branches import MAX_AVERAGED_ROUNDS
from spikemesh.swarm.crdt.moderation import AddSealer, BanKey, Retract, Rollback
from spikemesh.swarm.crdt.records import FULL_SHARE, Timeline, TimelineEnd
from spikemesh.swarm.crdt.rounds import find_rounds
from testbed.simulator.fixtures import make_entry
from tests.swarm.crdt.builders import (
    ADA,
    BO,
    CY,
    FOUNDER,
    FRAGMENTED_START,
    NUM_FRAGMENTS,
    Seal,
    apply,
    make_aggregate,
    merge,
)
from tests.swarm.crdt.test_aggregates import GUESTS, GUS, HAL, IDA, get_shares, is_sealed_or_not, seal_and_follow
from tests.swarm.crdt.test_branches import check_terms, make_update, train

START = apply(FRAGMENTED_START, AddSealer(ADA), AddSealer(CY))
INTERVAL_S = 3
ROUND_S = NUM_FRAGMENTS * INTERVAL_S


def make_fragment(records: RecordSet, signer: bytes, guests: Sequence[bytes]) -> Record:
    """Return the next aggregate of `signer`, which lists `guests` only if it is for the last fragment."""
    worker = derive_aggregate_key(signer)
    seq = records.find_max_seq(worker) + 1
    num_rounds, fragment = divmod(seq - 1, NUM_FRAGMENTS)
    entries = [make_entry(key, num_rounds + 1) for key in guests]
    return make_aggregate(
        signer,
        entries if fragment == NUM_FRAGMENTS - 1 else [],
        seq,
        round=num_rounds + 1,
        fragment=fragment,
        weight=WEIGHT_ONE,
        clock=records.next_clock,
        time_s=seq * INTERVAL_S,
        version_vector=records.make_version_vector(worker),
    )


def publish(records: RecordSet, signer: bytes, guests: Sequence[bytes], num_rounds: float = 1) -> RecordSet:
    for _ in range(round(num_rounds * NUM_FRAGMENTS)):
        records = records.insert([make_fragment(records, signer, guests)])
    return records


def list_removed(before: RecordSet, after: RecordSet) -> list[tuple[bytes, int]]:
    return sorted((record.body.signer, record.body.seq) for record in before.iter_gained(after))


def name_aggregates(signer: bytes, first_seq: int, last_seq: int) -> list[tuple[bytes, int]]:
    return [(signer, seq) for seq in range(first_seq, last_seq + 1)]


# --- Credit


@is_sealed_or_not
def test_round_counts_once(steps: tuple[Seal, ...]) -> None:
    records = apply(publish(START, FOUNDER, [GUS, HAL], 2.5), *steps)
    assert (records.counts, records.num_tokens, records.active_workers) == ({GUS: 2, HAL: 2}, 4, {GUS, HAL})
    assert [records.count_unused(key) for key in (GUS, HAL)] == [0, 0]
    assert apply(records, Seal()).manifest.tallies.workers[derive_aggregate_key(FOUNDER)].num_rounds == 2

    after_gap = make_aggregate(ADA, [make_entry(GUS, seq=5)])
    assert records.insert([after_gap]).count_unused(GUS) == 2


def test_aggregator_may_list_its_guests_with_the_empty_delta_again_and_again() -> None:
    first, second = (make_aggregate(FOUNDER, [GUS], seq, delta_hash=bytes(32)) for seq in (1, 2))
    assert apply(START, first, Seal(), second).counts == {GUS: 2}
    assert apply(START, first, Seal(), first, Retract((first.id,)), first).counts == {}


# --- Moderation


@is_sealed_or_not
@pytest.mark.parametrize("index", range(NUM_FRAGMENTS, 2 * NUM_FRAGMENTS))
def test_retracting_any_aggregate_removes_exactly_its_round(steps: tuple[Seal, ...], index: int) -> None:
    before = apply(publish(START, FOUNDER, [GUS], 3), *steps)
    after = apply(before, Retract((list(before)[index].id,)))
    assert list_removed(before, after) == name_aggregates(FOUNDER, 5, 8)
    outcome = compare(before, after)
    assert (outcome.num_removed_updates, outcome.num_unlisted_aggregates, after.num_tokens) == (1, 0, 2)


def test_rounds_are_found_although_aggregates_are_sealed_out_of_order_or_missing() -> None:
    aggregates = list(publish(START, FOUNDER, [GUS], 3))
    late = aggregates.pop(2)
    del aggregates[6]  # It would end the second round.
    before = apply(START, *aggregates, Seal(), late)
    assert list_removed(before, apply(before, Retract((late.id,)))) == name_aggregates(FOUNDER, 1, 4)
    assert list_removed(before, apply(before, Retract((aggregates[-1].id,)))) == name_aggregates(FOUNDER, 9, 12)


@pytest.mark.parametrize("backup_seq", range(2 * NUM_FRAGMENTS))
def test_rounds_of_two_histories_are_not_mixed_up(backup_seq: int) -> None:
    """An aggregator publishes two rounds, returns to a backup, and continues from there with the same numbers."""
    old = Timeline(1)
    restored = Timeline(2, (TimelineEnd(old.id, backup_seq),) if backup_seq else ())
    records = []
    for timeline, first_seq in ((old, 1), (restored, backup_seq + 1)):
        for seq in range(first_seq, 2 * NUM_FRAGMENTS + 1):
            num_rounds, fragment = divmod(seq - 1, NUM_FRAGMENTS)
            guests = [GUS] if fragment == NUM_FRAGMENTS - 1 else []
            records.append(make_aggregate(FOUNDER, guests, seq, round=num_rounds + 1, timeline=timeline))

    # The two histories share the round in which they part.
    parting_round = 1 + backup_seq // NUM_FRAGMENTS if backup_seq % NUM_FRAGMENTS else None
    expected = defaultdict(set)
    for position, record in enumerate(records):
        body = record.body
        expected[body.round, None if body.round == parting_round else body.timeline].add(position)
    found = [sorted(round_.positions) for round_ in find_rounds(records)]
    assert sorted(found) == sorted(map(sorted, expected.values()))


def test_rollback_removes_each_round_that_it_reaches_and_no_earlier_one() -> None:
    before = publish(START, ADA, [HAL], 0.5)
    for _ in range(3 * NUM_FRAGMENTS):
        before = publish(publish(before, FOUNDER, [GUS], 1 / NUM_FRAGMENTS), ADA, [HAL], 1 / NUM_FRAGMENTS)
    target = next(record for record in before if (record.body.signer, record.body.seq) == (FOUNDER, 9))
    after = apply(before, Rollback(target.id))
    assert list_removed(before, after) == sorted(name_aggregates(FOUNDER, 9, 12) + name_aggregates(ADA, 9, 14))
    assert after.num_visible == NUM_FRAGMENTS * after.num_tokens
    assert compare(before, after).num_unlisted_aggregates == 2


@is_sealed_or_not
def test_retracting_a_guest_removes_its_rounds_and_the_unfinished_one_that_follows(steps: tuple[Seal, ...]) -> None:
    before = publish(publish(START, ADA, [GUS]), ADA, [IDA], 1.5)
    before = apply(publish(publish(before, FOUNDER, [HAL]), FOUNDER, [GUS, HAL], 1.75), *steps)
    after = apply(before, BanKey(GUS, retract=True))
    assert list_removed(before, after) == sorted(name_aggregates(ADA, 1, 4) + name_aggregates(FOUNDER, 5, 11))
    outcome = compare(before, after)
    assert (outcome.num_removed_updates, outcome.num_unlisted_aggregates) == (3, 3)


def test_preview_warns_of_other_guests_work_although_no_removed_aggregate_lists_it() -> None:
    before = publish(START, FOUNDER, [GUS], 1.5)
    assert "guests' work" in compare(before, apply(before, BanKey(GUS, retract=True))).risks


@pytest.mark.parametrize("retracts_at_once", [False, True])
def test_later_retraction_removes_the_round_whose_list_has_left_the_banned_guest_out(retracts_at_once: bool) -> None:
    banned = apply(publish(START, FOUNDER, [GUS, HAL], 1.5), BanKey(GUS, retract=retracts_at_once))
    after = apply(publish(banned, FOUNDER, [HAL], 1.5), BanKey(GUS, retract=True))
    assert [record.body.seq for record in after.iter_visible()] == [9, 10, 11, 12]


def test_round_that_had_ended_before_the_ban_is_judged_by_its_list() -> None:
    banned = apply(publish(publish(START, FOUNDER, [GUS]), FOUNDER, [HAL]), Seal(), BanKey(GUS))
    assert list_removed(banned, apply(banned, BanKey(GUS, retract=True))) == name_aggregates(FOUNDER, 1, 4)


# --- Branches


@pytest.mark.parametrize(
    ("num_rounds", "num_other_rounds", "is_conflict"), [(3, 2, True), (2.75, 2.75, False), (9, 1.75, False)]
)
@is_sealed_or_not
def test_conflict_takes_as_many_rounds_as_without_fragments(
    num_rounds: float, num_other_rounds: float, is_conflict: bool, steps: tuple[Seal, ...]
) -> None:
    one = apply(publish(START, FOUNDER, [GUS], num_rounds), *steps)
    met = merge(one, publish(START, ADA, [HAL], num_other_rounds))
    assert (get_shares(met, ADA) != {FULL_SHARE}) == is_conflict


@pytest.mark.parametrize(
    ("num_rounds", "share"), [(MAX_AVERAGED_ROUNDS, FULL_SHARE // 4), (MAX_AVERAGED_ROUNDS + 1, 0)]
)
def test_branch_is_long_by_its_rounds(num_rounds: int, share: int) -> None:
    healed = merge(publish(START, FOUNDER, GUESTS[:3], num_rounds), publish(START, ADA, [GUESTS[3]], num_rounds))
    assert get_shares(healed, ADA) == {share}


def test_branch_is_as_large_as_the_rounds_of_its_guests() -> None:
    healed = merge(publish(START, FOUNDER, [GUS], 3), train(START, [BO], 3))
    assert get_shares(healed, FOUNDER) == get_shares(healed, BO) == {FULL_SHARE // 2}


def test_branches_that_list_no_guest_are_averaged_too() -> None:
    healed = merge(publish(START, FOUNDER, [], 3), publish(START, ADA, [], 3))
    assert get_shares(healed, FOUNDER) == get_shares(healed, ADA) == {FULL_SHARE // 2}


@settings(max_examples=40)
@given(
    counts=st.tuples(*[st.integers(3 * NUM_FRAGMENTS, 5 * NUM_FRAGMENTS)] * 2),
    is_first_sealed=st.booleans(),
    is_shuffled=st.booleans(),
    rng=st.randoms(use_true_random=False),
)
def test_all_fragments_of_a_branch_get_its_share_however_they_arrive_and_are_sealed(
    counts: tuple[int, int], is_first_sealed: bool, is_shuffled: bool, rng: random.Random
) -> None:
    records = publish(START, FOUNDER, [GUS, HAL], counts[0] / NUM_FRAGMENTS)
    if is_first_sealed:
        records = seal_and_follow(records)
    arriving = list(publish(START, ADA, [IDA], counts[1] / NUM_FRAGMENTS))
    if is_shuffled:
        rng.shuffle(arriving)
    for record in arriving:
        before = records
        records = records.insert([record])
        if records.waiting and rng.random() < 0.5:
            records = seal_and_follow(records)
        check_terms(before, records)
    records = seal_and_follow(records)

    (share,) = get_shares(records, ADA)
    (other_share,) = get_shares(records, FOUNDER)
    expected = records.counts[IDA] / records.num_trained_updates
    assert (share / FULL_SHARE, other_share / FULL_SHARE) == pytest.approx((expected, 1 - expected), abs=1 / 16)


def find_lowered_shares(rng: random.Random, max_delay_s: int, member_round_s: int) -> set[int]:
    """Let three aggregators and a member exchange updates with random delays, while one of them seals.

    Return the shares below the full one that any node has had at any time.
    """
    nodes = dict.fromkeys((FOUNDER, ADA, CY, BO), START)
    phases_s = {signer: rng.randrange(INTERVAL_S) for signer in (FOUNDER, ADA, CY)}
    arrivals = defaultdict[tuple[int, bytes], list[Record]](list)
    shares = set[int]()
    for time_s in range(1, 6 * ROUND_S):
        for key, records in nodes.items():
            records = records.insert(arrivals.pop((time_s, key), []))
            published = []
            if key == BO and time_s % member_round_s == 0:
                published.append(make_update(records, BO, member_round_s))
            elif time_s % INTERVAL_S == phases_s.get(key):
                published.append(make_fragment(records, key, [GUS]))
            records = records.insert(published)
            for other in sorted(nodes.keys() - {key}):
                # The worst case is that everything which was published in a while arrives at once.
                burst_s = max_delay_s - time_s % max_delay_s
                arrivals[time_s + rng.choice([burst_s, burst_s, max_delay_s]), other] += published
            shares.update(record.share for record in records.unsealed.values())
            nodes[key] = seal_and_follow(records) if key == FOUNDER and rng.random() < 0.1 else records
    return shares - {FULL_SHARE}


@pytest.mark.parametrize("member_round_s", [ROUND_S, 3 * ROUND_S])
def test_delays_of_up_to_a_round_neither_lower_a_share_nor_make_an_update_wait(member_round_s: int) -> None:
    for seed in range(3):
        assert not find_lowered_shares(random.Random(seed), ROUND_S, member_round_s)


def test_much_longer_delays_are_a_partition() -> None:
    assert find_lowered_shares(random.Random(0), 4 * ROUND_S, ROUND_S)
