"""The peer table: addresses, reachability and retry times of the peers that a node knows.

A peer is *confirmed* once it has responded to this node or has sent this node a greeting. A peer is *lost* if it is
confirmed but currently unreachable.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable, Collection
from dataclasses import dataclass

from spikemesh.swarm.codec import Hello, PeerInfo, Welcome, is_valid_proof
from spikemesh.swarm.codec.messages import MAX_ADDRESSES
from spikemesh.swarm.crdt import Proof, Rank
from spikemesh.swarm.node.clock import Clock
from spikemesh.swarm.node.events import EventBus, PeerConnected, PeerLost
from spikemesh.swarm.transport import PeerAddress

MAX_PEERS = 256
EVICTION_SAMPLE_SIZE = 16
"""When the table is full, this many random peers are examined to find a non-member to evict."""
FIRST_RETRY_S = 1.0
MAX_RETRY_S = 8.0
THROTTLE_S = 60.0


def to_peer_address(info: PeerInfo) -> PeerAddress:
    """Convert an address from its form in messages and tickets to the transport's form."""
    return PeerAddress(id=info.id, addresses=info.addresses, relay_url=info.relay_url)


def to_peer_info(address: PeerAddress) -> PeerInfo:
    """Convert an address from the transport's form to its form in messages and tickets."""
    return PeerInfo(id=address.id, addresses=address.addresses, relay_url=address.relay_url)


@dataclass
class Peer:
    """What this node knows about another node. The `PeerTable` owns these objects."""

    address: PeerAddress
    failures: int = 0
    retry_at_s: float = 0.0
    is_reachable: bool = False
    throttled_until_s: float = 0.0
    """Until this time, records that the peer sends unasked are refused."""
    confirmed_address: PeerAddress | None = None
    """The address at which the peer last responded or greeted, or None if it never has."""
    last_seen_s: float = 0.0
    """When the peer last sent a request or a reply."""
    set_digest: bytes = b""
    """A hash of all records that the peer had when it last synced with this node."""
    digest: bytes = b""
    """The digest of the peer's accumulator at that time."""
    rank: Rank | None = None
    """The rank that the peer last reported for its manifest."""
    proof: Proof | None = None
    """The verified proof of the peer's invite."""
    is_training: bool = False
    num_greetings: int = 0
    """How many greetings of the peer have been recorded, so that a delayed one can be recognized."""
    name: str = ""
    """The peer's self-reported display name."""
    version: str = ""
    """The peer's self-reported software version."""

    def is_due(self, now_s: float) -> bool:
        """Return whether it is time to try an unreachable peer again."""
        return self.retry_at_s <= now_s


class PeerTable:
    """A bounded set of peers. Reachable peers have their own dict, so that picking random ones is fast."""

    def __init__(
        self,
        own_id: bytes,
        clock: Clock,
        rng: random.Random,
        events: EventBus,
        is_member: Callable[[bytes], bool] = lambda peer_id: False,
    ) -> None:
        self._own_id = own_id
        self._clock = clock
        self._rng = rng
        self._events = events
        self._is_member = is_member
        self._reachable: dict[bytes, Peer] = {}
        self._unreachable: dict[bytes, Peer] = {}

    def add(self, address: PeerAddress, *, secondhand: bool = False) -> None:
        """Add a peer or update its address.

        A `secondhand` address was reported by a third node and may be forged. It is ignored if the peer is reachable.
        If the peer is lost, the secondhand address is tried in addition to the confirmed address.
        """
        if address.id == self._own_id:
            return
        peer = self.get(address.id)
        if peer is not None:
            if secondhand and peer.is_reachable:
                return
            if secondhand and peer.confirmed_address is not None:
                address = _merge_addresses(peer.confirmed_address, address)
            if peer.address != address:
                peer.address = address
                peer.retry_at_s = 0.0
            return
        if len(self._reachable) + len(self._unreachable) < MAX_PEERS or self._evict(secondhand):
            self._unreachable[address.id] = Peer(address)

    def _evict(self, secondhand: bool) -> bool:
        """Remove one peer to free a slot, and return whether that succeeded.

        An unconfirmed peer is evicted if possible. If there is none and the new address is `secondhand`, nobody is
        evicted. A peer that contacts us directly always gets a slot, even at the expense of a confirmed peer.
        Without this rule, an attacker could lock out new peers by filling the table with fake identities.

        Members are evicted only as a last resort, because their number affects the weight of this node's updates.
        """
        unconfirmed = [peer_id for peer_id, peer in self._unreachable.items() if peer.confirmed_address is None]
        victim = self._find_non_member(unconfirmed)
        if victim is None and not secondhand:
            all_ids = [*self._unreachable, *self._reachable]
            victim = self._find_non_member(all_ids) or self._rng.choice(all_ids)
        if victim is None:
            return False
        self._unreachable.pop(victim, None)
        self._reachable.pop(victim, None)
        return True

    def _find_non_member(self, peer_ids: list[bytes]) -> bytes | None:
        """Return a non-member from a random sample of `peer_ids`, or None if the sample has only members."""
        candidates = self._rng.sample(peer_ids, min(EVICTION_SAMPLE_SIZE, len(peer_ids)))
        return next((peer_id for peer_id in candidates if not self._is_member(peer_id)), None)

    def get(self, peer_id: bytes) -> Peer | None:
        return self._reachable.get(peer_id) or self._unreachable.get(peer_id)

    def addresses(self) -> tuple[PeerAddress, ...]:
        """Return the addresses of all known peers, with the reachable ones first."""
        reachable = [self._reachable[peer_id] for peer_id in sorted(self._reachable)]
        unreachable = sorted(self._unreachable.values(), key=lambda peer: (peer.failures, peer.address.id))
        return tuple(peer.address for peer in reachable + unreachable)

    def sample(self, count: int, *, exclude: bytes) -> list[PeerAddress]:
        """Return up to `count` random addresses other than `exclude`, preferring reachable peers."""
        picked: list[PeerAddress] = []
        for peers in (self._reachable, self._unreachable):
            ids = self._pick(peers, count + 1 - len(picked))  # One more, in case `exclude` is among them.
            picked += [peers[peer_id].address for peer_id in ids if peer_id != exclude]
        return picked[:count]

    def reachable(self) -> Collection[Peer]:
        return self._reachable.values()

    def confirmed(self) -> list[Peer]:
        """Return the reachable and the lost peers."""
        return [*self._reachable.values(), *self._list_lost()]

    def _list_lost(self) -> list[Peer]:
        return [peer for peer in self._unreachable.values() if peer.confirmed_address]

    def list_untried(self) -> list[Peer]:
        """Return the peers that other nodes have reported, but that this node has not contacted yet."""
        return [peer for peer in self._unreachable.values() if not (peer.confirmed_address or peer.failures)]

    def num_reachable(self) -> int:
        return len(self._reachable)

    def choose(self, count: int, *, prefer_unreachable: bool = False) -> list[Peer]:
        """Return up to `count` random peers that are reachable or due for a retry.

        Reachable peers come first, unless `prefer_unreachable` is set.
        """
        chosen: list[Peer] = []
        for from_reachable in (not prefer_unreachable, prefer_unreachable):
            remaining = count - len(chosen)
            if remaining and from_reachable:
                chosen += [self._reachable[peer_id] for peer_id in self._pick(self._reachable, remaining)]
            elif remaining:
                now_s = self._clock.monotonic_s()
                ready = [peer for peer in self._unreachable.values() if peer.is_due(now_s)]
                chosen += self._rng.sample(ready, min(remaining, len(ready)))
        return chosen

    def choose_lost(self) -> Peer | None:
        """Return a random lost peer to redial regardless of its retry time, or None.

        Every node calls this at regular intervals. The more peers are lost, the more likely this is to return a peer.
        If many are lost, this node's own network has probably failed, and frequent attempts quickly detect when the
        network is back. If a single peer has left for good, each node dials that peer only rarely.

        With `lost` and `reachable` as peer counts, the probability is `2 * lost / (lost + reachable)`, capped at 1.
        """
        lost = self._list_lost()
        if not lost or self._rng.random() * (len(lost) + self.num_reachable()) >= 2 * len(lost):
            return None
        return self._rng.choice(lost)

    def record_success(self, peer_id: bytes) -> None:
        """Mark a peer as reachable.

        This is also called when the peer greets this node. A peer behind NAT cannot be dialed, but it is reachable
        after its greeting, because this node sends requests over the connection that the peer opened.
        """
        peer = self.get(peer_id)
        if peer is not None:
            peer.failures = 0
            peer.retry_at_s = 0.0
            peer.is_reachable = True
            peer.confirmed_address = peer.address
            peer.last_seen_s = self._clock.monotonic_s()
            self._unreachable.pop(peer_id, None)
            self._reachable[peer_id] = peer

    def record_greeting(self, peer_id: bytes, greeting: Hello | Welcome, run_id: bytes) -> None:
        """Mark a peer as reachable, and store what it reports about itself in its `Hello` or `Welcome`."""
        is_new = peer_id not in self._reachable
        self.record_success(peer_id)
        peer = self.get(peer_id)
        if peer is not None:
            peer.name = greeting.name
            peer.version = greeting.software
            peer.num_greetings += 1
            peer.is_training = greeting.is_training
            proof = greeting.proof
            peer.proof = proof if proof is not None and is_valid_proof(proof, run_id, peer_id) else None
            if is_new:
                self._events.emit(PeerConnected(peer=peer_id.hex(), name=peer.name))

    def throttle(self, peer_id: bytes) -> None:
        """Refuse a peer's records for `THROTTLE_S`, because it sent an invalid record, which no honest node does."""
        peer = self.get(peer_id)
        if peer is not None:
            peer.throttled_until_s = self._clock.monotonic_s() + THROTTLE_S

    def list_recent(self, limit: int) -> list[Peer]:
        """Return up to `limit` confirmed peers. Reachable peers come first, and then the most recently seen."""
        return heapq.nsmallest(limit, self.confirmed(), key=lambda peer: (not peer.is_reachable, -peer.last_seen_s))

    def record_failure(self, peer_id: bytes) -> None:
        """Mark a peer as unreachable, and schedule a retry with exponential backoff and jitter."""
        peer = self.get(peer_id)
        if peer is not None:
            backoff_s = min(MAX_RETRY_S, FIRST_RETRY_S * 2.0 ** min(peer.failures, 10))
            wait_s = backoff_s * self._rng.uniform(0.5, 1.0)
            peer.failures += 1
            peer.is_reachable = False
            peer.retry_at_s = self._clock.monotonic_s() + wait_s
            if self._reachable.pop(peer_id, None) is not None:
                self._events.emit(PeerLost(peer=peer_id.hex()))
            self._unreachable[peer_id] = peer

    def _pick(self, peers: dict[bytes, Peer], count: int) -> list[bytes]:
        return self._rng.sample([*peers], min(count, len(peers)))


def _merge_addresses(confirmed: PeerAddress, reported: PeerAddress) -> PeerAddress:
    """Combine two lists of network addresses of one peer.

    The transport dials all addresses at once, so a forged address in `reported` does not delay the connection.
    """
    unique = dict.fromkeys((*confirmed.addresses, *reported.addresses))
    addresses = tuple(unique)[:MAX_ADDRESSES]
    return PeerAddress(id=confirmed.id, addresses=addresses, relay_url=confirmed.relay_url or reported.relay_url)
