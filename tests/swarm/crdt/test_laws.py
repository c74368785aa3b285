"""Check the laws that make replicas converge, and the rules for which updates count."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.errors import ModerationError
from spikemesh.swarm.crdt import Accumulator, Guest, Manifest, Record, RecordSet, Replica, Update, find_terms
from spikemesh.swarm.crdt.moderation import AddInvite, BanInvite, BanKey, Decision, Retract, Rollback, Seal, TakeOver
from spikemesh.swarm.crdt.records import MAX_COUNTER
from tests.support.deltas import Delta
from tests.swarm.crdt.builders import ADA, BO, CY, DEFAULT, FOUNDER, LAB, START, apply, make_delta, make_record

KEYS = st.sampled_from([FOUNDER, ADA, BO])
ZERO = Accumulator.zero(4)

Item = Record | Manifest


@st.composite
def runs(draw: st.DrawFn) -> list[Item]:
    """Generate all updates and manifests of a run, in which the admin key sometimes signs on an outdated copy."""
    states, items = [START], list[Item]()
    for _ in range(draw(st.integers(4, 14))):
        records = draw(st.just(states[-1]) | st.sampled_from(states))
        if draw(st.booleans()):
            invite, rollback_id = draw(st.sampled_from([DEFAULT, LAB, None])), records.manifest.body.rollback_id
            record = make_record(
                draw(KEYS), draw(st.integers(1, 2)), invite, rollback_id=rollback_id, weight=len(items) + 1
            )
            items.append(record)
            states.append(apply(records, record))
            continue
        target, key = draw(st.sampled_from([*records.visible] or [b""])), draw(KEYS)
        decisions: list[Decision] = [Seal(), Retract((target,)), Rollback(target), BanKey(key), TakeOver(key)]
        with contextlib.suppress(ModerationError):
            states.append(apply(records, draw(st.sampled_from([*decisions, AddInvite("lab", LAB), BanInvite("lab")]))))
            items.append(states[-1].manifest)
    return items


def load_delta(body: Update) -> Delta:
    return make_delta(4, {body.delta_hash[0] % 4: body.delta_hash[1] + 1})


def add_terms(total: Accumulator, before: RecordSet, after: RecordSet) -> Accumulator:
    return total.accumulate((load_delta(body), weight) for body, weight in find_terms(before.visible, after.visible))


def deliver(replica: Replica, items: Iterable[Item]) -> Replica:
    for item in items:
        if isinstance(item, Record):
            replica = replica.insert([item, item], load_delta)
        else:
            records = replica.records.with_manifest(item)
            replica = Replica(records, add_terms(replica.accumulator, replica.records, records))
    return replica


@given(runs(), st.data())
def test_order_of_arrival_does_not_matter(items: list[Item], data: st.DataObject) -> None:
    """An update may arrive before the manifest that admits it. Peers then offer it again, as the second pass does."""
    in_order = deliver(Replica(START, ZERO), sorted(items, key=lambda item: isinstance(item, Record)))
    shuffled = deliver(Replica(START, ZERO), data.draw(st.permutations(items)) * 2)
    assert shuffled == in_order and shuffled.records.visible == in_order.records.visible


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
        old, before = replica, (dict(replica.records.visible), replica.accumulator.chunks[0].values.tobytes())
        records, accumulator = (replica := deliver(old, [item])).records, replica.accumulator
        assert accumulator == ZERO.accumulate((load_delta(body), body.weight) for body in records.visible.values())
        assert records.counts == Counter(body.signer for body in records.visible.values())
        latest = {
            key: max(body.seq for body in records.visible.values() if body.signer == key) for key in records.counts
        }
        assert {key: body.seq for key, body in records.latest.items()} == latest
        assert records.num_visible == len(records.visible) and records.manifest.rank >= old.records.manifest.rank
        assert (dict(old.records.visible), old.accumulator.chunks[0].values.tobytes()) == before


@pytest.mark.parametrize(
    ("record", "counts"),
    [
        pytest.param(make_record(ADA), True, id="open invite"),
        pytest.param(make_record(FOUNDER, invite=None), True, id="admitted by name"),
        pytest.param(make_record(ADA, invite=None), False, id="no invite"),
        pytest.param(make_record(ADA, invite=b"unknown"), False, id="unknown invite"),
        pytest.param(make_record(ADA, invite=LAB), False, id="closed invite"),
        pytest.param(make_record(BO), False, id="banned key with an open invite"),
        pytest.param(make_record(ADA, rollback_id=1), False, id="another epoch"),
        pytest.param(make_record(FOUNDER, guest=Guest(CY, 0)), True, id="guest of the admin's node"),
        pytest.param(make_record(ADA, guest=Guest(CY, 0)), False, id="guest of a member"),
        pytest.param(make_record(FOUNDER, guest=Guest(BO, 0)), False, id="banned guest"),
    ],
)
def test_which_updates_count(record: Record, counts: bool) -> None:
    records = apply(START, AddInvite("lab", LAB), BanInvite("lab"), BanKey(BO), record)
    assert (record.id in records.visible) == counts


def test_updates_with_the_same_sequence_number_both_count() -> None:
    assert apply(START, make_record(ADA, weight=1), make_record(ADA, weight=2)).counts == {ADA: 2}


def test_longer_history_outranks_any_number_of_revisions() -> None:
    trained, outdated = apply(START, make_record(ADA), Seal()), apply(START, Seal(), Seal(), Seal())
    assert trained.with_manifest(outdated.manifest) is trained
    assert outdated.with_manifest(trained.manifest) == trained


def test_updates_that_a_lost_manifest_sealed_return_to_the_tail() -> None:
    kept, retracted = make_record(ADA, 1), make_record(ADA, 2)
    loser = apply(START, kept, retracted, Retract((retracted.id,)))
    winner = apply(START, *(make_record(BO, seq) for seq in range(1, 4)), Seal())
    assert [*loser.with_manifest(winner.manifest).tail] == [kept.id]


def test_update_follows_those_that_its_author_had_merged() -> None:
    signer = apply(START, make_record(CY, 1, clock=1), make_record(CY, 2, clock=2), Seal())
    first = make_record(ADA, clock=signer.next_clock)
    second = make_record(BO, clock=apply(signer, first).next_clock)
    assert apply(signer, second, first, Seal()).manifest.history[2:] == (first, second)


def test_false_clock_has_no_effect_once_it_is_sealed() -> None:
    records = apply(START, make_record(ADA, clock=MAX_COUNTER))
    assert (records.next_clock, apply(records, Seal()).next_clock) == (MAX_COUNTER, 2)


def test_records_show_who_is_a_member() -> None:
    guests = make_record(FOUNDER, guest=Guest(CY, 0))
    records = apply(START, make_record(ADA), make_record(BO), guests, BanKey(BO))
    assert [key for key in (FOUNDER, ADA, BO, CY, LAB) if records.is_member(key)] == [FOUNDER, ADA]
    assert records.counts == {ADA: 1, BO: 1, CY: 1}


def test_sealed_delta_does_not_count_again_in_any_order_of_arrival() -> None:
    first = make_record(ADA)
    repeat = make_record(BO, delta_hash=first.body.delta_hash)
    sealed = apply(START, first, Seal())
    early = START.insert([repeat, first])
    assert early.num_visible == 2
    assert early.with_manifest(sealed.manifest) == sealed.insert([repeat]) == sealed
