"""Test the manifest that results from each of the admin's decisions, and the report of decisions lost in a fork."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.errors import ModerationError
from spikemesh.swarm.codec import decode_page, sign_manifest
from spikemesh.swarm.crdt import Guest, Invite, Record, RecordSet, Removal
from spikemesh.swarm.crdt.manifest import PAGE_RECORDS, describe_page, pack_records
from spikemesh.swarm.crdt.moderation import (
    AddInvite,
    BanInvite,
    BanKey,
    Decision,
    Retract,
    Rollback,
    Seal,
    TakeOver,
    decide,
    find_lost_decisions,
)
from tests.support.sim.fixtures import ADMIN_KEY, GENESIS
from tests.swarm.crdt.builders import ADA, BO, CY, DEFAULT, FOUNDER, LAB, START, apply, make_record

FRESH = b"fresh".ljust(32)
"""A key that has never published."""

UPDATES = (make_record(FOUNDER), make_record(ADA), make_record(BO), make_record(CY, invite=LAB), make_record(ADA, 2))
IDS = [record.id for record in UPDATES]
NAMES = [record_id.hex()[:10] for record_id in IDS]
RUN = apply(START, AddInvite("lab", LAB), *UPDATES[:3], Seal(), *UPDATES[3:])
"""Three updates are sealed, and two are in the tail. Ada and Bo share the default invite."""

DECISIONS = [
    Seal(),
    TakeOver(FRESH),
    AddInvite("new", FRESH),
    BanKey(ADA, retract=True),
    BanInvite("default", retract=True),
    Retract((IDS[3], IDS[0])),
    Rollback(IDS[1]),
]


def list_visible(records: RecordSet) -> list[int]:
    return [number for number, record_id in enumerate(IDS) if record_id in records.visible]


def can_publish(records: RecordSet, key: bytes, invite: bytes | None = DEFAULT) -> bool:
    return records.accepts(make_record(key, 99, invite, rollback_id=records.manifest.body.rollback_id))


@pytest.mark.parametrize("decision", DECISIONS, ids=lambda decision: type(decision).__name__)
def test_every_decision_seals_the_tail_in_a_valid_newer_manifest(decision: Decision) -> None:
    draft = decide(RUN, decision)
    assert draft.history == UPDATES and draft.body.revision == RUN.manifest.body.revision + 1
    assert sign_manifest(draft.body, GENESIS, ADMIN_KEY.private_key).rank > RUN.manifest.rank
    assert (draft.body.rollback_id != 0) == isinstance(decision, Rollback)


@pytest.mark.parametrize(
    ("old", "new"), [(0, 0), (0, 255), (0, 256), (0, 257), (255, 256), (255, 513), (256, 256), (256, 257), (257, 512)]
)
def test_pages_do_not_depend_on_when_updates_were_sealed(old: int, new: int) -> None:
    updates = [make_record(FOUNDER, seq, None) for seq in range(1, new + 1)]
    manifest = apply(apply(START.insert(updates[:old]), Seal()).insert(updates), Seal()).manifest
    pages = [tuple(updates[start : start + PAGE_RECORDS]) for start in range(0, new, PAGE_RECORDS)]
    assert manifest.body.pages == tuple(map(describe_page, pages))
    assert [decode_page(pack_records(manifest.get_page(n)), manifest.body, n) for n in range(len(pages))] == pages


def test_invite_admits_its_holders() -> None:
    assert not can_publish(START, ADA, LAB) and can_publish(RUN, ADA, LAB)
    assert RUN.manifest.body.invites == (Invite("default", DEFAULT), Invite("lab", LAB))


def test_take_over_admits_the_node_and_moves_the_guests_to_it() -> None:
    records = apply(RUN, BanKey(CY), TakeOver(CY))
    assert can_publish(records, CY, None) and can_publish(records, FOUNDER, None)
    assert [key for key in (FOUNDER, CY) if records.accepts(make_record(key, 9, guest=Guest(FRESH, 0)))] == [CY]


@pytest.mark.parametrize(("retract", "visible"), [(False, [0, 1, 2, 3, 4]), (True, [0, 2, 3])])
def test_ban_closes_the_invite_and_keeps_its_other_users(retract: bool, visible: list[int]) -> None:
    records = apply(RUN, BanKey(ADA, retract))
    assert list_visible(records) == visible
    assert [key for key in (FOUNDER, ADA, BO, FRESH) if can_publish(records, key)] == [FOUNDER, BO]
    assert can_publish(records, FRESH, LAB) and not can_publish(records, ADA, LAB)


def test_ban_closes_every_invite_that_the_key_has_used() -> None:
    records = apply(RUN, make_record(ADA, 3, LAB), BanKey(ADA))
    assert not any(invite.is_open for invite in records.manifest.body.invites)
    assert records.manifest.admitted == {FOUNDER, BO, CY}


def test_ban_does_not_readmit_keys_that_were_removed_before() -> None:
    assert apply(RUN, BanInvite("default"), BanKey(ADA)).manifest.admitted == {FOUNDER}
    assert apply(RUN, make_record(ADA, 3, LAB), BanKey(CY), BanKey(ADA), BanKey(BO)).manifest.admitted == {FOUNDER}


def test_work_of_a_banned_key_can_be_retracted_later() -> None:
    assert list_visible(apply(RUN, BanKey(ADA), BanKey(ADA, retract=True))) == [0, 2, 3]


def test_ban_of_a_guest_spares_the_admins_node_that_signed_for_it() -> None:
    records = apply(RUN, make_record(FOUNDER, guest=Guest(FRESH, 0)), BanKey(FRESH, retract=True))
    assert records.visible == RUN.visible and can_publish(records, BO)


@pytest.mark.parametrize("earlier", [Seal(), BanKey(ADA)], ids=["open", "closed by a ban"])
@pytest.mark.parametrize(("retract", "visible"), [(False, [0, 1, 2, 3, 4]), (True, [0, 3])])
def test_ban_of_an_invite_removes_all_users_but_the_admins_node(
    earlier: Decision, retract: bool, visible: list[int]
) -> None:
    records = apply(RUN, earlier, BanInvite("default", retract))
    assert list_visible(records) == visible
    assert [key for key in (FOUNDER, ADA, BO, FRESH) if can_publish(records, key)] == [FOUNDER]
    assert can_publish(records, BO, LAB)  # The key itself is not banned, so the admin can invite it again.


def test_retracted_update_cannot_be_replayed() -> None:
    assert list_visible(apply(RUN, Retract((IDS[3], IDS[1], IDS[1])), *UPDATES)) == [0, 2, 4]


def test_rollback_removes_later_updates_and_those_still_on_their_way() -> None:
    records = apply(RUN, Rollback(IDS[2]))
    assert list_visible(records) == [0, 1]
    assert not records.accepts(make_record(BO, 2)) and can_publish(records, BO)


def test_different_rollbacks_have_different_epochs() -> None:
    """Two machines with the same updates may order them differently, and then the same command removes other ones."""
    states = [apply(START, *order, Rollback(IDS[1])) for order in (UPDATES[:2], UPDATES[1::-1])]
    states.append(apply(states[0], Rollback(IDS[0])))
    assert len({0, *(records.manifest.body.rollback_id for records in states)}) == 4


@given(st.lists(st.tuples(st.booleans(), st.integers(0, 11)), max_size=8))
def test_removals_are_the_fewest_ranges_that_keep_each_first_reason(steps: list[tuple[bool, int]]) -> None:
    updates = [make_record(ADA, seq) for seq in range(1, 13)]
    records, reasons = apply(START, *updates, Seal()), dict[int, str]()
    for is_rollback, position in steps:
        if position not in reasons:
            target = updates[position].id
            records = apply(records, Rollback(target) if is_rollback else Retract((target,)))
            new = dict.fromkeys(range(position, 12), "rolled back") if is_rollback else {position: "retracted"}
            reasons = new | reasons
    removals = records.manifest.body.removals
    assert [(n, item.reason) for item in removals for n in range(item.start, item.stop)] == sorted(reasons.items())
    assert len(removals) == sum(reasons.get(position - 1) != reason for position, reason in reasons.items())


def test_rollback_over_a_retraction_gives_three_ranges() -> None:
    removals = apply(RUN, Retract((IDS[2],)), Rollback(IDS[1])).manifest.body.removals
    assert removals == (Removal(1, 2, "rolled back"), Removal(2, 3, "retracted"), Removal(3, 5, "rolled back"))


@pytest.mark.parametrize(
    ("decision", "message"),
    [
        (AddInvite("lab", FRESH), "'lab' has been used already"),
        (AddInvite("new", DEFAULT), "has been used already"),
        (BanKey(FOUNDER), "is the admin's node"),
        (BanKey(CY), "is already banned"),
        (BanInvite("new"), "no invite named 'new'"),
        (Retract((IDS[0], FRESH)), "is not in the model"),
        (Retract((IDS[4],)), "has already been rolled back"),
        (Rollback(FRESH), "is not in the model"),
        (Rollback(IDS[1]), "has already been retracted"),
    ],
)
def test_invalid_decision_is_refused(decision: Decision, message: str) -> None:
    with pytest.raises(ModerationError, match=message):
        decide(apply(RUN, BanKey(CY), Retract((IDS[1],)), Rollback(IDS[4])), decision)


@pytest.mark.parametrize(
    ("shared", "lost", "expected"),
    [
        ([], [Seal()], []),
        ([], [AddInvite("new", FRESH)], ["the creation of invite new"]),
        ([], [AddInvite("new", FRESH), BanInvite("new")], []),
        ([], [BanInvite("lab")], ["the ban of invite lab"]),
        ([BanKey(ADA)], [BanInvite("default")], ["the ban of invite default"]),
        ([], [BanKey(CY)], ["the ban of invite lab", f"the ban of key {CY.hex()[:10]}"]),
        ([], [Retract((IDS[3], IDS[4]))], [f"the retraction of update {NAMES[3]}, {NAMES[4]}"]),
        ([Retract((IDS[1],))], [Retract((IDS[2],))], [f"the retraction of update {NAMES[2]}"]),
        ([], [Rollback(IDS[2])], [f"the rollback to before update {NAMES[2]}"]),
    ],
)
def test_lost_decisions_are_reported(shared: list[Decision], lost: list[Decision], expected: list[str]) -> None:
    base = apply(RUN, *shared)
    winner = apply(base, make_record(FOUNDER, 2), Seal())
    assert [*find_lost_decisions(apply(base, *lost).manifest, winner.manifest)] == expected


def test_lost_retraction_is_reported_before_the_winner_has_the_updates() -> None:
    updates = [make_record(ADA, seq) for seq in range(1, 11)]
    own = apply(START, *updates, Retract(tuple(record.id for record in updates)))
    (description,) = find_lost_decisions(own.manifest, START.manifest)
    assert updates[7].id.hex()[:10] in description and description.endswith(" and 2 more")


@given(st.permutations([*DECISIONS, BanKey(BO), BanKey(CY), make_record(BO, 2, LAB), make_record(ADA, 3, FRESH)]))
def test_nothing_is_reported_without_a_fork(steps: list[Decision | Record]) -> None:
    """A node that was offline skips manifests, so each one is compared with all later ones."""
    states = [RUN]
    for step in steps:
        try:
            states.append(apply(states[-1], step))
        except ModerationError:
            continue
        assert not any([*find_lost_decisions(old.manifest, states[-1].manifest)] for old in states)
