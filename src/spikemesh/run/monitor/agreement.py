"""Decide which peers are in sync with this node, from the digests that they report during gossip.

Every update changes the digest, and takes a moment to reach all nodes. Connected nodes therefore have unequal digests
much of the time while they train. A peer counts as *in sync* if it has this node's digest, or if it keeps arriving at
digests that this node has also had. `Recorder` saves the result for the dashboard.
"""

from __future__ import annotations

import heapq
import math
from dataclasses import dataclass

from spikemesh.run.monitor.metrics_log import PeerSample
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.peers import Peer
from spikemesh.utils.units import ID_DIGITS

GRACE_S = 10.0
"""A peer counts as out of sync after it has reported other digests for this many seconds."""

MAX_TRACKED = 24
FORGET_AFTER_S = 3600.0
"""A peer that has been unreachable for this long is presumed to have left the run."""


@dataclass
class _Track:
    agreed_digest: bytes = b""
    """The last digest of the peer that this node has also had."""
    disagreeing_since_s: float = -math.inf
    """When the peer began to disagree. It is +inf while the peer agrees, and -inf if it gets no grace period."""


class AgreementTracker:
    """Follows up to `MAX_TRACKED` peers of `node`. Call `sample` about once per second."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._tracks: dict[bytes, _Track] = {}

    def sample(self) -> tuple[PeerSample, ...]:
        peers = self._choose_peers()
        self._tracks = {peer.address.id: self._tracks.get(peer.address.id, _Track()) for peer in peers}
        return tuple(
            PeerSample(
                id=peer.address.id.hex()[:ID_DIGITS],
                digest=peer.digest.hex()[:ID_DIGITS],
                is_reachable=peer.is_reachable,
                is_in_sync=self._update_track(self._tracks[peer.address.id], peer),
            )
            for peer in peers
        )

    def _choose_peers(self) -> list[Peer]:
        """Prefer members, and then peers that are tracked already, so that newcomers cannot displace the rows."""
        roster = self._node.ledger.roster
        now_s = self._node.clock.monotonic_s()

        def rank(peer: Peer) -> tuple[bool, bool, bytes]:
            key = peer.address.id
            return not roster.is_member(key, peer.proof), key not in self._tracks, key

        peers = (peer for peer in self._node.peers.confirmed() if now_s - peer.last_seen_s < FORGET_AFTER_S)
        return heapq.nsmallest(MAX_TRACKED, peers, key=rank)

    def _update_track(self, track: _Track, peer: Peer) -> bool:
        """Take the peer's latest report into account, and return whether the peer is in sync."""
        ledger = self._node.ledger
        # This node's digest when it had the same records as the peer, or None if it has not had them recently.
        expected = ledger.recent_replicas.lookup_digest(peer.set_digest)
        is_current = peer.digest == ledger.replica.digest
        if not is_current and (not peer.is_reachable or expected not in (None, peer.digest)):
            track.disagreeing_since_s = -math.inf  # The peer is gone, or has other weights from the same records.
        elif is_current or (peer.digest == expected and peer.digest != track.agreed_digest):
            track.agreed_digest = peer.digest  # The peer is up to date, or is behind but making progress.
            track.disagreeing_since_s = math.inf
        else:
            # The peer is stuck at an old digest, or has records that this node cannot compare.
            track.disagreeing_since_s = min(track.disagreeing_since_s, peer.last_seen_s)
        return peer.last_seen_s - track.disagreeing_since_s <= GRACE_S
