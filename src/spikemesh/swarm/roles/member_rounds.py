"""Summarize the round numbers in the members' updates. A sealer needs one for each guest's update that it signs."""

from __future__ import annotations

from collections.abc import Collection
from statistics import median_low

from spikemesh.swarm.crdt import RecordSet


def estimate_completed_rounds(records: RecordSet, reachable_ids: Collection[bytes], ignored: bytes = b"") -> int:
    """Estimate how many rounds the run has completed, as the median of the members' latest round numbers.

    The member `ignored` does not count. Neither does one with a single visible update, so that a key that was used
    once has no say. If any of the remaining members are reachable peers (their ids are in `reachable_ids`), only these
    count, because members that have left would hold the estimate back forever.
    """
    rounds = {}
    for key, count in records.counts.items():
        if key == ignored:
            continue
        latest = records.get_latest(key)
        if latest is not None and latest.guest is None and count > 1 and records.is_member(key):
            rounds[key] = latest.round
    if not rounds:
        return 0
    reachable_rounds = [rounds[key] for key in rounds.keys() & reachable_ids]
    return median_low(reachable_rounds or rounds.values())
