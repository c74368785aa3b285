"""All nodes agree on a run's budget and on how much of it is spent, in whichever order they receive decisions."""

from __future__ import annotations

from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from spikemesh.errors import ModerationError
from spikemesh.run.admin.outcome import compare
from spikemesh.swarm.crdt import Decision, DecisionBody, Manifest, RecordSet, Settings, Steering, tallies
from spikemesh.swarm.crdt.moderation import BanKey, Retract, Rollback, Steer, decide
from spikemesh.swarm.crdt.records import FULL_SHARE
from spikemesh.ui.cli.render.moderation import confirm_preview
from testbed.simulator.fixtures import GENESIS, RUN_ID, make_entry
from tests.swarm.crdt.builders import ADA, BO, CY, FOUNDER, Seal, apply, make_aggregate, make_manifest, make_record
from tests.swarm.crdt.test_aggregates import GUESTS, seal_and_follow

INITIAL = RecordSet.initial(replace(GENESIS, is_public=True, budget_tokens=1000, round_tokens=10), RUN_ID)


@given(st.data(), st.lists(st.integers(1, 999), min_size=1, max_size=8, unique=True))
def test_rival_budgets_resolve_identically_and_a_later_decision_beats_them_all(
    data: st.DataObject, budgets: list[int]
) -> None:
    """Each decision is signed on a machine that knows only some of the earlier ones."""
    decisions: list[Decision] = []
    for num_tokens in budgets:
        known = [decision for decision in decisions if data.draw(st.booleans())]
        draft = decide(INITIAL.with_decisions(known), Steer(Settings(budget_tokens=num_tokens)))
        assert draft.records.budget_tokens == num_tokens
        decisions.append(draft.decision)

    ours = INITIAL.with_decisions(decisions)
    theirs = INITIAL
    for decision in data.draw(st.permutations(decisions * 2)):
        theirs = theirs.with_decisions([decision])
    assert ours.budget_tokens == theirs.budget_tokens in budgets
    assert decide(ours, Steer(Settings(budget_tokens=5000))).records.budget_tokens == 5000


def test_run_without_a_budget_cannot_get_one() -> None:
    """Its updates may claim any number of tokens, so one of them could end it."""
    records = RecordSet.initial(GENESIS, RUN_ID)
    with pytest.raises(ModerationError):
        decide(records, Steer(Settings(budget_tokens=1)))
    signed_anyway = Decision.draft(
        DecisionBody(
            run_id=RUN_ID,
            seq=1,
            num_updates=0,
            steering=Steering(1, Settings(budget_tokens=1, learning_rate=0.01, dataset=b"list")),
        )
    )
    assert records.with_decisions([signed_anyway]).budget_tokens is None


KEYS = st.sampled_from([ADA, BO, *GUESTS[:6]])


def take_random_step(data: st.DataObject, records: RecordSet, seq: int) -> RecordSet:
    """Add an aggregate and a member's update, and then maybe seal, ban, remove updates or change a share."""
    rollback_id = records.manifest.body.rollback_id
    keys = data.draw(st.sets(KEYS, min_size=2))
    entries = [make_entry(key, seq, num_tokens=seq, num_excess_tokens=seq // 3) for key in keys]
    aggregate = make_aggregate(FOUNDER, entries, seq, rollback_id=rollback_id)
    records = apply(records, aggregate, make_record(ADA, seq, rollback_id=rollback_id))

    key = data.draw(KEYS)
    target = data.draw(st.sampled_from([record.id for record in records.iter_visible()]))
    ban = BanKey(key, retract=key in records.roster.banned)
    step = data.draw(st.sampled_from([ban, ban, Seal(), Seal(), Retract((target,)), Rollback(target)]))
    records = apply(records, step)
    if not isinstance(step, Seal):
        return records
    history = records.manifest.history
    share = data.draw(st.sampled_from([0, FULL_SHARE // 2, FULL_SHARE]))
    body = records.manifest.body.with_shares({history.find_id(target)[0]: share})
    return RecordSet(records.roster, make_manifest(body, history))


@pytest.mark.long
@given(st.data(), st.sampled_from([4, 100]))
def test_ban_returns_each_token_once_on_every_node(data: st.DataObject, max_tallies: int) -> None:
    """One node follows each manifest, one misses some, and one is new. They drop the tallies of different guests."""
    records = INITIAL
    followed = INITIAL.manifest
    lagging = INITIAL.manifest
    with mock.patch.object(tallies, "MAX_GUEST_TALLIES", max_tallies):
        for seq in range(1, 9):
            records = take_random_step(data, records, seq)
            expected = 0
            for record in records.iter_visible():
                body = record.body
                entries = body.aggregate or [make_entry(body.signer, num_tokens=body.num_tokens)]
                if record.share:
                    expected += sum(
                        each.num_counted_tokens for each in entries if each.key not in records.roster.banned
                    )

            followed = records.manifest.with_tallies_from(followed)
            caught_up = records.manifest.with_tallies_from(lagging)
            for manifest in (followed, caught_up, records.manifest):
                assert RecordSet(records.roster, manifest, records.tail).num_tokens == expected
            if seq % 3 == 0:
                lagging = caught_up


def test_history_is_read_only_once_for_a_banned_guest_without_a_tally(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tallies, "MAX_GUEST_TALLIES", 4)
    records = apply(INITIAL, make_aggregate(FOUNDER, [*GUESTS[:9], CY]), Seal(), BanKey(CY))
    assert CY not in records.manifest.tallies.guests and records.num_tokens == 9
    records = seal_and_follow(apply(records, make_aggregate(FOUNDER, [BO, CY], 2)))
    monkeypatch.delattr(Manifest, "iter_entries")
    assert records.num_tokens == 10


@pytest.mark.parametrize("is_sealed", [False, True])
def test_tokens_beyond_the_limit_earn_credit_but_neither_spend_nor_return_budget(is_sealed: bool) -> None:
    entries = [make_entry(BO, num_tokens=10), make_entry(CY, num_tokens=900, num_excess_tokens=860)]
    records = apply(INITIAL, make_aggregate(FOUNDER, entries), *[Seal()] * is_sealed)
    assert (records.num_tokens, records.count_credit(CY).num_tokens) == (50, 900)
    assert apply(records, BanKey(CY)).num_tokens == 10


def test_preview_of_a_ban_says_that_the_run_resumes(capsys: pytest.CaptureFixture[str]) -> None:
    records = apply(INITIAL, make_aggregate(FOUNDER, [make_entry(BO, num_tokens=400), make_entry(CY, num_tokens=600)]))
    confirm_preview(compare(records, decide(records, BanKey(CY)).records), yes=True)
    output = capsys.readouterr().out
    assert "returns 600 tokens" in output and "(40 %). Running workers train the rest" in output
    assert compare(records, decide(records, BanKey(CY, retract=True)).records).num_returned_tokens == 0
