"""Every simulator scenario passes its own checks."""

from __future__ import annotations

import pytest

from testbed.simulator import SCENARIOS, simulate
from tests.thorough import IS_THOROUGH

SINGLE_FAULT_SCENARIOS = [name for name in SCENARIOS if name != "chaos"]
SHORT_SCENARIOS = [name for name in SINGLE_FAULT_SCENARIOS if name != "week-offline"]
WEEK_S = 7 * 24 * 3600
MANY_NODES = 60 if IS_THOROUGH else 32
CHAOS_NODES = 1000 if IS_THOROUGH else 200


def mark_if_slow(name: str) -> object:
    is_slow = name in ("week-offline", "split-brain", "all-peers-leave-during-join", "flapping-peer")
    return pytest.param(name, marks=[pytest.mark.long] if is_slow else [])


@pytest.mark.parametrize(("seed", "max_nodes"), [(1, 16), pytest.param(2, MANY_NODES, marks=pytest.mark.long)])
@pytest.mark.parametrize("name", [mark_if_slow(name) for name in (*SHORT_SCENARIOS, "week-offline")])
def test_scenario_passes(name: str, seed: int, max_nodes: int) -> None:
    """The scenario itself checks that all nodes converge and that no acknowledged record is lost."""
    outcome = simulate(name, num_nodes=min(max_nodes, SCENARIOS[name].num_nodes), seed=seed)
    assert outcome.num_acknowledged > 0
    assert outcome.virtual_s > (WEEK_S if name == "week-offline" else 0)


@pytest.mark.long
def test_a_large_swarm_converges_under_chaos() -> None:
    """The faults are 30% loss, 30% duplication, reordering, two partitions and 10% churn."""
    outcome = simulate("chaos", num_nodes=CHAOS_NODES, seed=1)
    assert outcome.num_nodes == CHAOS_NODES
    assert outcome.num_crashes == CHAOS_NODES // 10
    assert outcome.num_lost_messages > 0.3 * outcome.num_requests
    assert outcome.num_acknowledged == 2 * max(3, CHAOS_NODES // 200)
