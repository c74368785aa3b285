"""Check that each race with a decision is reported until the admin has acted, and that nothing else is."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from spikemesh.errors import ModerationError
from spikemesh.run.monitor.statistics import UnmetDecision
from spikemesh.run.monitor.unmet_decisions import find_unmet_decisions
from spikemesh.swarm.crdt import RecordSet
from spikemesh.swarm.crdt.moderation import Action, AddSealer, BanInvite, BanKey, RemoveSealer, Retract, Rollback
from tests.swarm.crdt.builders import ADA, BO, CY, FOUNDER, START, Seal, Step, apply, make_record, merge

WORKER = b"worker".ljust(32)
UPDATES = [make_record(WORKER, seq) for seq in (5, 6, 7)]
RUN = apply(START, AddSealer(ADA), AddSealer(BO), AddSealer(CY), *UPDATES[:2], Seal(), UPDATES[2])
"""A run with four sealers. Two updates are sealed, and one is in the tail."""


def make_rival_removals() -> tuple[RecordSet, RecordSet]:
    """Return a reset that removes Ada, and a higher one that does not, on which Ada has sealed."""
    removal = apply(RUN, RemoveSealer(ADA))
    rival = apply(RUN, RemoveSealer(BO), RemoveSealer(CY), make_record(ADA), Seal(ADA))
    return removal, rival


def test_reset_is_pending_until_a_manifest_on_it_arrives() -> None:
    admin = apply(RUN, Rollback(UPDATES[1].id))
    waiting = RUN.with_decisions(admin.roster.signed)
    assert list(find_unmet_decisions(waiting)) == [UnmetDecision(finding="reset_pending", kind="rollback")]
    assert not list(find_unmet_decisions(merge(waiting, admin)))


@pytest.mark.parametrize(
    ("action", "kind"), [(Retract((UPDATES[1].id,)), "retraction"), (Rollback(UPDATES[1].id), "rollback")]
)
def test_lost_removal_is_reported_until_it_is_repeated(action: Action, kind: str) -> None:
    records = merge(apply(RUN, action), apply(RUN, RemoveSealer(ADA)))
    assert list(find_unmet_decisions(records)) == [
        UnmetDecision(finding="removal_lost", kind=kind, update=UPDATES[1].id.hex())
    ]
    assert not list(find_unmet_decisions(apply(records, action)))


def test_lost_removal_of_a_sealer_is_reported_until_it_is_repeated() -> None:
    removal, rival = make_rival_removals()
    records = merge(removal, apply(rival, make_record(BO), Seal(FOUNDER)))
    assert list(find_unmet_decisions(records)) == [UnmetDecision(finding="sealer_not_removed", key=ADA.hex())]
    assert not list(find_unmet_decisions(apply(records, RemoveSealer(ADA))))


def test_sealer_that_was_banned_from_old_state_is_reported_until_it_is_removed() -> None:
    records = merge(RUN, apply(START, BanKey(ADA)))
    assert list(find_unmet_decisions(records)) == [UnmetDecision(finding="sealer_not_removed", key=ADA.hex())]
    assert not list(find_unmet_decisions(apply(records, RemoveSealer(ADA))))


def test_node_that_gives_up_a_void_manifest_for_a_lower_reset_reports_that() -> None:
    """This is the one case in which a node goes back to a lower reset."""
    removal, rival = make_rival_removals()
    records = merge(rival, removal)
    assert records.manifest is removal.manifest
    assert list(find_unmet_decisions(records)) == [UnmetDecision(finding="reset_pending", kind="retraction")]


@pytest.mark.parametrize("ban", [BanKey(WORKER), BanInvite("default")])
@pytest.mark.parametrize("seq", [8, 1], ids=["true sequence number", "false sequence number"])
def test_update_sealed_after_a_ban_is_reported_until_it_is_retracted(ban: Action, seq: int) -> None:
    late = make_record(WORKER, seq)
    records = merge(apply(RUN, ban), apply(RUN, late, Seal(ADA)))
    assert list(find_unmet_decisions(records)) == [
        UnmetDecision(finding="sealed_after_ban", key=WORKER.hex(), update=late.id.hex())
    ]
    assert not list(find_unmet_decisions(apply(records, Retract((late.id,)))))


STEPS = [
    Seal(),
    RemoveSealer(ADA),
    BanKey(BO),
    BanKey(WORKER),
    BanInvite("default"),
    Retract((UPDATES[0].id,)),
    Rollback(UPDATES[1].id),
    make_record(WORKER, 8),
    make_record(CY),
]


@settings(max_examples=300)
@given(st.permutations(STEPS))
def test_nothing_is_reported_without_a_race(steps: list[Step]) -> None:
    records = RUN
    for step in steps:
        try:
            records = apply(records, step)
        except ModerationError:
            continue
        assert not list(find_unmet_decisions(records))
