"""A pure simulation of the membership rules, without disks, signatures or a network.

    node.py         a node that follows the production rules, with one integer as its accumulator
    oracle.py       the intended rules, written a second time without any code of `crdt`
    world.py        nodes, admins and attackers, and everything that they can do
    invariants.py   the invariants of docs/design/membership.md, checked after each change of a node
    histories.py    draws a random history of events
    mutations.py    ways to break one production rule on purpose

`count_violations` runs all of it for a benchmark.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from tests.swarm.crdt.model.histories import run_history
from tests.swarm.crdt.model.invariants import Violation
from tests.swarm.crdt.model.mutations import MUTATIONS

NUM_HISTORIES = 1000


class Counts(NamedTuple):
    """The result of `count_violations`.

    Attributes:
        violations: The first violation in each history that fails under the production rules.
        faults: How often each kind of fault has occurred in the other histories.
        mutations: The first violation under each broken rule, or None if no history has noticed the change.
    """

    violations: list[str]
    faults: Counter[str]
    mutations: dict[str, str | None]


def find_violation(mutation: str, num_histories: int = NUM_HISTORIES) -> str | None:
    """Break the rule with this name in `MUTATIONS`, and describe the first history that fails."""
    with MUTATIONS[mutation]:
        for seed in range(num_histories):
            try:
                run_history(seed)
            except Violation as violation:
                return f"history {seed}: {violation}"
    return None


def count_violations(num_histories: int = NUM_HISTORIES) -> Counts:
    """Run the histories under the production rules, and then with each rule broken in turn."""
    violations = []
    faults = Counter[str]()
    for seed in range(num_histories):
        try:
            faults += run_history(seed)
        except Violation as violation:
            violations.append(f"history {seed}: {violation}")
    mutations = {name: find_violation(name, num_histories) for name in MUTATIONS}
    return Counts(violations, faults, mutations)
