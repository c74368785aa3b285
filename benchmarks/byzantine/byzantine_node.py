"""Measure what malicious peers can do to one node.

    stall     how long the worst message of each kind blocks the event loop
    delivery  how much honest updates are delayed while attackers hold connections or withhold deltas

The benchmark takes about two minutes. `byzantine_swarm` measures attacks on a large swarm.
"""

from __future__ import annotations

from benchmarks.byzantine.parts import connections, stalls, withholding
from benchmarks.common.report import Report


def main() -> int:
    report = Report(__file__, __doc__)
    for part in (stalls, withholding, connections):
        part.measure(report)
    return report.finish()
