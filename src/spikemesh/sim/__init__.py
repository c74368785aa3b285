"""A deterministic simulator that runs thousands of nodes in one process.

The nodes run the real node code with a virtual clock, a simulated network and in-memory disks. `simulate` runs a named
scenario and checks the swarm's invariants. Use `Swarm` to write your own.
"""

from spikemesh.sim.clock import VirtualClock, run_in_virtual_time
from spikemesh.sim.history import History
from spikemesh.sim.links import Links, NetworkConditions
from spikemesh.sim.scenarios import SCENARIOS, Scenario
from spikemesh.sim.simulate import SimulationResult, simulate
from spikemesh.sim.swarm import Swarm

__all__ = [
    "SCENARIOS",
    "History",
    "Links",
    "NetworkConditions",
    "Scenario",
    "SimulationResult",
    "Swarm",
    "VirtualClock",
    "run_in_virtual_time",
    "simulate",
]
