"""Estimate a run's number of active workers, from data that only members can influence.

`RoundManager` does this at the end of each round, because an update's weight falls with the number of workers. Anybody
can create keys, and could thus shrink everyone's updates. A key therefore counts only if it is a member. Guests, which
have no invite, are grouped into at most `Genesis.max_guest_workers` *virtual workers*, each of which counts once.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from spikemesh.diloco.outer.result import Participation
from spikemesh.swarm.crdt import RecordSet

Activity = Mapping[bytes | int, int]
"""The number of updates in the model from each member (by key) and from each virtual worker (by number)."""


def count_activity(records: RecordSet) -> Activity:
    """Count the visible updates of each current member and each virtual worker."""
    activity: dict[bytes | int, int] = {key: count for key, count in records.counts.items() if records.is_member(key)}
    return activity


def estimate_participation(
    starts: Sequence[Activity], now: Activity, own: bytes | int, num_training_peers: int, *, is_guest: bool = False
) -> Participation:
    """Estimate the participation in the round that is ending.

    A member or a virtual worker is *active* if it has published since this node's previous round started.

    Args:
        starts: The activity at the start of this node's previous round and of its current round.
        now: The activity now.
        own: This node's key, or its virtual worker if it is a guest that has one.
        num_training_peers: The number of reachable members that train. It is used in this node's first round, and if no
            other member is active, because those peers may be about to publish their first updates.
        is_guest: Whether guests' updates count toward the staleness. For a member they do not, because any number of
            guests could then shrink its updates.
    """
    previous_start = starts[0]
    current_start = starts[1]
    active = [source for source, count in now.items() if source != own and count > previous_start.get(source, 0)]
    active_members = [source for source in active if isinstance(source, bytes)]
    counted = active if is_guest else active_members
    published = [now[source] - current_start.get(source, 0) for source in counted]
    # How many updates the average worker has published during this round. Each beyond the first is staleness.
    whole_rounds = sum(published) // len(published) if published else 0
    num_members = len(active_members)
    num_others = len(active)
    if not num_members or previous_start == current_start:  # The two starts are equal in the first round.
        num_others += max(0, num_training_peers - num_members)
    return Participation(num_workers=1 + num_others, staleness=max(0.0, whole_rounds - 1.0))
