"""Every simulator scenario passes its own checks."""

from __future__ import annotations

import pytest

from tests.support.sim import SCENARIOS, simulate

SINGLE_FAULT_SCENARIOS = [name for name in SCENARIOS if name != "chaos"]
SHORT_SCENARIOS = [name for name in SINGLE_FAULT_SCENARIOS if name != "week-offline"]
WEEK_S = 7 * 24 * 3600


def test_every_reported_failure_has_a_scenario() -> None:
    assert set(SINGLE_FAULT_SCENARIOS) >= {
        "only-peer-leaves",
        "all-peers-leave-during-join",
        "flapping-peer",
        "join-storm",
        "week-offline",
        "split-brain",
        "duplicate-flood",
        "slow-blob-owner-dies",
    }


@pytest.mark.parametrize(("seed", "max_nodes"), [(1, 16), pytest.param(2, 60, marks=pytest.mark.long)])
@pytest.mark.parametrize("name", [*SHORT_SCENARIOS, pytest.param("week-offline", marks=pytest.mark.long)])
def test_scenario_passes(name: str, seed: int, max_nodes: int) -> None:
    """The scenario itself checks that all nodes converge and that no acknowledged record is lost."""
    outcome = simulate(name, num_nodes=min(max_nodes, SCENARIOS[name].num_nodes), seed=seed)
    assert outcome.num_acknowledged > 0
    assert outcome.virtual_s > (WEEK_S if name == "week-offline" else 0)


@pytest.mark.long
def test_a_thousand_nodes_converge_under_chaos() -> None:
    """The faults are 30% loss, 30% duplication, reordering, two partitions and 10% churn."""
    outcome = simulate("chaos", seed=1)
    assert outcome.num_nodes == 1000
    assert outcome.num_crashes == 100
    assert outcome.num_lost_messages > 0.3 * outcome.num_requests
    assert outcome.num_acknowledged == 10
