"""A deterministic simulator that runs thousands of peer-to-peer training nodes in one process.

The nodes run the production code, but with a virtual clock, a simulated network and in-memory disks. `simulate` runs a
named failure scenario, and checks that all nodes end in the same state and that no published weight update is lost.
Use `Swarm` to write your own scenario.
"""

from testbed.simulator.clock import VirtualClock, run_in_virtual_time
from testbed.simulator.links import Links, NetworkConditions
from testbed.simulator.scenarios import SCENARIOS, Scenario
from testbed.simulator.simulate import SimulationResult, simulate
from testbed.simulator.swarm import Swarm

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
