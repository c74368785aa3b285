"""Estimate a run's number of active workers, from the updates that count.

A worker does this at the end of each round, because an update's weight falls with the number of workers. Anybody
can create keys, and could thus shrink everyone's updates. A key therefore counts only if it is a member, or if an
aggregate lists it. See docs/concepts/training.md.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from typing import NamedTuple

from spikemesh.diloco.outer.result import Participation
from spikemesh.errors import BlobMissing, StoreCorrupt
from spikemesh.swarm.crdt import RecordSet
from spikemesh.swarm.node import Node

MIN_COUNTED_NEW_GUESTS = 16
"""New and slow guests count as at most this many workers, or as many as all other workers if that is more.

A single step establishes a key. A flood of such keys could otherwise shrink the members' updates to nothing.
"""

MIN_ROUND_SHARE = 1 / 2
"""A guest is slow if its last update has less than this share of the tokens in a member's round."""

MAX_COUNTED_GUEST_UPDATES = 10
"""Staleness counts at most this many updates of one guest, so that guests can at most halve another worker's weight."""

Activity = Mapping[bytes, int]
"""The number of updates in the model from each member and each guest, by key."""


class Guests(NamedTuple):
    """Which keys of an `Activity` are guests.

    Attributes:
        established: The guests who are established, and not slow.
        new: All other guests.
        recent: The guests in the newest aggregates. They are active even if those aggregates are older than two rounds,
            because a fast member may finish several rounds between two aggregates of a large model.
    """

    established: Set[bytes] = frozenset()
    new: Set[bytes] = frozenset()
    recent: Set[bytes] = frozenset()


NO_GUESTS = Guests()


class ParticipationMeter:
    """Follows the activity in a node's run from one of its rounds to the next."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._round_starts: tuple[Activity, Activity] = ({}, {})
        """The activity at the start of the previous round and of the current round."""

    def restart(self, records: RecordSet) -> None:
        """Begin a first round on the weights of `records`."""
        activity = count_activity(records)
        self._round_starts = (activity, activity)

    def end_round(self) -> Participation:
        """Estimate who took part in the round that is ending."""
        activity = count_activity(self._node.ledger.records)
        participation = self._estimate(activity)
        self._round_starts = (self._round_starts[1], activity)
        return participation

    def count_workers(self) -> int:
        """Estimate how many workers train now, including this one."""
        activity = count_activity(self._node.ledger.records)
        return self._estimate(activity).num_workers

    def _estimate(self, activity: Activity) -> Participation:
        node = self._node
        num_members = sum(peer.is_training for peer in node.find_members())
        guests = classify_guests(node.ledger.records)
        return estimate_participation(self._round_starts, activity, node.id, num_members, guests=guests)


def count_activity(records: RecordSet) -> Activity:
    """Count the visible updates of each current member and each guest who is not banned."""
    guests = records.guests.keys() - records.roster.banned
    return {key: count for key, count in records.counts.items() if key in guests or records.is_member(key)}


def classify_guests(records: RecordSet) -> Guests:
    """Return the guests that the aggregates in `records` list, apart from those who have since become members."""
    if not records.guests:
        return NO_GUESTS
    keys = {key for key in records.guests if not records.is_member(key)}
    min_tokens = MIN_ROUND_SHARE * (records.roster.genesis.round_tokens or 0)
    established = {key for key in keys if records.guests[key].is_established}
    established = {key for key in established if records.guests[key].num_tokens >= min_tokens}
    try:
        recent = keys & records.active_workers
    except (BlobMissing, StoreCorrupt):  # A page of the history is damaged or replaced, which must not end training.
        recent = set()
    return Guests(established, keys - established, recent)


def estimate_participation(
    starts: Sequence[Activity],
    now: Activity,
    own: bytes,
    num_training_peers: int,
    *,
    guests: Guests = NO_GUESTS,
) -> Participation:
    """Estimate the participation in the round that is ending.

    A worker is *active* if an update of it has arrived since this node's previous round started.

    Args:
        starts: The activity at the start of this node's previous round and of its current round.
        now: The activity now.
        own: This node's key.
        num_training_peers: The number of reachable members that train. It is used in this node's first round, and if no
            other member is active, because those peers may be about to publish their first updates.
        guests: Which keys are guests. Any other key is treated as a member.
    """
    previous_start = starts[0]
    current_start = starts[1]
    is_first_round = previous_start == current_start
    active = {key for key, count in now.items() if count > previous_start.get(key, 0) or key in guests.recent}
    active.discard(own)
    trusted = active - guests.new

    # How many updates the average worker has published during this round. Each beyond the first is staleness.
    published = []
    for key in trusted:
        count = max(0, now[key] - current_start.get(key, 0))
        published.append(min(count, MAX_COUNTED_GUEST_UPDATES) if key in guests.established else count)
    whole_rounds = sum(published) // len(published) if published else 0

    num_members = len(trusted - guests.established)
    num_new = min(len(active - trusted), max(MIN_COUNTED_NEW_GUESTS, len(trusted)))
    num_guests = len(trusted) - num_members + num_new
    if is_first_round or not num_members:
        num_members = max(num_members, num_training_peers)
    return Participation(num_workers=1 + num_members + num_guests, staleness=max(0.0, whole_rounds - 1.0))
