"""The simulated delay responds to its costs by as much as they take."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.swarm.public_run_parts.costs import measure_host_costs
from benchmarks.swarm.public_run_parts.delay import Measurement, measure_swarm, start_swarm
from benchmarks.swarm.public_run_parts.one_pc import ONE_PC, ROUND_S
from spikemesh.lm.presets import load_preset
from testbed.simulator import run_in_virtual_time
from testbed.simulator.public_swarm import Costs, scale_limits

pytestmark = pytest.mark.long


FREE = Costs(close_s=0.0, merge_s=0.0)


def simulate_two_guests(costs: Costs) -> Measurement:
    setup = replace(ONE_PC, num_fragments=1, costs=costs)

    async def simulate() -> Measurement:
        async with start_swarm(setup, 2) as swarm:
            return await measure_swarm(swarm, setup, num_rounds=3)

    with scale_limits():
        return run_in_virtual_time(simulate())


def test_each_cost_adds_to_the_delay() -> None:
    free = simulate_two_guests(FREE)
    costly = simulate_two_guests(
        Costs(close_s=20.0, close_s_per_update=10.0, merge_s=15.0, publish_s=9.0, rebase_s=7.0)
    )
    assert free.used_share == costly.used_share == 1
    assert free.delay > 1 / 8, "that is the least upload margin"
    # The aggregator and the guest both merge the aggregate.
    added_s = 20.0 + 2 * 10.0 + 2 * 15.0 + 9.0 + 7.0
    assert (costly.delay - free.delay) * ROUND_S == pytest.approx(added_s, abs=5.0)


def test_costs_can_be_measured(tmp_path: Path) -> None:
    costs, _ = measure_host_costs(load_preset("tiny"), 2, tmp_path)
    assert min(costs.merge_s, costs.publish_s, costs.rebase_s) > 0
