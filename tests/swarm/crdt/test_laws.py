"""Check the laws that make replicas converge, and the rules for which updates count."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.errors import ModerationError
from spikemesh.swarm.crdt import Accumulator, Decision, Manifest, Record, RecordSet, Replica, Update, iter_terms
from spikemesh.swarm.crdt.moderation import AddInvite, AddSealer, BanInvite, BanKey, RemoveSealer, Retract, Rollback
from spikemesh.swarm.crdt.records import MAX_COUNTER
from testbed.deltas import Delta
from testbed.sealing import get_visible
from tests.swarm.crdt.builders import (
    ADA,
    BO,
    CY,
    DEFAULT,
    FOUNDER,
    LAB,
    START,
    Seal,
    Step,
    apply,
    make_aggregate,
    make_delta,
    make_record,
)

KEYS = st.sampled_from([FOUNDER, ADA, BO])
ZERO = Accumulator.zero(4)

Item = Record | Decision | Manifest


def draw_step(draw: st.DrawFn, records: RecordSet, number: int) -> Step:
    key = draw(KEYS)
    fields = {"rollback_id": records.manifest.body.rollback_id, "weight": number + 1}
    if draw(st.booleans()):
        updates = [make_record(key, number + 1, invite, **fields) for invite in (DEFAULT, LAB, None)]
        aggregates = [make_aggregate(key, guests, number + 1, **fields) for guests in ([CY], [])]
        return draw(st.sampled_from([*updates, *aggregates]))
    target = draw(st.sampled_from([*get_visible(records)] or [b""]))
    sealer = draw(st.sampled_from(sorted(records.roster.sealers)))
    removals = [
        Retract((target,)),
        Rollback(target),
        RemoveSealer(key),
        BanKey(key),
        BanInvite("lab"),
        BanKey(CY, True),
    ]
    return draw(st.sampled_from([Seal(sealer), AddSealer(key), AddInvite("lab", LAB), *removals]))


@st.composite
def runs(draw: st.DrawFn) -> list[Item]:
    """Generate everything that is signed in a run, in which the admin and the sealers sometimes have outdated state."""
    states = [apply(START, AddSealer(ADA))]
    items: list[Item] = [*states[0].roster.signed]
    for number in range(draw(st.integers(4, 14))):
        old = draw(st.just(states[-1]) | st.sampled_from(states))
        step = draw_step(draw, old, number)
        try:
            new = apply(old, step)
        except ModerationError:
            continue
        states.append(new)
        items += [decision for decision in new.roster.signed if decision.id not in old.roster.decisions]
        if isinstance(step, Record):
            items.append(step)
        if new.manifest is not old.manifest:
            items.append(new.manifest)
    return items


def load_delta(body: Update) -> Delta:
    return make_delta(4, {body.delta_hash[0] % 4: body.delta_hash[1] + 1})


def deliver(replica: Replica, items: Iterable[Item]) -> Replica:
    for item in items:
        if isinstance(item, Record):
            replica = replica.insert([item, item], load_delta)
            continue
        old = replica.records
        if isinstance(item, Decision):
            new = old.with_decisions([item, item])
        else:
            new = old.with_manifest(item) if old.roster.find_flaw(item.body) is None else old
        terms = ((load_delta(body), weight) for body, weight in iter_terms(old, new))
        replica = Replica(new, replica.accumulator.accumulate(terms))
    return replica


@given(runs(), st.data())
def test_order_of_arrival_does_not_matter(items: list[Item], data: st.DataObject) -> None:
    """A manifest may arrive before its reset, and an update before both. Peers then offer them again."""
    kinds = [Decision, Manifest, Record]
    in_order = deliver(Replica(START, ZERO), sorted(items, key=lambda item: kinds.index(type(item))))
    shuffled = deliver(Replica(START, ZERO), data.draw(st.permutations(items)) * len(kinds))
    assert shuffled == in_order
    assert get_visible(shuffled.records) == get_visible(in_order.records)


@given(runs(), st.data())
def test_decisions_form_a_grow_only_set_whose_exclusions_are_permanent(items: list[Item], data: st.DataObject) -> None:
    decisions = [item for item in items if isinstance(item, Decision)]
    roster = START.roster
    for decision in data.draw(st.permutations(decisions)):
        old = roster
        roster = old.insert([decision])
        assert roster.decisions.keys() == {*old.decisions, decision.id}
        assert roster.banned >= old.banned
        assert roster.sealers.isdisjoint(old.removed_sealers)
        assert all(roster.revoked[invite] <= kept for invite, kept in old.revoked.items())
    at_once = START.roster.insert(decisions)
    assert (roster.digest, roster.signed) == (at_once.digest, at_once.signed)
    assert (roster.admitted, roster.removed_sealers) == (at_once.admitted, at_once.removed_sealers)


@given(runs())
def test_repeated_delivery_changes_nothing(items: list[Item]) -> None:
    replica = Replica(START, ZERO)
    for item in items:
        replica = deliver(replica, [item])
        assert deliver(replica, [item]).records is replica.records


@given(runs(), st.data())
def test_every_state_is_as_if_only_its_visible_updates_had_existed(items: list[Item], data: st.DataObject) -> None:
    replica = Replica(START, ZERO)
    for item in data.draw(st.permutations(items)):
        old = replica
        old_visible = get_visible(old.records)
        old_values = old.accumulator.chunks[0].values.tobytes()
        replica = deliver(old, [item])
        records = replica.records
        visible = get_visible(records).values()

        assert replica.accumulator == ZERO.accumulate((load_delta(body), body.weight) for body in visible)
        assert records.num_visible == len(visible)
        assert records.counts == Counter(key for body in visible for key in body.counts)
        for key in records.counts:
            seqs = [body.seq for body in visible if key in body.counts]
            # A guest's latest update is the last in the log, which has its newest reputation.
            assert records.get_latest(key).seq == (seqs[-1] if key in records.guests else max(seqs))
        assert records.rank >= old.records.rank or isinstance(item, Decision)
        assert get_visible(old.records) == old_visible
        assert old.accumulator.chunks[0].values.tobytes() == old_values


@pytest.mark.parametrize(
    ("record", "counts"),
    [
        pytest.param(make_record(ADA), True, id="active invite"),
        pytest.param(make_record(FOUNDER, invite=None), True, id="sealer without an invite"),
        pytest.param(make_record(ADA, invite=None), False, id="no invite"),
        pytest.param(make_record(ADA, invite=b"unknown"), False, id="unknown invite"),
        pytest.param(make_record(ADA, invite=LAB), False, id="revoked invite"),
        pytest.param(make_record(BO), False, id="banned key with an active invite"),
        pytest.param(make_record(ADA, rollback_id=1), False, id="another rollback id"),
        pytest.param(make_aggregate(FOUNDER, [CY]), True, id="aggregate of a sealer"),
        pytest.param(make_aggregate(ADA, [CY]), False, id="aggregate of a member"),
        pytest.param(make_aggregate(FOUNDER, [BO, CY]), True, id="aggregate with a banned guest"),
    ],
)
def test_which_updates_count(record: Record, counts: bool) -> None:
    records = apply(START, AddInvite("lab", LAB), BanInvite("lab"), BanKey(BO), record)
    assert records.is_visible(record.id) == counts


def test_updates_with_the_same_sequence_number_both_count() -> None:
    assert apply(START, make_record(ADA, weight=1), make_record(ADA, weight=2)).counts == {ADA: 2}


def test_longer_history_wins_on_one_reset_but_never_against_a_higher_reset() -> None:
    shared = apply(START, AddSealer(ADA))
    shorter = apply(shared, make_record(BO), Seal())
    longer = apply(shared, make_record(CY, 1), make_record(CY, 2), Seal(ADA))
    removal = apply(shared, RemoveSealer(ADA))
    assert shorter.rank < longer.rank < removal.rank


def test_updates_that_a_lost_manifest_sealed_return_to_the_tail_if_their_deltas_are_stored() -> None:
    stored = make_record(ADA, 1)
    pruned = make_record(ADA, 2)
    loser = apply(START, stored, pruned, Seal())
    winner = apply(START, *(make_record(BO, seq) for seq in range(1, 4)), Seal())
    records = loser.with_manifest(winner.manifest, lambda delta_hash: delta_hash == stored.body.delta_hash)
    assert list(records.tail) == [stored.id]


def test_update_follows_those_that_its_author_had_merged() -> None:
    signer = apply(START, make_record(CY, 1, clock=1), make_record(CY, 2, clock=2), Seal())
    first = make_record(ADA, clock=signer.next_clock)
    second = make_record(BO, clock=apply(signer, first).next_clock)
    assert list(apply(signer, second, first, Seal()).manifest.history)[2:] == [first, second]


def test_false_clock_has_no_effect_once_it_is_sealed() -> None:
    records = apply(START, make_record(ADA, clock=MAX_COUNTER))
    assert (records.next_clock, apply(records, Seal()).next_clock) == (MAX_COUNTER, 2)


def test_records_show_who_is_a_member() -> None:
    guests = make_aggregate(FOUNDER, [CY])
    records = apply(START, make_record(ADA), make_record(BO), guests, BanKey(BO))
    assert [key for key in (FOUNDER, ADA, BO, CY, LAB) if records.is_member(key)] == [FOUNDER, ADA]
    assert records.counts == {ADA: 1, BO: 1, CY: 1}


def test_sealed_delta_does_not_count_again_in_any_order_of_arrival() -> None:
    first = make_record(ADA)
    repeat = make_record(ADA, 2, delta_hash=first.body.delta_hash)
    sealed = apply(START, first, Seal())
    early = START.insert([repeat, first])
    assert early.num_visible == 2
    assert early.with_manifest(sealed.manifest) == sealed.insert([repeat]) == sealed
