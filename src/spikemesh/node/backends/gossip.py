"""The peer-to-peer sync backend, which spreads records by gossip.

A *record* is a signed message that adds or removes a weight update (a *delta*), and its *author* is the key that signed
it. Received records go through *admission*, which validates and stores them, and downloads their deltas.

New records are *pushed* to a few peers immediately. In addition, once per period the node *reconciles* with a random
peer: the two compare all of their records and exchange what is missing (anti-entropy). Both a push and a reconciliation
are an *exchange* of messages with one peer, as defined in `crdt.sync`. See Demers et al., "Epidemic algorithms for
replicated database maintenance" (1987).

A *greeting* is a `Hello` message and its reply, in which nodes exchange addresses. A *contributor* is a node that has
published an update that is part of the merged model. Contributors get priority over other peers, because an attacker
can create any number of identities that contribute nothing.
"""

from __future__ import annotations

import asyncio
import random
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import islice

from spikemesh.codec import Hello, Message, Refusal
from spikemesh.crdt import Record, SyncMessage, SyncState, generate_sync_message, receive_sync_message
from spikemesh.errors import InvalidData, PeerRefused, PeerUnreachable
from spikemesh.node.backends.base import NodeContext
from spikemesh.node.events import Failure, PeerDiverged
from spikemesh.node.peers import Peer, PeerTable, to_peer_address
from spikemesh.node.rpc import REQUEST_TIMEOUT_S, call_peer, greet
from spikemesh.transport import FairSlots, PeerAddress, Transport

MAX_TURNS = 64
"""Maximum number of messages per side in one exchange. Any remaining records wait for a later exchange."""

GREET_PROBABILITY = 0.5
"""Chance that a reconciliation starts with a greeting, which updates peer addresses on both sides."""

DISCOVERY_PROBABILITY = 0.25
"""Chance per period of also greeting a peer that is not yet known to be reachable."""

MIN_CONTRIBUTORS = 2
"""A contributor includes at least this many other contributors in each push's recipients, if it knows enough."""

CONTRIBUTOR_PROBABILITY = 0.5
"""Chance that a contributor picks its reconciliation partner from the other contributors instead of all peers."""

REDIAL_TIMEOUT_S = 2.0
"""Timeout for greeting a peer that has stopped responding.

The transport (QUIC) resends an unanswered connection request only after 1, 3 and 7 s. A long attempt that began during
an outage would therefore be slow to notice that the outage is over. Short, frequent attempts notice it sooner.
"""

MAX_PUSHED_AUTHORS = 64
"""Maximum number of authors whose records are sent in one push.

Records of further authors are not pushed. Only a node that is catching up receives records from so many authors at
once, and the peers of such a node already have those records.
"""

MAX_INBOX = 32
"""Size of the *inbox*, the queue of messages whose records await admission. When it is full, senders must retry."""

MAX_ADMISSIONS = 8
"""Maximum number of inbox messages that are admitted concurrently."""

NUM_OWN_RECORD_PEERS = 8
"""Number of peers to ask for records signed with this node's key, to find out whether another node uses the key."""

MAX_SYNC_STATES = 32
"""Maximum number of peers whose exchange progress (`SyncState`) is kept.

Beyond this limit, the node forgets its progress with the peer that has been silent the longest.
"""


@dataclass(frozen=True, kw_only=True)
class GossipConfig:
    """Gossip settings.

    Attributes:
        period_s: Average time between two full reconciliations with a random peer.
        fanout: Number of peers that new records are pushed to.
    """

    period_s: float = 2.0
    fanout: int = 3


class GossipBackend:
    """The sync backend that exchanges records directly with peers."""

    def __init__(
        self,
        *,
        context: NodeContext,
        config: GossipConfig,
        make_hello: Callable[[], Hello],
        peers: PeerTable,
        transport: Transport,
        rng: random.Random,
    ) -> None:
        self._ledger, self._admission, self._clock = context.ledger, context.admission, context.clock
        self._own_id, self._offload = context.identity.id, context.offload
        self._config, self.make_hello, self._recomputer, self._peers = config, make_hello, context.recomputer, peers
        self._transport, self._rng, self._events = transport, rng, context.events
        self._has_new_records = asyncio.Event()
        self._updated_authors: dict[bytes, None] = {}
        # Has a key for each peer with an exchange in progress. The value lists authors to push after that exchange.
        self._active_exchanges: dict[bytes, dict[bytes, None]] = {}
        self._inbound: asyncio.Queue[tuple[Peer, tuple[bytes, ...], bool]] = asyncio.Queue()
        self._inbox_slots, self._admission_slots = FairSlots(MAX_INBOX), FairSlots(MAX_ADMISSIONS)
        self._recent_peers: OrderedDict[bytes, Peer] = OrderedDict()
        self.diverged: set[bytes] = set()

    def announce(self, records: Sequence[Record]) -> None:
        """Schedule a push of `records`.

        A push sends a peer whatever it lacks from the given authors, so this method remembers only the authors.
        """
        self._updated_authors.update(dict.fromkeys(record.author for record in records))
        self._has_new_records.set()

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._push_forever())
            group.create_task(self._reconcile_forever())
            group.create_task(self._admit_forever())

    async def _push_forever(self) -> None:
        """Push new records. Each peer gets its own task, so an unresponsive one does not delay the others."""
        async with asyncio.TaskGroup() as exchanges:
            while True:
                await self._has_new_records.wait()
                self._has_new_records.clear()
                authors, self._updated_authors = tuple(islice(self._updated_authors, MAX_PUSHED_AUTHORS)), {}
                for peer in self._pick_peers(self._config.fanout, MIN_CONTRIBUTORS):
                    exchanges.create_task(self.exchange(peer, authors))

    def _pick_peers(self, count: int, min_contributors: int) -> list[Peer]:
        """Pick up to `count` random peers.

        If this node is a contributor, the result includes at least `min_contributors` other contributors, provided that
        enough are known. Without this rule, an attacker's fake identities could make up the whole sample. A contributor
        that has been slow to deliver deltas does not count toward the minimum.
        """
        chosen = self._peers.choose(count)
        if not self._ledger.is_contributor(self._own_id):
            return chosen
        contributors = [peer for peer in chosen if self._is_fast_contributor(peer)]
        if len(contributors) < min_contributors:
            candidates = [peer for peer in self._peers.reachable() if self._is_fast_contributor(peer)]
            contributors = self._rng.sample(candidates, min(min_contributors, len(candidates)))
        return [*contributors, *(peer for peer in chosen if peer not in contributors)][:count]

    def _is_fast_contributor(self, peer: Peer) -> bool:
        peer_id = peer.address.id
        return self._ledger.is_contributor(peer_id) and peer_id not in self._admission.downlink.slow_peers

    async def _reconcile_forever(self) -> None:
        async with asyncio.TaskGroup() as exchanges:
            while True:
                await self._clock.sleep(self._config.period_s * self._rng.uniform(0.75, 1.25))
                await self._admission.wait_until_open()
                for peer, greet_timeout_s in self._choose_partners():
                    exchanges.create_task(self._reconcile(peer, greet_timeout_s))

    def _choose_partners(self) -> list[tuple[Peer, float | None]]:
        """Return this period's reconciliation partners, each with a greeting timeout (None: no greeting)."""
        chosen: dict[bytes, tuple[Peer, float | None]] = {}
        for peer in self._pick_peers(1, self._flip_coin(CONTRIBUTOR_PROBABILITY)):
            chosen[peer.address.id] = peer, REQUEST_TIMEOUT_S if self._flip_coin(GREET_PROBABILITY) else None
        if self._flip_coin(DISCOVERY_PROBABILITY):
            for peer in self._peers.choose(1, prefer_unreachable=True):
                chosen[peer.address.id] = peer, REQUEST_TIMEOUT_S
        if (lost := self._peers.choose_lost()) is not None:
            chosen[lost.address.id] = lost, REDIAL_TIMEOUT_S
        return [*chosen.values()]

    def _flip_coin(self, probability: float) -> bool:
        return self._rng.random() < probability

    async def _reconcile(self, peer: Peer, greet_timeout_s: float | None) -> None:
        """Compare the whole record set with a peer, greeting it first if `greet_timeout_s` is given."""
        if peer.address.id not in self._active_exchanges and (
            greet_timeout_s is None or await self.greet(peer.address, greet_timeout_s)
        ):
            peer.sync = SyncState()
            await self.exchange(peer)

    async def _admit_forever(self) -> None:
        """Admit the records that peers pushed. A peer that is slow to deliver deltas does not delay the others."""

        async def admit(peer: Peer, wires: tuple[bytes, ...], is_contributor: bool) -> None:
            async with self._admission_slots.slot(is_contributor=is_contributor):
                self._inbox_slots.release(is_contributor=is_contributor)
                await self._admission.admit(wires, peer.address)

        async with asyncio.TaskGroup() as admissions:
            while True:
                admissions.create_task(admit(*await self._inbound.get()))

    async def greet(self, address: PeerAddress, timeout_s: float = REQUEST_TIMEOUT_S) -> bool:
        """Send this node's address to a peer and learn of other peers. Return False if the greeting fails."""
        try:
            welcome = await greet(self._transport, address, self.make_hello(), timeout_s)
        except (PeerUnreachable, InvalidData) as error:
            self._events.emit(Failure(peer=address.id.hex(), summary="greeting failed", reason=str(error)))
            self._peers.record_failure(address.id)
            return False
        self._peers.record_greeting(address.id, welcome)
        for other in welcome.peers:
            self._peers.add(to_peer_address(other), secondhand=True)
        return True

    async def exchange(self, peer: Peer, authors: tuple[bytes, ...] = ()) -> bool:
        """Exchange sync messages with one peer until neither side has more to send.

        If the peer is new, or the last request to it failed, it may not know this node and is greeted first.

        Args:
            peer: The peer to sync with. If an exchange with it is in progress, `authors` are synced after that one.
            authors: Sync only these authors' records. If empty, sync the records of all authors.

        Returns:
            False if the exchange failed.
        """
        if (queued := self._active_exchanges.get(peer.address.id)) is not None:
            queued.update(dict.fromkeys(authors))
            return True
        queued = self._active_exchanges[peer.address.id] = {}
        try:
            succeeded = await self._exchange(peer, authors)
        finally:  # `Node.bootstrap` cancels an exchange that takes too long.
            del self._active_exchanges[peer.address.id]
        return succeeded and (not queued or await self.exchange(peer, tuple(queued)))

    async def fetch_own_records(self, timeout_s: float) -> None:
        """Ask reachable peers for records signed with this node's key, even if other exchanges are in progress."""
        peers = [*self._peers.reachable()]
        chosen = self._rng.sample(peers, min(NUM_OWN_RECORD_PEERS, len(peers)))
        if tasks := [asyncio.ensure_future(self._exchange(peer, (self._own_id,))) for peer in chosen]:
            done, pending = await asyncio.wait(tasks, timeout=timeout_s)
            for exchange in pending:
                exchange.cancel()
            for exchange in done:
                exchange.result()  # Propagate local disk errors.

    async def _exchange(self, peer: Peer, authors: tuple[bytes, ...]) -> bool:
        if authors:
            peer.sync = SyncState()
        try:
            if not peer.is_reachable and not await self.greet(peer.address):
                return False
            for _ in range(MAX_TURNS):
                peer.sync, message = generate_sync_message(self._ledger.replica, peer.sync, authors)
                if message is None:
                    break
                self._recomputer.report_sent(message.records)
                reply = await call_peer(self._transport, peer.address, message, SyncMessage, offload=self._offload)
                await self._handle_reply(peer, reply)
        except (PeerUnreachable, InvalidData) as error:
            self._events.emit(Failure(peer=peer.address.id.hex(), summary="sync failed", reason=str(error)))
            if isinstance(error, PeerRefused) and error.reason == "busy":
                peer.sync = SyncState()  # The peer is alive, but the records that it refused must be sent again.
            else:
                self._peers.record_failure(peer.address.id)
            return False
        self._peers.record_success(peer.address.id)
        return True

    def handle_sync(self, peer_id: bytes, message: SyncMessage) -> Message:
        """Return the reply to a peer's sync message, and queue the message's records for admission."""
        peer = self._peers.get(peer_id)
        if peer is None:
            return Refusal(reason="unknown peer", text="send a Hello message first")
        is_contributor = self._ledger.is_contributor(peer_id)
        if message.records and self._clock.monotonic_s() < peer.throttled_until_s:
            return Refusal(reason="busy", text="you recently sent an invalid record; try again in a minute")
        if message.records and not self._inbox_slots.is_available(is_contributor=is_contributor):
            return Refusal(reason="busy", text="too many records are awaiting admission; try again")
        self._compare_digests(peer, message)
        self._update_sync_state(peer, message)
        if message.records:
            self._inbox_slots.acquire_nowait(is_contributor=is_contributor)
            self._inbound.put_nowait((peer, message.records, is_contributor))
        peer.sync, reply = generate_sync_message(self._ledger.replica, peer.sync)
        if reply is None:
            replica = self._ledger.replica
            return SyncMessage(set_digest=replica.records.digest, accumulator_digest=replica.accumulator.digest)
        self._recomputer.report_sent(reply.records)
        return reply

    async def _handle_reply(self, peer: Peer, reply: SyncMessage) -> None:
        self._compare_digests(peer, reply)
        self._update_sync_state(peer, reply)
        if reply.records:
            await self._admission.admit(reply.records, peer.address)

    def _update_sync_state(self, peer: Peer, message: SyncMessage) -> None:
        """Update the peer's sync state.

        If more than `MAX_SYNC_STATES` peers have one, reset the state of the peer that has been silent the longest.
        """
        peer.sync = receive_sync_message(peer.sync, message)
        peer.last_seen_s, peer.set_digest = self._clock.monotonic_s(), message.set_digest
        self._recent_peers[peer.address.id] = peer
        self._recent_peers.move_to_end(peer.address.id)
        if len(self._recent_peers) > MAX_SYNC_STATES:
            self._recent_peers.popitem(last=False)[1].sync = SyncState()

    def _compare_digests(self, peer: Peer, message: SyncMessage) -> None:
        """Check whether the peer has the same records as this node but a different accumulator (sum of all deltas).

        Such a mismatch indicates a bug, faulty RAM or a malicious node, so it makes this node recompute its own sum.
        """
        local_digest = self._ledger.lookup_digest(message.set_digest)
        if message.accumulator_digest is None:
            return
        if local_digest in (None, message.accumulator_digest):
            self._ledger.confirm(message.set_digest)
            self.diverged.discard(peer.address.id)
            return
        if peer.address.id not in self.diverged:
            self.diverged = {peer_id for peer_id in self.diverged if self._peers.get(peer_id)} | {peer.address.id}
            self._events.emit(PeerDiverged(peer=peer.address.id.hex()))
        self._recomputer.report_mismatch()
