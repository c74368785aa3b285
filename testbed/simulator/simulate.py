"""Run one failure scenario in the simulator. A given scenario and seed have a bit-identical result on any machine."""

from __future__ import annotations

from dataclasses import dataclass

from testbed.simulator.clock import run_in_virtual_time
from testbed.simulator.scenarios import SCENARIOS, Scenario
from testbed.simulator.swarm import Swarm


@dataclass(frozen=True, kw_only=True)
class SimulationResult:
    """The summary of a simulation.

    Attributes:
        virtual_s: The simulated duration.
        num_acknowledged: Number of weight updates that nodes published successfully.
        set_digest: Hash of the signed records that the nodes hold at the end.
        accumulator_digest: Hash of the final sum of all weight updates.
        trace: Hash of everything that happened, in order.
    """

    num_nodes: int
    virtual_s: float
    num_acknowledged: int
    num_crashes: int
    num_requests: int
    num_lost_messages: int
    set_digest: str
    accumulator_digest: str
    trace: str


def simulate(name: str, *, num_nodes: int | None = None, seed: int = 0) -> SimulationResult:
    """Run a scenario in virtual time, and check that the nodes converge and lose no published update.

    Args:
        name: A key of `SCENARIOS`.
        num_nodes: Number of simulated nodes. The default depends on the scenario.
        seed: The source of all randomness.

    Raises:
        InvariantViolation: A check failed.
    """
    scenario = SCENARIOS[name]
    return run_in_virtual_time(_run_scenario(scenario, num_nodes or scenario.num_nodes, seed))


async def _run_scenario(scenario: Scenario, num_nodes: int, seed: int) -> SimulationResult:
    async with Swarm(seed=seed, conditions=scenario.conditions, gossip=scenario.gossip) as swarm:
        await scenario.script(swarm, num_nodes)
        final = swarm.node(swarm.online[0]).ledger.replica
        history = swarm.history
        return SimulationResult(
            num_nodes=num_nodes,
            virtual_s=swarm.clock.monotonic_s(),
            num_acknowledged=len(history.acknowledged),
            num_crashes=history.counts["crash"],
            num_requests=history.counts["request"],
            num_lost_messages=swarm.links.num_lost,
            set_digest=final.records.digest.hex(),
            accumulator_digest=final.accumulator.digest.hex(),
            trace=history.trace,
        )
