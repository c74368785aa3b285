"""A deterministic simulator that runs thousands of peer-to-peer training nodes in one process.

The nodes run the production code, but with a virtual clock, a simulated network and in-memory disks. `simulate` runs a
named failure scenario, and checks that all nodes end in the same state and that no published weight update is lost.
Use `Swarm` to write your own scenario.
"""

from spikemesh.sim.clock import VirtualClock, run_in_virtual_time
from spikemesh.sim.links import Links, NetworkConditions
from spikemesh.sim.scenarios import SCENARIOS, Scenario
from spikemesh.sim.simulate import SimulationResult, simulate
from spikemesh.sim.swarm import Swarm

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
