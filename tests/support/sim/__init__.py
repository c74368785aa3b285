"""A deterministic simulator that runs thousands of peer-to-peer training nodes in one process.

The nodes run the production code, but with a virtual clock, a simulated network and in-memory disks. `simulate` runs a
named failure scenario, and checks that all nodes end in the same state and that no published weight update is lost.
Use `Swarm` to write your own scenario.
"""

from tests.support.sim.clock import VirtualClock, run_in_virtual_time
from tests.support.sim.links import Links, NetworkConditions
from tests.support.sim.scenarios import SCENARIOS, Scenario
from tests.support.sim.simulate import SimulationResult, simulate
from tests.support.sim.swarm import Swarm

__all__ = [
    "SCENARIOS",
    "Links",
    "NetworkConditions",
    "Scenario",
    "SimulationResult",
    "Swarm",
    "VirtualClock",
    "run_in_virtual_time",
    "simulate",
]
