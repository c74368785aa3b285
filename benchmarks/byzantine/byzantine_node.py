"""What a few malicious participants can do to a node, and what keeping them from it costs.

`stand`: how long the event loop stands still under the worst message of each kind. `delivery`: how much later honest
work arrives while free keys hold connections or announce deltas that never come. `flood`: what an hour of virtual flood
leaves on the disk and in memory. `cost`: what the checks cost where everybody is honest. What liars do to a large swarm
is in `swarm_liars.py`. Takes about ten minutes.
"""

from __future__ import annotations

from benchmarks.byzantine.parts import connections, flood, overhead, stalls, withholding
from benchmarks.common.report import Report


def main() -> int:
    report = Report(__file__, __doc__)
    for part in (stalls, withholding, connections, flood, overhead):
        part.measure(report)
    return report.finish()
