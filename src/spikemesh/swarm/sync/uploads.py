"""Decide which non-members a node of a public run uploads to, and which it tells that it is busy.

If a sealer served all guests at once, each would get so little of its link that all requests would time out. A node
therefore has only a few *upload permits*. A guest that finishes quickly can pass the blob on, so the number of sources
doubles again and again. A guest also uploads no more than it downloads, including its own updates, which spreads the
traffic evenly. `relaying` is the side that downloads. See docs/design/aggregation.md.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass

from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.swarm.sync.peers import PeerTable
from spikemesh.swarm.transport import Transport
from spikemesh.swarm.transport.base import SMALL_MESSAGE_BYTES

NUM_PERMITS = 2
"""The number of non-members that a node uploads to at a time. The second keeps the link busy if the first is slow."""

LINGER_BYTES_PER_S = 1 << 20
"""A peer keeps its permit for as long as its last request would take at this speed, so that it can ask again."""

TURN_S = 60.0
"""A peer loses its permit to an equal that has held this node's permits for this much less time."""

MAX_DRAIN_S = 300.0
"""At a sealer, no further turn ends while the replies of the last one are on their way, for at most this long."""

FORGET_AFTER_S = 3600.0
"""How often a node forgets for how long each established guest has held its permits."""

FIRST_ALLOWANCE_BYTES = 64 << 20
MAX_ALLOWANCE_BYTES = 512 << 20
"""The most upload that a guest can save up. This keeps a quiet week from being followed by a very busy day."""


@dataclass
class _Permit:
    taken_s: float
    reserved_until_s: float


class Uploads:
    """The upload permits of a node, and a guest's *allowance*, which is how much more it is willing to upload.

    Attributes:
        favored_keys: The non-members that come before other new keys, the most favored one first. An aggregator
            puts its slots' holders here.
        is_paused: Whether the node needs its uplink for its own outbox, and tells all non-members that it is busy.
    """

    def __init__(self, context: NodeContext, peers: PeerTable, transport: Transport) -> None:
        self._context = context
        self._is_established = peers.is_established
        self._transport = transport
        self._permits: dict[bytes, _Permit] = {}
        self._earlier_use_s: dict[bytes, float] = {}
        """For how long established guests have held permits before. Other keys are free, so theirs means nothing."""
        self._forget_at_s = 0.0
        self._displaced = b""  # The peer that has last had to give way.
        self._drained_s = 0.0
        self._allowance_bytes = FIRST_ALLOWANCE_BYTES
        self._credited_bytes = 0
        self.favored_keys: Collection[bytes] = ()
        self.is_paused = False

    def count_own_update(self, num_bytes: int) -> None:
        """Take a part of this guest's own update out of the allowance. It is always sent, and needs no permit."""
        self._credit_downloads()
        self._spend(num_bytes)

    def admit(self, peer_id: bytes, num_bytes: int, *, is_urgent: bool) -> bool:
        """Return whether to send `num_bytes` of a blob to a non-member now. If so, they are counted as sent.

        Args:
            is_urgent: Whether the peer has waited for so long that the allowance must give way. Peers that download in
                order to use up everybody's allowance could otherwise stop the run.
        """
        if num_bytes <= SMALL_MESSAGE_BYTES and peer_id not in self._permits:
            return True  # A refusal and a second request would cost almost as much.
        if self.is_paused:
            return False
        self._credit_downloads()
        if self._allowance_bytes <= 0 and not is_urgent and not self._context.is_member:
            return False

        now_s = self._context.clock.monotonic_s()
        permit = self._permits.get(peer_id)
        if permit is None or self._is_abandoned(peer_id, now_s):
            if not self._make_room(peer_id, now_s):
                return False
            permit = _Permit(taken_s=now_s, reserved_until_s=now_s)
            self._permits[peer_id] = permit
        permit.reserved_until_s = max(permit.reserved_until_s, now_s + num_bytes / LINGER_BYTES_PER_S)
        self._spend(num_bytes)
        return True

    def _spend(self, num_bytes: int) -> None:
        self._allowance_bytes = max(self._allowance_bytes - num_bytes, -MAX_ALLOWANCE_BYTES)

    def _credit_downloads(self) -> None:
        downloaded_bytes = self._context.downloader.num_downloaded_bytes
        earned_bytes = downloaded_bytes - self._credited_bytes
        self._allowance_bytes = min(self._allowance_bytes + earned_bytes, MAX_ALLOWANCE_BYTES)
        self._credited_bytes = downloaded_bytes

    def _is_abandoned(self, holder: bytes, now_s: float) -> bool:
        return now_s >= self._permits[holder].reserved_until_s and not self._transport.is_sending(holder)

    def _make_room(self, peer_id: bytes, now_s: float) -> bool:
        """Free the abandoned permits, or one whose holder must give way to `peer_id`. Return whether one is free."""
        if now_s >= self._forget_at_s:
            self._earlier_use_s.clear()
            self._forget_at_s = now_s + FORGET_AFTER_S
        for holder in list(self._permits):
            if self._is_abandoned(holder, now_s):
                self._release(holder, self._permits[holder].reserved_until_s)
        if len(self._permits) < NUM_PERMITS:
            return True

        # If all guests took turns, none would have a whole blob, and could pass it on, until all have. The one with the
        # oldest slot therefore keeps its permit. The others take turns with the second, in case it stalls.
        rivals = [key for key in self.favored_keys if key == peer_id or key in self._permits]
        oldest = max(rivals, key=self._is_established, default=None)

        def compute_rank(key: bytes, current_use_s: float) -> tuple[bool, bool, bool, float]:
            """Established guests come first, and then newcomers with a slot. Ties go to the key served least."""
            is_established = self._is_established(key)
            use_s = self._earlier_use_s.get(key, 0.0) + current_use_s
            return is_established, is_established or key in rivals, key == oldest, -use_s

        ranks = {holder: compute_rank(holder, now_s - permit.taken_s) for holder, permit in self._permits.items()}
        lowest = min(ranks, key=ranks.__getitem__)
        # Turns that end faster than their last replies arrive would split a slow link until all requests time out.
        is_draining = now_s < self._drained_s and self._transport.is_sending(self._displaced)
        turn_s = math.inf if rivals and is_draining else TURN_S
        if compute_rank(peer_id, turn_s) <= ranks[lowest]:
            return False
        self._displaced = lowest
        self._drained_s = now_s + MAX_DRAIN_S
        self._release(lowest, now_s)
        return True

    def _release(self, holder: bytes, end_s: float) -> None:
        permit = self._permits.pop(holder)
        if self._is_established(holder):
            self._earlier_use_s[holder] = self._earlier_use_s.get(holder, 0.0) + end_s - permit.taken_s
