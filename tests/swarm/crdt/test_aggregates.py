"""An aggregate credits its guests, is removed as a whole, and is one round of a branch."""

from __future__ import annotations

import random
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence

import pytest
from msgspec.structs import replace

from spikemesh.run.admin.credits import list_credited
from spikemesh.run.admin.history import list_members
from spikemesh.run.admin.outcome import compare
from spikemesh.run.monitor.unmet_decisions import find_unmet_decisions
from spikemesh.swarm.crdt import WEIGHT_ONE, AggregateEntry, Record, RecordSet, derive_aggregate_key, tallies
from spikemesh.swarm.crdt.branches import MAX_AVERAGED_ROUNDS
from spikemesh.swarm.crdt.moderation import AddSealer, BanKey, Retract, Rollback, decide, decide_restore
from spikemesh.swarm.crdt.records import FULL_SHARE, MAX_COUNTER
from spikemesh.swarm.crdt.sealing import seal
from testbed.simulator.fixtures import GENESIS, RUN_ID, make_entry
from tests.swarm.crdt.builders import (
    ADA,
    BO,
    FOUNDER,
    START,
    Seal,
    apply,
    apply_draft,
    make_aggregate,
    make_manifest,
    make_record,
    merge,
)
from tests.swarm.crdt.test_branches import check_terms, make_update, train

GUESTS = [(number + 1).to_bytes(4, "big").ljust(32) for number in range(200)]
GUS, HAL, IDA = GUESTS[:3]
TWO_SEALERS = apply(START, AddSealer(ADA))

is_sealed_or_not = pytest.mark.parametrize("steps", [(), (Seal(),)], ids=["in the tail", "sealed"])


def make_next_aggregate(
    records: RecordSet, sealer: bytes, guests: Iterable[bytes | AggregateEntry], interval_s: int
) -> Record:
    worker = derive_aggregate_key(sealer)
    seq = records.find_max_seq(worker) + 1
    vector = records.make_version_vector(worker)
    return make_aggregate(
        sealer, guests, seq, weight=WEIGHT_ONE, clock=records.next_clock, time_s=seq * interval_s, version_vector=vector
    )


def aggregate(records: RecordSet, sealer: bytes, cohorts: Iterable[Sequence[bytes | AggregateEntry]]) -> RecordSet:
    for guests in cohorts:
        records = records.insert([make_next_aggregate(records, sealer, guests, interval_s=10)])
    return records


def get_shares(records: RecordSet, signer: bytes) -> set[int]:
    return {record.share for record in records.iter_visible() if record.body.signer == signer}


def seal_and_follow(records: RecordSet, signer: bytes = FOUNDER) -> RecordSet:
    """Seal, and derive the tallies from the last ones, as a node does."""
    draft = seal(records, signer)
    return records.with_manifest(make_manifest(draft.body, draft.history).with_tallies_from(records.manifest))


# --- Credit


@is_sealed_or_not
def test_entries_credit_their_guests_and_tokens_count_once(steps: tuple[Seal, ...]) -> None:
    first = make_aggregate(FOUNDER, [make_entry(GUS, 5, 2, num_tokens=20, is_established=True), HAL])
    second = make_aggregate(FOUNDER, [make_entry(GUS, 9, 0, round=7, name="Gus", reputation=-1.0), IDA], seq=2)
    records = apply(START, make_record(FOUNDER), first, *steps, second, *steps)
    assert records.counts == {FOUNDER: 1, GUS: 2, HAL: 1, IDA: 1}
    assert (records.num_tokens, records.count_credit(GUS), records.count_credit(FOUNDER)) == (23, (2, 20), (1, 1))
    latest = records.get_latest(GUS)
    assert (latest.seq, latest.round, latest.name, len(latest.aggregate)) == (9, 7, "Gus", 1)
    assert records.get_latest(derive_aggregate_key(FOUNDER)) == second.body
    assert [records.find_max_seq(key) for key in (GUS, FOUNDER, derive_aggregate_key(FOUNDER))] == [9, 1, 2]
    assert {bytes.fromhex(member.key): (member.role, member.standing) for member in list_members(records)} == {
        FOUNDER: ("aggregator", None),
        GUS: ("guest", "no longer established"),
        HAL: ("guest", "new"),
        IDA: ("guest", "new"),
    }


@is_sealed_or_not
def test_sealer_cannot_use_up_the_numbers_of_a_member_by_listing_it(steps: tuple[Seal, ...]) -> None:
    records = apply(START, make_record(BO), make_aggregate(FOUNDER, [make_entry(BO, MAX_COUNTER)]), *steps)
    assert records.is_member(BO)
    assert records.find_max_seq(BO) == records.get_latest(BO).seq == 1


def test_aggregate_needs_a_public_run_and_may_claim_more_tokens_than_a_members_round() -> None:
    assert not RecordSet.initial(GENESIS, RUN_ID).accepts(make_aggregate(FOUNDER, [GUS]))
    records = RecordSet.initial(replace(GENESIS, is_public=True, budget_tokens=100, round_tokens=10), RUN_ID)
    assert records.accepts(make_aggregate(FOUNDER, [make_entry(GUS, num_tokens=21), HAL]))


def test_flood_of_keys_keeps_the_tallies_small_and_the_regular_guests_credit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tallies, "MAX_GUEST_TALLIES", 40)
    records = START
    for start in range(2, len(GUESTS), 9):
        regulars = [GUS, HAL] if start < 40 else [GUS]
        records = seal_and_follow(aggregate(records, FOUNDER, [[*regulars, *GUESTS[start : start + 9]]]))
        assert len(records.manifest.tallies.guests) <= 40
    assert (records.counts[GUS], records.counts[HAL], records.counts[GUESTS[-1]]) == (22, 5, 1)
    assert records.num_tokens == 22 + 5 + 198

    # Some guests of the removed aggregates have no tally to subtract from.
    emptied = decide(records, Rollback(records.manifest.history[0].id)).records
    assert not RecordSet(emptied.roster, emptied.manifest.with_tallies_from(records.manifest)).counts


def test_demoted_guest_keeps_its_credit_through_a_flood_until_it_is_banned(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each key of the flood has more updates and far more tokens."""
    monkeypatch.setattr(tallies, "MAX_GUEST_TALLIES", 8)
    earned = make_entry(GUS, 3, 3, name="Gus", is_established=True)
    demoted = make_entry(GUS, 4, 0, name="Gus")
    flood = [make_entry(key, 9, 9, num_tokens=1000) for key in GUESTS[1:20]]
    records = seal_and_follow(aggregate(START, FOUNDER, [[earned], [demoted], flood]))
    workers, _ = list_credited(records)
    assert [worker.num_updates for worker in workers if worker.name == "Gus"] == [3]
    workers, _ = list_credited(apply(records, BanKey(GUS)))
    assert "Gus" not in [worker.name for worker in workers]


def test_active_workers_include_the_guests_of_all_sealers_and_forget_those_who_have_left() -> None:
    records = TWO_SEALERS
    for _ in range(3):
        records = aggregate(records, FOUNDER, [GUESTS[:60]])
        records = aggregate(records, ADA, [GUESTS[60:100]])
    assert len(records.active_workers) == 100
    assert aggregate(records, FOUNDER, [[GUS, HAL]] * 16).active_workers == {GUS, HAL}


# --- Moderation

AGGREGATES = (
    make_aggregate(FOUNDER, [GUS, HAL]),
    make_aggregate(FOUNDER, [HAL], 2),
    make_aggregate(ADA, [make_entry(GUS, 2, 0), IDA]),
)


@is_sealed_or_not
@pytest.mark.parametrize(
    ("action", "lost", "has_bystanders"),
    [
        (BanKey(GUS), {}, False),
        (BanKey(GUS, retract=True), {GUS: 1, HAL: 1}, True),
        (BanKey(IDA, retract=True), {IDA: 1}, False),
        (BanKey(FOUNDER, retract=True), {GUS: 1, HAL: 2}, True),
        (Retract((AGGREGATES[1].id,)), {HAL: 1}, True),
    ],
)
def test_retraction_removes_whole_aggregates_and_says_whose_work_goes(
    steps: tuple[Seal, ...], action: BanKey | Retract, lost: dict[bytes, int], has_bystanders: bool
) -> None:
    before = apply(TWO_SEALERS, *AGGREGATES, *steps)
    outcome = compare(before, decide(before, action).records)
    assert {bytes.fromhex(guest.key): guest.num_tokens for guest in outcome.removed_guests} == lost
    assert ("guests' work" in outcome.risks) == has_bystanders

    after = apply(before, action, Seal(ADA))
    assert Counter(before.counts) - Counter(after.counts) == lost
    assert not list(find_unmet_decisions(after))
    assert apply_draft(after, decide_restore(after, before)).counts == before.counts


def test_aggregate_that_the_admin_had_not_seen_when_she_banned_a_guest_counts_and_is_reported() -> None:
    records = apply(START, BanKey(GUS), AGGREGATES[0], Seal())
    assert records.counts[HAL] == 1
    assert [(found.key, found.update) for found in find_unmet_decisions(records)] == [
        (GUS.hex(), AGGREGATES[0].id.hex())
    ]
    assert not list(find_unmet_decisions(apply(records, Retract((AGGREGATES[0].id,)))))


# --- Branches


@pytest.mark.parametrize("sealing", [(), (FOUNDER,), (ADA,), (FOUNDER, ADA)], ids=["none", "larger", "smaller", "both"])
def test_partition_between_sealers_is_averaged_by_the_updates_of_their_guests(sealing: tuple[bytes, ...]) -> None:
    """The smaller side has more aggregates."""
    sides = {
        FOUNDER: aggregate(TWO_SEALERS, FOUNDER, [GUESTS[:18]] * 3),
        ADA: aggregate(TWO_SEALERS, ADA, [GUESTS[20:22]] * 9),
    }
    larger, smaller = (seal_and_follow(side, key) if key in sealing else side for key, side in sides.items())
    healed = seal_and_follow(merge(larger, smaller))
    assert (get_shares(healed, FOUNDER), get_shares(healed, ADA)) == ({FULL_SHARE * 3 // 4}, {FULL_SHARE // 4})
    check_terms(larger, healed)


def test_guests_of_a_discarded_branch_lose_their_credit() -> None:
    num_rounds = MAX_AVERAGED_ROUNDS + 1
    loser = seal_and_follow(aggregate(TWO_SEALERS, ADA, [[GUS]] * num_rounds), ADA)
    assert loser.count_credit(GUS) == (num_rounds, num_rounds)
    healed = seal_and_follow(merge(loser, aggregate(TWO_SEALERS, FOUNDER, [[HAL, IDA]] * num_rounds)))
    assert (healed.count_credit(GUS), healed.num_tokens) == ((0, 0), 2 * num_rounds)


def test_sealer_that_trains_is_on_one_branch_with_its_guests() -> None:
    side = START
    for _ in range(3):
        side = aggregate(train(side, [FOUNDER], 1), FOUNDER, [[GUS, HAL]])
    assert get_shares(side, FOUNDER) == {FULL_SHARE}
    healed = merge(side, train(START, [BO], 3))
    assert (get_shares(healed, FOUNDER), get_shares(healed, BO)) == ({FULL_SHARE * 3 // 4}, {FULL_SHARE // 4})


def test_aggregate_that_follows_a_sealed_branch_waits_and_then_joins_it() -> None:
    theirs = aggregate(TWO_SEALERS, ADA, [[HAL], [IDA]])
    sealed = seal_and_follow(merge(aggregate(TWO_SEALERS, FOUNDER, [[GUS]] * 3), theirs))
    records = merge(sealed, aggregate(theirs, ADA, [[GUESTS[3]]]))
    assert records.waiting
    assert get_shares(seal_and_follow(records), ADA) == {FULL_SHARE // 2}


def find_lowered_shares(rng: random.Random, max_delay_s: int, member_round_s: int) -> set[int]:
    """Let two sealers with rounds of 10 s and a member exchange updates with random delays, while one of them seals.

    Return the shares below the full one that any node has had at any time.
    """
    nodes = dict.fromkeys((FOUNDER, ADA, BO), TWO_SEALERS)
    phases_s = {sealer: rng.randrange(10) for sealer in (FOUNDER, ADA)}
    arrivals = defaultdict[tuple[int, bytes], list[Record]](list)
    shares = set[int]()
    for time_s in range(1, 120):
        for key, records in nodes.items():
            arrived = arrivals.pop((time_s, key), [])
            records = records.insert(arrived)
            update = None
            if key == BO and time_s % member_round_s == 0:
                update = make_update(records, BO, member_round_s)
            elif time_s % 10 == phases_s.get(key):
                update = make_next_aggregate(records, key, [GUS if key == ADA else HAL], interval_s=10)
            if update is None and not arrived:
                continue
            if update is not None:
                records = records.insert([update])
                for other in sorted(nodes.keys() - {key}):
                    delay_s = rng.choice([1, max_delay_s, rng.randint(1, max_delay_s)])
                    arrivals[time_s + delay_s, other].append(update)
            shares.update(record.share for record in records.iter_visible())
            nodes[key] = seal_and_follow(records) if key == FOUNDER and rng.random() < 0.7 else records
    return shares - {FULL_SHARE}


@pytest.mark.parametrize("member_round_s", [25, 50])
def test_delays_of_up_to_one_and_a_half_rounds_neither_lower_a_share_nor_make_an_update_wait(
    member_round_s: int,
) -> None:
    for seed in range(20):
        assert not find_lowered_shares(random.Random(seed), 15, member_round_s)


def test_much_longer_delays_are_a_partition() -> None:
    assert any(find_lowered_shares(random.Random(seed), 25, member_round_s=50) for seed in range(20))


def test_member_whose_round_lasts_longer_than_a_long_branch_of_aggregates_counts_in_full() -> None:
    records = START
    for _ in range(3):
        update = make_update(records, BO)  # It has received nothing during its round.
        records = seal_and_follow(aggregate(records, FOUNDER, [[GUS]] * (MAX_AVERAGED_ROUNDS + 1))).insert([update])
        assert {record.share for record in records.iter_visible()} == {FULL_SHARE}
