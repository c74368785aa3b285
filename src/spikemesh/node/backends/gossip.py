"""Gossip: new records are pushed to a few peers at once; now and then everything is compared with a random one.

Both are the same exchange of `next_message` and `receive`, because for a CRDT spreading news and repairing a loss are
the same thing. Demers et al., "Epidemic algorithms for replicated database maintenance" (1987).
"""

from __future__ import annotations

import asyncio
import random
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import islice

from spikemesh.codec import Hello, Message, Refused
from spikemesh.crdt import Record, SyncMessage, SyncState, next_message, receive
from spikemesh.errors import InvalidData, PeerRefused, PeerUnreachable
from spikemesh.node.backends.base import Context
from spikemesh.node.events import Diverged, Failed
from spikemesh.node.peers import Peer, PeerTable, address_of
from spikemesh.node.rpc import REQUEST_TIMEOUT_S, ask, greet
from spikemesh.transport import PeerAddress, Slots, Transport

MAX_TURNS = 64
"""Messages one side sends in one exchange at most; 64 of half a megabyte of records, the rest in the next one."""

GREET_SHARE = 0.5
"""Of the comparisons, so many begin with a greeting: it tells where this node is now, and where others are."""

STRANGER_SHARE = 0.25
"""In so many periods a peer that never answered is greeted too, if there is one: that is how peers are found."""

NUM_WORKING = 2
"""Of the peers to which a volunteer whose work counts sends news, at least so many are such too, if it knows them."""

WORKING_SHARE = 0.5
"""So many of its comparisons are with one of those."""

LOOK_FOR_S = 2.0
"""For a greeting of a peer that was lost. A connection that is tried while the network is cut and soon after it tells
nobody of its end: QUIC repeats its first packet after 1, 3 and 7 s. So rather try anew, once a period."""

MAX_NEWS = 64
"""Authors told of at once. Who learns of more in one go has caught up, and the others know them."""

MAX_INBOX = 32
"""Messages with records that wait to be taken in; a peer that finds no room comes again."""

MAX_ADMISSIONS = 8
"""Of these are taken in at once."""

NUM_ASKED = 8
"""Peers that are asked what they hold under this node's own key."""

MAX_TALKS = 32
"""Peers of whom is remembered what they said: those that said something last."""


@dataclass(frozen=True, kw_only=True)
class GossipConfig:
    """`period_s` between two comparisons with a random peer; news go to `fanout` peers at once."""

    period_s: float = 2.0
    fanout: int = 3


class Gossip:
    def __init__(
        self,
        *,
        context: Context,
        config: GossipConfig,
        hello: Callable[[], Hello],
        peers: PeerTable,
        transport: Transport,
        rng: random.Random,
    ) -> None:
        self._ledger, self._admission, self._clock = context.ledger, context.admission, context.clock
        self._me, self._offload = context.identity.id, context.offload
        self._config, self.hello, self._recount, self._peers = config, hello, context.recount, peers
        self._transport, self._rng, self._events = transport, rng, context.events
        self._news = asyncio.Event()
        self._fresh: dict[bytes, None] = {}
        self._busy: dict[bytes, dict[bytes, None]] = {}  # who is talked to, and news for afterwards
        self._arrived: asyncio.Queue[tuple[Peer, tuple[bytes, ...], bool]] = asyncio.Queue()
        self._inbox, self._admissions = Slots(MAX_INBOX), Slots(MAX_ADMISSIONS)
        self._talks: OrderedDict[bytes, Peer] = OrderedDict()
        self.diverged: set[bytes] = set()

    def announce(self, records: Sequence[Record]) -> None:
        """The push loop tells others whose records are new."""
        self._fresh.update(dict.fromkeys(record.author for record in records))
        self._news.set()

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._push_forever())
            group.create_task(self._reconcile_forever())
            group.create_task(self._admit_forever())

    async def _push_forever(self) -> None:
        """A peer that does not answer holds up nobody: there is one exchange per peer at most, each its own task."""
        async with asyncio.TaskGroup() as exchanges:
            while True:
                await self._news.wait()
                self._news.clear()
                news, self._fresh = tuple(islice(self._fresh, MAX_NEWS)), {}
                for peer in self._pick(self._config.fanout, NUM_WORKING):
                    exchanges.create_task(self.exchange(peer, news))

    def _pick(self, count: int, num_working: int) -> list[Peer]:
        """Random peers. If this node's work counts, that of `num_working` among them does too, where there are so many
        who send their deltas in time: chance may miss those among free keys, and what they tell each other would not
        arrive."""
        chosen = self._peers.choose(count)
        if not self._ledger.counts(self._me):
            return chosen
        working = [peer for peer in chosen if self._is_working(peer)]
        if len(working) < num_working:
            known = [peer for peer in self._peers.answering() if self._is_working(peer)]
            working = self._rng.sample(known, min(num_working, len(known)))
        return [*working, *(peer for peer in chosen if peer not in working)][:count]

    def _is_working(self, peer: Peer) -> bool:
        return self._ledger.counts(peer.address.id) and peer.address.id not in self._admission.line.late

    async def _reconcile_forever(self) -> None:
        async with asyncio.TaskGroup() as exchanges:
            while True:
                await self._clock.sleep(self._config.period_s * self._rng.uniform(0.75, 1.25))
                await self._admission.opened()
                for peer, greet_s in self._choose():
                    exchanges.create_task(self._reconcile(peer, greet_s))

    def _choose(self) -> list[tuple[Peer, float | None]]:
        """Whom to compare everything with now, each once, and how long to wait for its welcome if it is greeted."""
        chosen: dict[bytes, tuple[Peer, float | None]] = {}
        for peer in self._pick(1, self._happens(WORKING_SHARE)):
            chosen[peer.address.id] = peer, REQUEST_TIMEOUT_S if self._happens(GREET_SHARE) else None
        if self._happens(STRANGER_SHARE):
            for peer in self._peers.choose(1, strangers=True):
                chosen[peer.address.id] = peer, REQUEST_TIMEOUT_S
        if (lost := self._peers.choose_lost()) is not None:
            chosen[lost.address.id] = lost, LOOK_FOR_S
        return [*chosen.values()]

    def _happens(self, share: float) -> bool:
        return self._rng.random() < share

    async def _reconcile(self, peer: Peer, greet_s: float | None) -> None:
        """Compare everything, whatever was said before; with `greet_s`, greet first and wait so long."""
        if peer.address.id not in self._busy and (greet_s is None or await self.greet(peer.address, greet_s)):
            peer.sync = SyncState()
            await self.exchange(peer)

    async def _admit_forever(self) -> None:
        """Take in what peers brought of their own accord. One whose deltas are slow to come holds up no other."""

        async def admit(peer: Peer, wires: tuple[bytes, ...], counts: bool) -> None:
            async with self._admissions.slot(counts=counts):
                self._inbox.give_back(counts=counts)
                await self._admission.admit(wires, peer.address)

        async with asyncio.TaskGroup() as admissions:
            while True:
                admissions.create_task(admit(*await self._arrived.get()))

    async def greet(self, address: PeerAddress, timeout_s: float = REQUEST_TIMEOUT_S) -> bool:
        """Say who and where we are, learn who else takes part. False when there is no answer."""
        try:
            welcome = await greet(self._transport, address, self.hello(), timeout_s)
        except (PeerUnreachable, InvalidData) as error:
            self._events.tell(Failed(peer=address.id.hex(), doing="no welcome", why=str(error)))
            self._peers.failed(address.id)
            return False
        self._peers.met(address.id, welcome)
        for other in welcome.peers:
            self._peers.learn(address_of(other), hearsay=True)
        return True

    async def exchange(self, peer: Peer, news: tuple[bytes, ...] = ()) -> bool:
        """Talk to one peer until neither side has anything to say. False when it does not answer.

        With `news`, authors of new records, only of these; else of everything in which the two differ. A peer that was
        never met, or that failed since, may not know this node: it is greeted first.
        """
        if (waiting := self._busy.get(peer.address.id)) is not None:
            waiting.update(dict.fromkeys(news))
            return True
        waiting = self._busy[peer.address.id] = {}
        try:
            answered = await self._exchange(peer, news)
        finally:  # a newcomer waits only so long for its end
            del self._busy[peer.address.id]
        return answered and (not waiting or await self.exchange(peer, tuple(waiting)))

    async def hear_of_own(self, timeout_s: float) -> None:
        """Take in what the peers that answer hold under this node's key, whatever else is being said to them."""
        peers = [*self._peers.answering()]
        chosen = self._rng.sample(peers, min(NUM_ASKED, len(peers)))
        if asked := [asyncio.ensure_future(self._exchange(peer, (self._me,))) for peer in chosen]:
            ended, late = await asyncio.wait(asked, timeout=timeout_s)
            for exchange in late:
                exchange.cancel()
            for exchange in ended:
                exchange.result()  # raises what the own disk raised

    async def _exchange(self, peer: Peer, news: tuple[bytes, ...]) -> bool:
        if news:
            peer.sync = SyncState()
        try:
            if not peer.answered and not await self.greet(peer.address):
                return False
            for _ in range(MAX_TURNS):
                peer.sync, message = next_message(self._ledger.replica, peer.sync, news)
                if message is None:
                    break
                self._recount.told(message.records)
                reply = await ask(self._transport, peer.address, message, SyncMessage, offload=self._offload)
                await self._take(peer, reply)
        except (PeerUnreachable, InvalidData) as error:
            self._events.tell(Failed(peer=peer.address.id.hex(), doing="exchange broken off", why=str(error)))
            if isinstance(error, PeerRefused) and error.reason == "busy":
                peer.sync = SyncState()  # it lives, and what it did not take must be said again
            else:
                self._peers.failed(peer.address.id)
            return False
        self._peers.succeeded(peer.address.id)
        return True

    def answer_sync(self, peer_id: bytes, message: SyncMessage) -> Message:
        """The reply to a peer's message. What it brought is taken in afterwards, within bounds."""
        peer = self._peers.get(peer_id)
        if peer is None:
            return Refused(reason="stranger", text="say hello first")
        counts = self._ledger.counts(peer_id)
        if message.records and self._clock.monotonic_s() < peer.heard_from_s:
            return Refused(reason="busy", text="what you brought lately was no record; try again in a minute")
        if message.records and not self._inbox.has_room(counts=counts):
            return Refused(reason="busy", text="too many records are waiting to be taken in; try again")
        self._check(peer, message)
        self._hear(peer, message)
        if message.records:
            self._inbox.take(counts=counts)
            self._arrived.put_nowait((peer, message.records, counts))
        peer.sync, reply = next_message(self._ledger.replica, peer.sync)
        if reply is None:
            replica = self._ledger.replica
            return SyncMessage(set_digest=replica.records.digest, sum_digest=replica.sum.digest)
        self._recount.told(reply.records)
        return reply

    async def _take(self, peer: Peer, reply: SyncMessage) -> None:
        self._check(peer, reply)
        self._hear(peer, reply)
        if reply.records:
            await self._admission.admit(reply.records, peer.address)

    def _hear(self, peer: Peer, message: SyncMessage) -> None:
        """Remember what this peer says. Whoever has been quiet for longest is forgotten, which is always safe."""
        peer.sync = receive(peer.sync, message)
        peer.seen_s, peer.set_digest = self._clock.monotonic_s(), message.set_digest
        self._talks[peer.address.id] = peer
        self._talks.move_to_end(peer.address.id)
        if len(self._talks) > MAX_TALKS:
            self._talks.popitem(last=False)[1].sync = SyncState()

    def _check(self, peer: Peer, message: SyncMessage) -> None:
        """Same records and another sum: a bug, bad memory or a lie, here or there."""
        mine = self._ledger.vouch(message.set_digest)
        if message.sum_digest is None:
            return
        if mine in (None, message.sum_digest):
            self._ledger.confirm(message.set_digest)
            self.diverged.discard(peer.address.id)
            return
        if peer.address.id not in self.diverged:
            self.diverged = {peer_id for peer_id in self.diverged if self._peers.get(peer_id)} | {peer.address.id}
            self._events.tell(Diverged(peer=peer.address.id.hex()))
        self._recount.contradicted()
