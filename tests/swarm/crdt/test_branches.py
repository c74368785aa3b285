"""Branches that were trained without contact are averaged, and nothing else is."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable, Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from spikemesh.run.admin.outcome import compare
from spikemesh.swarm.crdt import WEIGHT_ONE, Record, RecordSet, iter_terms
from spikemesh.swarm.crdt.branches import MAX_AVERAGED_ROUNDS, MAX_WORKERS, VECTOR_ENTRY, VersionVector
from spikemesh.swarm.crdt.moderation import AddSealer, BanKey, RemoveSealer, Retract, Rollback, decide_restore
from spikemesh.swarm.crdt.records import FULL_SHARE
from spikemesh.swarm.crdt.sealing import MAX_LATER_UPDATES, seal
from tests.swarm.crdt.builders import (
    ADA,
    BO,
    CY,
    FOUNDER,
    START,
    Seal,
    apply,
    apply_draft,
    make_manifest,
    make_record,
    merge,
)

HALF = FULL_SHARE // 2
KEYS = [bytes([number]) * 32 for number in range(1, 10)]


def make_update(records: RecordSet, key: bytes, round_s: float = 60.0) -> Record:
    """Return the next update of a worker that has merged `records`."""
    seq = 1 + max((record.body.seq for record in records if record.body.signer == key), default=0)
    return make_record(
        key,
        seq,
        weight=WEIGHT_ONE,
        clock=records.next_clock,
        time_s=int(seq * round_s),
        rollback_id=records.manifest.body.rollback_id,
        version_vector=records.make_version_vector(key),
    )


def train(records: RecordSet, keys: Sequence[bytes], num_rounds: int, round_s: float = 60.0) -> RecordSet:
    """Let workers who are in contact publish in turn."""
    for key in num_rounds * list(keys):
        records = records.insert([make_update(records, key, round_s)])
    return records


def count_shares(records: RecordSet, keys: Iterable[bytes], since: RecordSet = START) -> dict[int, int]:
    """Return how many of these workers' visible updates have each share, without the updates of `since`."""
    new = (record for record in records.iter_visible() if record.id not in since)
    return dict(Counter(record.share for record in new if record.body.signer in keys))


def get_weights(records: RecordSet) -> dict[bytes, int]:
    return {record.body.delta_hash: record.weight for record in records.iter_visible() if record.weight}


def check_terms(before: RecordSet, after: RecordSet) -> None:
    """A node that follows the change by adding deltas must reach the sum that a newcomer computes."""
    weights = Counter(get_weights(before))
    for update, weight in iter_terms(before, after):
        weights[update.delta_hash] += weight
    assert {delta: weight for delta, weight in weights.items() if weight} == get_weights(after)


def seal_without_archive(records: RecordSet) -> RecordSet:
    """Seal on a node that has only the deltas of its tail."""
    stored = {record.body.delta_hash for record in records.tail.values()}
    draft = seal(records, FOUNDER, stored.__contains__)
    return records.with_manifest(make_manifest(draft.body, draft.history))


COMMON = train(START, [ADA, BO, CY], 2)
GROUP = train(COMMON, [ADA, BO], 6)
LONER = train(COMMON, [CY], 4)
SEALED_LONER = apply(LONER, Seal())


def check_averaged(records: RecordSet) -> None:
    assert count_shares(records, [ADA, BO], COMMON) == {FULL_SHARE * 3 // 4: 12}
    assert count_shares(records, [CY], COMMON) == {FULL_SHARE // 4: 4}
    assert all(records.find_visible(record.id) == record for record in COMMON)


@settings(max_examples=60)
@given(
    sides=st.lists(st.tuples(st.integers(1, 3), st.integers(3, 7)), min_size=2, max_size=3),
    is_first_sealed=st.booleans(),
    seal_chance=st.sampled_from([0.0, 0.2]),
    rng=st.randoms(use_true_random=False),
)
def test_branches_share_the_model_by_their_size_however_they_arrive_and_are_sealed(
    sides: list[tuple[int, int]], is_first_sealed: bool, seal_chance: float, rng: random.Random
) -> None:
    groups = [KEYS[3 * index : 3 * index + size] for index, (size, _) in enumerate(sides)]
    common = train(START, [key for group in groups for key in group], 1)
    branches = [train(common, group, num_rounds) for group, (_, num_rounds) in zip(groups, sides, strict=True)]
    records = apply(branches[0], Seal()) if is_first_sealed else branches[0]
    arriving = [record for branch in branches[1:] for record in branch if record.id not in common]
    rng.shuffle(arriving)
    for record in arriving:
        before = records
        records = records.insert([record])
        # A sealer acts when updates wait for it. Any other seal may come at any time.
        if records.waiting and rng.random() < seal_chance:
            records = apply(records, Seal())
        check_terms(before, records)
    records = apply(records, Seal())

    total = sum(size * num_rounds for size, num_rounds in sides)
    for group, (size, num_rounds) in zip(groups, sides, strict=True):
        for share in count_shares(records, group, common):
            assert share / FULL_SHARE == pytest.approx(size * num_rounds / total, abs=1 / 16)
    assert all(records.find_visible(record.id) == record for record in common)


@settings(max_examples=40)
@given(st.lists(st.tuples(st.sampled_from([ADA, BO, CY]), st.sampled_from([None, ADA, BO, CY])), max_size=40))
def test_shares_of_the_tail_do_not_depend_on_the_order_and_survive_a_seal(
    steps: list[tuple[bytes, bytes | None]],
) -> None:
    nodes = dict.fromkeys((ADA, BO, CY), START)
    for key, peer in steps:
        nodes[key] = train(nodes[key], [key], 1) if peer is None else merge(nodes[key], nodes[peer])
    everything = [record for records in nodes.values() for record in records]
    forward = START.insert(everything)
    assert get_weights(forward) == get_weights(START.insert(reversed(everything)))
    assert get_weights(apply(forward, Seal())) == get_weights(forward)


@pytest.mark.parametrize("round_lengths", [(10, 10), (10, 11, 9), (10, 50), (10, 10, 53)], ids=str)
@pytest.mark.parametrize("latency", [1, 9, 45])
def test_ordinary_delays_and_slow_workers_lower_no_share(round_lengths: tuple[int, ...], latency: int) -> None:
    lengths = dict(zip(KEYS, round_lengths, strict=False))
    nodes = dict.fromkeys(lengths, START)
    published = list[tuple[int, Record]]()
    for time in range(1, 300):
        for key in (key for key, length in lengths.items() if time % length == 0):
            records = nodes[key].insert(record for sent, record in published if sent + latency <= time)
            published.append((time, make_update(records, key)))
            nodes[key] = records.insert([published[-1][1]])

    # With a long latency, the first rounds are a real partition, because nothing has arrived yet.
    records = START.insert(record for _, record in published)
    steady = [record for time, record in published if time > 2 * latency + max(round_lengths)]
    assert all(records.find_visible(record.id) == record for record in steady)


def test_turns_and_a_worker_whose_friends_have_left_count_in_full() -> None:
    records = COMMON
    for key in (ADA, BO, ADA, CY):
        records = apply(train(records, [key], 5), Seal())
    records = train(records, [CY], 20)
    assert count_shares(records, [ADA, BO, CY]) == {FULL_SHARE: len(records)}


def test_one_round_without_contact_counts_in_full_however_late() -> None:
    records = seal_without_archive(merge(apply(GROUP, Seal()), train(COMMON, [CY], 1)))
    assert count_shares(records, [ADA, BO, CY]) == {FULL_SHARE: len(records)}


def test_worker_that_only_sends_takes_little_from_one_that_builds_on_its_updates() -> None:
    deaf = fast = COMMON
    for _ in range(20):
        deaf = train(deaf, [CY], 1)
        fast = train(merge(fast, deaf), [ADA], 3)
    assert sum(get_weights(fast).values()) > 0.9 * WEIGHT_ONE * len(fast)


def test_branch_waits_for_the_sealer_of_its_rival() -> None:
    waiting = merge(GROUP, SEALED_LONER)
    assert get_weights(waiting) == get_weights(LONER)
    assert len(waiting.waiting) == 12
    check_averaged(apply(waiting, Seal()))


def test_branches_that_two_sealers_have_sealed_are_averaged() -> None:
    records = merge(SEALED_LONER, apply(GROUP, Seal()))
    assert len(records.waiting) == 4
    check_averaged(apply(records, Seal()))


def test_reset_during_the_partition_does_not_fix_the_shares() -> None:
    loner = apply(LONER, AddSealer(BO), RemoveSealer(BO))
    assert len(loner.manifest.history) == len(LONER)
    check_averaged(apply(merge(GROUP, loner), Seal()))


def test_branch_is_given_up_if_the_sealer_lacks_a_delta_of_its_rival() -> None:
    records = merge(GROUP, SEALED_LONER)
    lost = SEALED_LONER.manifest.history[len(COMMON)].body.delta_hash
    draft = seal(records, CY, lambda delta: delta != lost)
    assert get_weights(records.with_manifest(make_manifest(draft.body, draft.history))) == get_weights(LONER)

    older = SEALED_LONER.manifest.history[len(COMMON) - 1].body.delta_hash
    assert seal(records, CY, lambda delta: delta != older).body == seal(records, CY).body


def test_branch_is_given_up_once_much_was_trained_without_it() -> None:
    in_time = train(merge(GROUP, SEALED_LONER), [ADA], MAX_LATER_UPDATES)
    assert 0 not in count_shares(apply(in_time, Seal()), [ADA, BO])
    too_late = train(in_time, [ADA], 1)
    assert get_weights(apply(too_late, Seal())) == get_weights(too_late)


def test_later_part_of_a_branch_leaves_the_earlier_average_as_it_is() -> None:
    loner = train(COMMON, [CY], 4)
    healed = merge(train(COMMON, [ADA], 4), loner)
    records = merge(train(healed, [ADA], 12), train(loner, [CY], 4))
    assert count_shares(records, [ADA], COMMON) == {HALF: 4, FULL_SHARE * 3 // 4: 12}
    assert count_shares(records, [CY], COMMON) == {HALF: 4, FULL_SHARE // 4: 4}


LONG = MAX_AVERAGED_ROUNDS + 1


@settings(max_examples=15)
@given(
    sides=st.lists(st.tuples(st.integers(1, 2), st.sampled_from([3, LONG, LONG + 3])), min_size=1, max_size=2),
    is_first_sealed=st.booleans(),
    rng=st.randoms(use_true_random=False),
)
def test_largest_of_long_branches_counts_alone(
    sides: list[tuple[int, int]], is_first_sealed: bool, rng: random.Random
) -> None:
    branches = [train(COMMON, [CY], LONG)]
    for index, (size, num_rounds) in enumerate(sides):
        branches.append(train(COMMON, KEYS[3 * index : 3 * index + size], num_rounds))
    records = apply(branches[0], Seal()) if is_first_sealed else branches[0]
    arriving = [record for branch in branches[1:] for record in branch]
    rng.shuffle(arriving)
    half = len(arriving) // 2
    for batch in (arriving[:half], arriving[half:]):
        records = apply(records.insert(batch), Seal())
    largest = [get_weights(branch) for branch in branches if len(branch) == max(map(len, branches))]
    assert get_weights(records) in largest


def test_long_branch_takes_over_from_a_sealed_one_only_if_it_also_outweighs_the_later_training() -> None:
    sealed = apply(train(COMMON, [CY], LONG), Seal())
    larger = train(COMMON, [ADA], LONG + 5)
    in_time = train(merge(larger, sealed), [CY], 5)
    assert get_weights(apply(in_time, Seal())) == get_weights(larger)
    too_late = train(in_time, [CY], 1)
    assert get_weights(apply(too_late, Seal())) == get_weights(too_late)


def test_many_short_rounds_between_two_polls_of_a_bucket_are_averaged() -> None:
    records = merge(train(START, [ADA], 50, round_s=0.1), train(START, [CY], 50, round_s=0.1))
    assert count_shares(records, [ADA, CY]) == {HALF: 100}


def test_group_that_was_briefly_split_itself_wins_as_a_whole() -> None:
    group = train(merge(train(COMMON, [ADA], 3), train(COMMON, [BO], 3)), [ADA, BO], LONG)
    assert get_weights(merge(group, train(COMMON, [CY], LONG + 8))) == get_weights(group)


def test_seal_in_the_middle_of_an_arriving_long_branch_does_not_change_the_winner() -> None:
    larger = train(COMMON, [CY], 20)
    halfway = apply(merge(apply(train(COMMON, [ADA], 12), Seal()), train(COMMON, [CY], 10)), Seal())
    assert get_weights(apply(merge(halfway, larger), Seal())) == get_weights(larger)


def test_losing_branch_needs_no_delta_of_the_winner_and_stays_out() -> None:
    winner = apply(train(COMMON, [ADA], 40), Seal())
    healed = seal_without_archive(merge(winner, train(COMMON, [CY], 10)))
    in_flight = train(winner, [ADA], 1)
    assert get_weights(seal_without_archive(merge(healed, in_flight))) == get_weights(in_flight)


def test_retracting_one_update_does_not_let_the_other_long_branch_take_over() -> None:
    larger = train(COMMON, [ADA], LONG + 1)
    healed = apply(merge(larger, train(COMMON, [CY], LONG)), Seal())
    retracted = apply(healed, Retract(tuple(record.id for record in list(larger)[-2:])))
    assert count_shares(retracted, [CY], COMMON) == {0: LONG}


def test_rest_of_a_branch_that_was_given_up_does_not_count_either() -> None:
    loner = train(COMMON, [CY], 4)
    given_up = apply(train(merge(loner, apply(GROUP, Seal())), [ADA], MAX_LATER_UPDATES + 1), Seal())
    assert get_weights(apply(merge(given_up, train(loner, [CY], 3)), Seal())) == get_weights(given_up)


@pytest.mark.parametrize("is_sealed", [False, True])
def test_removing_a_branch_restores_its_rival(is_sealed: bool) -> None:
    healed = apply(merge(GROUP, SEALED_LONER), Seal()) if is_sealed else merge(GROUP, LONER)
    check_averaged(healed)
    for winner, loser in ((GROUP, LONER), (LONER, GROUP)):
        retracted = apply(healed, Retract(tuple(record.id for record in loser if record.id not in COMMON)))
        assert get_weights(retracted) == get_weights(winner)
        check_terms(healed, retracted)


def test_rollback_to_before_a_branch_restores_its_rival() -> None:
    healed = apply(merge(GROUP, SEALED_LONER), Seal())
    first = healed.manifest.history[len(LONER)]
    assert get_weights(apply(healed, Rollback(first.id))) == get_weights(LONER)


@pytest.mark.parametrize("earlier", [GROUP, SEALED_LONER, merge(GROUP, SEALED_LONER), merge(GROUP, LONER)])
def test_restore_point_gets_its_own_shares_back(earlier: RecordSet) -> None:
    healed = apply(train(apply(merge(GROUP, SEALED_LONER), Seal()), [ADA], 2), Seal())
    restored = apply_draft(healed, decide_restore(healed, earlier))
    assert get_weights(restored) == get_weights(earlier)
    check_terms(healed, restored)


def test_preview_of_a_return_to_the_losing_side_lists_the_winners_updates_as_removed() -> None:
    loser = apply(train(COMMON, [CY], LONG), Seal())
    pinned = merge(loser, train(COMMON, [ADA], LONG + 1))
    healed = apply(pinned, Seal())
    preview = compare(healed, decide_restore(healed, pinned).records)
    assert (len(preview.removed_updates), preview.num_restored_updates) == (LONG + 1, LONG)


def test_moderation_makes_no_later_update_wait() -> None:
    records = apply(train(COMMON, [ADA, CY], 5), Seal())
    for action in (BanKey(CY), BanKey(CY, retract=True), Rollback(records.manifest.history[len(COMMON)].id)):
        later = train(apply(train(apply(records, action), [ADA], 1), Seal()), [BO], 4)
        assert not later.waiting


def test_version_vector_lists_the_most_recent_workers_and_takes_the_others_as_merged() -> None:
    keys = [number.to_bytes(4, "big").ljust(32) for number in range(MAX_WORKERS + 1)]
    records = START.insert(make_record(key, clock=clock, version_vector=b"") for clock, key in enumerate(keys))
    encoded = records.make_version_vector(ADA)
    assert len(encoded) == MAX_WORKERS * VECTOR_ENTRY.size
    vector = VersionVector(make_record(ADA, version_vector=encoded).body)
    assert vector.get_seq(keys[-1]) == 1
    assert vector.get_seq(keys[0]) > 1
