"""Measure what malicious peers can do to one node, and what the defenses cost.

    stall     how long the worst message of each kind blocks the event loop
    delivery  how much honest updates are delayed while attackers hold connections or withhold deltas
    flood     how much disk and memory an hour of flooding takes, in virtual time
    overhead  the extra traffic and CPU instructions that the defenses cost when all peers are honest

The benchmark takes about ten minutes. `byzantine_swarm` measures attacks on a large swarm.
"""

from __future__ import annotations

from benchmarks.byzantine.parts import connections, flood, overhead, stalls, withholding
from benchmarks.common.report import Report


def main() -> int:
    report = Report(__file__, __doc__)
    for part in (stalls, withholding, connections, flood, overhead):
        part.measure(report)
    return report.finish()
