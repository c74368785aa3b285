"""Check the membership rules on random histories of the pure simulation in `model/`, and check that simulation."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.swarm.crdt.model.histories import run_history
from tests.swarm.crdt.model.invariants import Violation
from tests.swarm.crdt.model.mutations import MUTATIONS
from tests.thorough import IS_THOROUGH

pytestmark = pytest.mark.long

NUM_HISTORIES = 1000
SEEDS = range(NUM_HISTORIES if IS_THOROUGH else 250)

FAULTS = {
    "backup restored",
    "reset lost",
    "full disk",
    "manifest found void",
    "no sealer left",
    "padded history adopted",
    "partition",
    "aggregate with a banned guest",
    "race lost",
    "seal by a removed sealer",
    "stale decision",
    "wrong sum reported",
}

LATE_SEEDS = {
    "a lost retraction is not reported": 29,
    "a reset may build on a wrong sum": 35,
    "no manifest is void": 36,
    "an update that is listed twice counts twice": 45,
    "the reset's removals are not checked": 49,
    "the reset's history is not checked": 63,
    "a void manifest keeps its rank": 71,
    "revocations are united": 113,
    "a retracted delta may be replayed": 121,
    "any restore ends the report of a wrong sum": 135,
    "a part of a round is removed alone": 145,
}
"""The first history that exposes a mutation, if it comes late. Trying it first saves time, and does nothing else."""


def test_random_histories_have_every_fault_and_break_no_invariant() -> None:
    faults = Counter[str]()
    for seed in SEEDS:
        faults += run_history(seed)
    assert faults.keys() == FAULTS


@pytest.mark.parametrize("mutation", MUTATIONS)
def test_breaking_a_rule_makes_some_history_fail(mutation: str) -> None:
    first = LATE_SEEDS.get(mutation, 0)
    with MUTATIONS[mutation], pytest.raises(Violation):
        for seed in (*range(first, NUM_HISTORIES), *range(first)):
            run_history(seed)
