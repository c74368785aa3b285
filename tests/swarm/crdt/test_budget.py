"""All nodes agree on a run's budget, whatever the order in which they receive rival decisions."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from spikemesh.errors import ModerationError
from spikemesh.swarm.crdt import Decision, DecisionBody, RecordSet
from spikemesh.swarm.crdt.moderation import SetBudget, decide
from spikemesh.swarm.crdt.roster import Budget
from tests.support.sim.fixtures import GENESIS, RUN_ID

INITIAL = RecordSet.initial(replace(GENESIS, budget_tokens=1000, round_tokens=10), RUN_ID)


@given(st.data(), st.lists(st.integers(1, 999), min_size=1, max_size=8, unique=True))
def test_rival_budgets_resolve_identically_and_a_later_decision_beats_them_all(
    data: st.DataObject, budgets: list[int]
) -> None:
    """Each decision is signed on a machine that knows only some of the earlier ones."""
    decisions: list[Decision] = []
    for num_tokens in budgets:
        known = [decision for decision in decisions if data.draw(st.booleans())]
        draft = decide(INITIAL.with_decisions(known), SetBudget(num_tokens))
        assert draft.records.budget_tokens == num_tokens
        decisions.append(draft.decision)

    ours = INITIAL.with_decisions(decisions)
    theirs = INITIAL
    for decision in data.draw(st.permutations(decisions * 2)):
        theirs = theirs.with_decisions([decision])
    assert ours.budget_tokens == theirs.budget_tokens in budgets
    assert decide(ours, SetBudget(5000)).records.budget_tokens == 5000


def test_run_without_a_budget_cannot_get_one() -> None:
    """Its updates may claim any number of tokens, so one of them could end it."""
    records = RecordSet.initial(GENESIS, RUN_ID)
    with pytest.raises(ModerationError):
        decide(records, SetBudget(1))
    signed_anyway = Decision.draft(DecisionBody(run_id=RUN_ID, seq=1, num_updates=0, budget=Budget(1, 1)))
    assert records.with_decisions([signed_anyway]).budget_tokens is None
