"""Test the decision and the manifest that result from each of the admin's actions."""

from __future__ import annotations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from spikemesh.errors import ModerationError
from spikemesh.swarm.codec import sign_decision, sign_manifest
from spikemesh.swarm.crdt import Invite, RecordSet
from spikemesh.swarm.crdt.moderation import (
    MAX_EXEMPT,
    Action,
    AddInvite,
    AddSealer,
    BanInvite,
    BanKey,
    RemoveSealer,
    Retract,
    Rollback,
    decide,
    decide_restore,
)
from testbed.sealing import get_removed, get_visible
from testbed.simulator.fixtures import ADMIN_KEY, GENESIS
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
    apply_draft,
    make_aggregate,
    make_record,
    merge,
)

FRESH = b"fresh".ljust(32)
"""A key that has never published."""

UPDATES = (make_record(FOUNDER), make_record(ADA), make_record(BO), make_record(CY, invite=LAB), make_record(ADA, 2))
IDS = [record.id for record in UPDATES]
RUN = apply(START, AddInvite("lab", LAB), *UPDATES[:3], Seal(), *UPDATES[3:])
"""Three updates are sealed, and two are in the tail. Ada and Bo share the default invite."""


def list_visible(records: RecordSet) -> list[int]:
    return [number for number, record_id in enumerate(IDS) if records.is_visible(record_id)]


def can_publish(records: RecordSet, key: bytes, invite: bytes | None = DEFAULT) -> bool:
    return records.accepts(make_record(key, 99, invite, rollback_id=records.manifest.body.rollback_id))


@pytest.mark.parametrize("action", [AddInvite("new", FRESH), AddSealer(FRESH), BanKey(ADA), BanInvite("default")])
def test_action_that_removes_nothing_signs_no_manifest(action: Action) -> None:
    draft = decide(RUN, action)
    assert sign_decision(draft.decision.body, GENESIS, ADMIN_KEY.private_key).id == draft.decision.id
    assert draft.decision.body.reset is None
    assert draft.records.manifest is RUN.manifest


@pytest.mark.parametrize(
    "action",
    [
        RemoveSealer(CY),
        BanKey(CY),
        BanInvite("lab"),
        BanKey(ADA, retract=True),
        BanInvite("default", retract=True),
        Retract((IDS[3], IDS[0])),
        Rollback(IDS[1]),
    ],
)
def test_removal_seals_the_tail_in_a_valid_manifest_on_a_new_reset(action: Action) -> None:
    draft = decide(apply(RUN, AddSealer(CY)), action)
    decision = sign_decision(draft.decision.body, GENESIS, ADMIN_KEY.private_key)
    roster = RUN.roster.insert([decision])
    manifest = draft.records.manifest
    assert tuple(manifest.history) == UPDATES
    assert roster.find_flaw(manifest.body) is None
    assert roster.starts_with_reset(manifest)
    assert sign_manifest(manifest.body, GENESIS, ADMIN_KEY.private_key).rank > RUN.manifest.rank
    assert (manifest.body.rollback_id != 0) == isinstance(action, Rollback)


def test_invite_admits_its_holders() -> None:
    assert not can_publish(START, ADA, LAB) and can_publish(RUN, ADA, LAB)
    assert list(RUN.roster.invites.values()) == [Invite("default", DEFAULT), Invite("lab", LAB)]


def test_sealer_needs_no_invite_and_signs_aggregates_until_it_is_removed() -> None:
    named = apply(RUN, AddSealer(CY))
    assert can_publish(named, CY, None)
    assert named.accepts(make_aggregate(CY, [FRESH]))
    removed = apply(named, RemoveSealer(CY))
    assert not can_publish(removed, CY, None)
    assert not removed.accepts(make_aggregate(CY, [FRESH]))
    assert can_publish(removed, CY, LAB)


@pytest.mark.parametrize(("retract", "visible"), [(False, [0, 1, 2, 3, 4]), (True, [0, 2, 3])])
def test_ban_revokes_the_invite_and_keeps_its_other_users(retract: bool, visible: list[int]) -> None:
    records = apply(RUN, BanKey(ADA, retract))
    assert list_visible(records) == visible
    assert [key for key in (FOUNDER, ADA, BO, FRESH) if can_publish(records, key)] == [FOUNDER, BO]
    assert can_publish(records, FRESH, LAB) and not can_publish(records, ADA, LAB)


def test_ban_revokes_every_invite_that_the_key_has_used() -> None:
    records = apply(RUN, make_record(ADA, 3, LAB), BanKey(ADA))
    assert not any(map(records.roster.is_invite_active, records.roster.invites))
    assert records.roster.admitted == {FOUNDER, BO, CY}


def test_ban_does_not_readmit_keys_that_were_removed_before() -> None:
    assert apply(RUN, BanInvite("default"), BanKey(ADA)).roster.admitted == {FOUNDER}
    assert apply(RUN, make_record(ADA, 3, LAB), BanKey(CY), BanKey(ADA), BanKey(BO)).roster.admitted == {FOUNDER}


def test_work_of_a_banned_key_can_be_retracted_later() -> None:
    assert list_visible(apply(RUN, BanKey(ADA), BanKey(ADA, retract=True))) == [0, 2, 3]


def test_ban_of_a_guest_does_not_affect_the_sealer_that_signed_for_it() -> None:
    records = apply(RUN, make_aggregate(FOUNDER, [FRESH]), BanKey(FRESH, retract=True))
    assert get_visible(records) == get_visible(RUN)
    assert records.roster.sealers == {FOUNDER}
    assert records.roster.is_invite_active(DEFAULT)


def test_ban_exempts_only_the_oldest_updates_that_the_admin_has_seen() -> None:
    flood = [make_record(ADA, seq, clock=seq) for seq in range(1, MAX_EXEMPT + 2)]
    records = apply(START.insert(flood), BanKey(ADA), *flood)
    assert list(records.unsealed.values()) == flood[:MAX_EXEMPT]
    assert apply(records, Rollback(flood[1].id)).num_visible == 1


def test_ban_from_old_state_neither_exempts_nor_keeps_what_an_earlier_ban_has_excluded() -> None:
    late = make_record(ADA, 3)
    records = apply(RUN, BanInvite("default"))
    stale = apply(RUN, late, BanKey(ADA))
    assert stale.is_visible(late.id) and can_publish(stale, BO)
    for merged in (merge(records, stale), merge(stale, records)):
        assert not merged.is_visible(late.id)
        assert not can_publish(merged, BO)


@pytest.mark.parametrize("earlier", [Seal(), BanKey(ADA)], ids=["open", "closed by a ban"])
@pytest.mark.parametrize(("retract", "visible"), [(False, [0, 1, 2, 3, 4]), (True, [0, 3])])
def test_ban_of_an_invite_removes_all_users_but_the_founder(earlier: Step, retract: bool, visible: list[int]) -> None:
    records = apply(RUN, earlier, BanInvite("default", retract))
    assert list_visible(records) == visible
    assert [key for key in (FOUNDER, ADA, BO, FRESH) if can_publish(records, key)] == [FOUNDER]
    assert can_publish(records, BO, LAB)  # The key itself is not banned, so the admin can invite it again.


def test_retracted_update_cannot_be_replayed() -> None:
    assert list_visible(apply(RUN, Retract((IDS[3], IDS[1], IDS[1])), *UPDATES)) == [0, 2, 4]


@pytest.mark.parametrize("arrival", range(4))
def test_copy_of_a_delta_never_keeps_the_original_out(arrival: int) -> None:
    original = make_record(BO, weight=4096)
    copy = make_record(ADA, delta_hash=original.body.delta_hash)
    steps = [copy, Seal(), Retract((copy.id,))]
    records = apply(START, *steps[:arrival], original, *steps[arrival:], Seal())
    assert list(records.iter_visible()) == [original]
    for signer in (ADA, BO):
        assert not records.accepts(make_record(signer, 2, delta_hash=original.body.delta_hash))


def test_rollback_removes_later_updates_and_those_still_on_their_way() -> None:
    records = apply(RUN, Rollback(IDS[2]))
    assert list_visible(records) == [0, 1]
    assert not records.accepts(make_record(BO, 2)) and can_publish(records, BO)


def test_different_rollbacks_have_different_ids() -> None:
    """Two machines with the same updates may order them differently, and then the same command removes other ones."""
    states = [apply(START, *order, Rollback(IDS[1])) for order in (UPDATES[:2], UPDATES[1::-1])]
    states.append(apply(states[0], Rollback(IDS[0])))
    assert len({0, *(records.manifest.body.rollback_id for records in states)}) == 4


@given(st.lists(st.tuples(st.booleans(), st.integers(0, 11)), max_size=8))
@example([(False, 2), (True, 1)])
def test_removals_are_the_fewest_ranges_that_keep_each_first_reason(steps: list[tuple[bool, int]]) -> None:
    updates = [make_record(ADA, seq) for seq in range(1, 13)]
    records = apply(START, *updates, Seal())
    reasons = dict[int, str]()
    for is_rollback, position in steps:
        if position not in reasons:
            target = updates[position].id
            records = apply(records, Rollback(target) if is_rollback else Retract((target,)))
            new = dict.fromkeys(range(position, 12), "rolled back") if is_rollback else {position: "retracted"}
            reasons = new | reasons
    removals = records.manifest.body.removals
    assert [(n, item.reason) for item in removals for n in range(item.start, item.stop)] == sorted(reasons.items())
    assert len(removals) == sum(reasons.get(position - 1) != reason for position, reason in reasons.items())


@pytest.mark.parametrize(
    ("action", "message"),
    [
        (AddInvite("lab", FRESH), "'lab' has been used already"),
        (AddInvite("new", DEFAULT), "has been used already"),
        (AddSealer(FOUNDER), "is already an aggregator"),
        (AddSealer(CY), "which is permanent"),
        (AddSealer(BO), "which is permanent"),
        (RemoveSealer(BO), "is not an aggregator"),
        (RemoveSealer(FOUNDER), "without an aggregator"),
        (BanKey(FOUNDER), "without an aggregator"),
        (BanKey(CY), "is already banned"),
        (BanInvite("new"), "no invite named 'new'"),
        (Retract((IDS[0], FRESH)), "is not in the model"),
        (Retract((IDS[4],)), "has already been rolled back"),
        (Rollback(FRESH), "is not in the model"),
        (Rollback(IDS[1]), "has already been retracted"),
    ],
)
def test_invalid_action_is_refused(action: Action, message: str) -> None:
    records = apply(RUN, AddSealer(BO), RemoveSealer(BO), BanKey(CY), Retract((IDS[1],)), Rollback(IDS[4]))
    with pytest.raises(ModerationError, match=message):
        decide(records, action)


@st.composite
def continuations(draw: st.DrawFn, start: RecordSet) -> RecordSet:
    """Generate a later state. Two of them may have some of the same updates, in another order."""
    records = start
    for number in draw(st.lists(st.integers(0, 5), max_size=8)):
        rollback_id = records.manifest.body.rollback_id
        steps: list[Step] = [make_record(BO, 10 + number, rollback_id=rollback_id), Seal()]
        for target in list(get_visible(records))[::-1][number : number + 1]:
            steps += [Retract((target,)), Rollback(target)]
        records = apply(records, draw(st.sampled_from(steps)))
    return records


@given(st.data(), st.sampled_from([None, BanKey(BO), RemoveSealer(CY)]))
def test_restore_makes_exactly_the_updates_of_the_point_count(data: st.DataObject, action: Action | None) -> None:
    """The point may be on the admin's own branch, or on one that has lost."""
    shared = data.draw(continuations(apply(RUN, AddSealer(CY))))
    point = data.draw(st.just(shared) | continuations(shared))
    current = data.draw(continuations(shared))
    restored = apply_draft(current, decide_restore(current, point, action))
    manifest = restored.manifest

    assert get_visible(restored) == get_visible(point)
    assert restored.roster.find_flaw(manifest.body) is None
    assert restored.roster.starts_with_reset(manifest)
    assert manifest.body.rollback_id not in (point.manifest.body.rollback_id, current.manifest.body.rollback_id)
    assert (BO in restored.roster.banned) == isinstance(action, BanKey)
    if isinstance(action, RemoveSealer):  # The sealer may have padded the history.
        assert list(restored) == list(point)
        assert restored.roster.sealers == {FOUNDER}
    else:
        assert list(restored)[: len(current)] == list(current)


def test_restore_keeps_later_retractions_of_later_updates() -> None:
    later = [make_record(BO, 2), make_record(BO, 3)]
    current = apply(RUN, *later, Retract((IDS[0], later[0].id)))
    restored = apply_draft(current, decide_restore(current, RUN))
    assert get_removed(restored.manifest) == {later[0].id: "retracted", later[1].id: "rolled back"}
