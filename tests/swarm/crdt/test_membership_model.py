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


def test_random_histories_have_every_fault_and_break_no_invariant() -> None:
    faults = Counter[str]()
    for seed in SEEDS:
        faults += run_history(seed)
    assert faults.keys() == FAULTS


@pytest.mark.parametrize("mutation", MUTATIONS)
def test_breaking_a_rule_makes_some_history_fail(mutation: str) -> None:
    with MUTATIONS[mutation], pytest.raises(Violation):
        for seed in range(NUM_HISTORIES):
            run_history(seed)
