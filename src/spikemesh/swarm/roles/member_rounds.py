"""Estimate how many rounds of training a run has completed, from the round numbers in the members' updates.

Workers count their own rounds, so the run has no shared counter. A worker uses the estimate to continue where the
others are. A sealer uses it as the round number of each update that it signs for a guest (a worker without an invite).
"""

from __future__ import annotations

from collections.abc import Collection
from statistics import median_low

from spikemesh.swarm.crdt import RecordSet


def estimate_completed_rounds(records: RecordSet, reachable_ids: Collection[bytes], ignored: bytes = b"") -> int:
    """Estimate how many rounds the run has completed, as the median of the members' latest round numbers.

    The member whose key is `ignored` does not count, which lets a worker leave itself out. Neither does a member with
    a single update in the model, so that a key that was used once has no say. If any of the remaining members are
    reachable peers (their keys are in `reachable_ids`), only these count, because members that have left would hold
    the estimate back forever.
    """
    rounds = {}
    for key, count in records.counts.items():
        if key == ignored:
            continue
        latest = records.get_latest(key)
        if latest is None or latest.guest is not None:
            continue
        if count > 1 and records.is_member(key):
            rounds[key] = latest.round
    if not rounds:
        return 0
    reachable_rounds = [rounds[key] for key in rounds.keys() & reachable_ids]
    return median_low(reachable_rounds or rounds.values())
