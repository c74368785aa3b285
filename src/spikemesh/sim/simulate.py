"""Run one failure scenario in the simulator. A given scenario and seed have a bit-identical result on any machine."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from spikemesh.errors import InvariantViolation
from spikemesh.sim.clock import run_in_virtual_time
from spikemesh.sim.scenarios import SCENARIOS, Scenario
from spikemesh.sim.swarm import Swarm


@dataclass(frozen=True, kw_only=True)
class SimulationResult:
    """The summary of a simulation.

    Attributes:
        virtual_s: The simulated duration.
        num_acknowledged: Number of weight updates that nodes published successfully.
        set_digest: Hash of the signed records that the nodes hold at the end.
        accumulator_digest: Hash of the final sum of all weight updates.
        trace: Hash of everything that happened, in order.
        metrics: Measurements that are specific to the scenario.
    """

    scenario: str
    num_nodes: int
    seed: int
    virtual_s: float
    num_acknowledged: int
    num_crashes: int
    num_requests: int
    num_lost_messages: int
    set_digest: str
    accumulator_digest: str
    trace: str
    metrics: Mapping[str, float]


def simulate(name: str, *, num_nodes: int | None = None, seed: int = 0) -> SimulationResult:
    """Run a scenario in virtual time, and check that the nodes converge and lose no published update.

    Args:
        name: A key of `SCENARIOS`.
        num_nodes: Number of simulated nodes. The default depends on the scenario.
        seed: The source of all randomness.

    Raises:
        InvariantViolation: A check failed. The message includes the command that reproduces the failure.
        ValueError: The scenario is unknown, or `num_nodes` is below the scenario's minimum.
    """
    scenario = SCENARIOS.get(name)
    if scenario is None:
        raise ValueError(f"unknown scenario {name!r}; choose one of {', '.join(SCENARIOS)}")
    swarm_size = scenario.num_nodes if num_nodes is None else num_nodes
    if swarm_size < scenario.min_nodes:
        raise ValueError(f"the scenario {name} needs at least {scenario.min_nodes} nodes, got {swarm_size}")
    try:
        return run_in_virtual_time(_run_scenario(scenario, swarm_size, seed))
    except InvariantViolation as error:
        command = f"spikemesh simulate --scenario {name} --nodes {swarm_size} --seed {seed}"
        raise InvariantViolation(f"{error}. Reproduce it with: {command}") from error


async def _run_scenario(scenario: Scenario, num_nodes: int, seed: int) -> SimulationResult:
    async with Swarm(seed=seed, conditions=scenario.conditions, gossip=scenario.gossip) as swarm:
        metrics = await scenario.script(swarm, num_nodes)
        final = swarm.node(swarm.online[0]).ledger.replica
        history = swarm.history
        return SimulationResult(
            scenario=scenario.name,
            num_nodes=num_nodes,
            seed=seed,
            virtual_s=swarm.clock.monotonic_s(),
            num_acknowledged=len(history.acknowledged),
            num_crashes=history.counts["crash"],
            num_requests=history.counts["request"],
            num_lost_messages=swarm.links.num_lost,
            set_digest=final.records.digest.hex(),
            accumulator_digest=final.accumulator.digest.hex(),
            trace=history.trace,
            metrics=metrics,
        )
