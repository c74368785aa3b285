"""A deterministic simulator that runs thousands of peer-to-peer training nodes in one process.

The nodes run the production code, but with a virtual clock, a simulated network and in-memory disks. A `Swarm` injects
faults, and checks that all nodes end in the same state and that no published weight update is lost.
"""

from testbed.simulator.clock import VirtualClock, run_in_virtual_time
from testbed.simulator.links import Links, NetworkConditions
from testbed.simulator.swarm import Swarm

__all__ = ["Links", "NetworkConditions", "Swarm", "VirtualClock", "run_in_virtual_time"]
