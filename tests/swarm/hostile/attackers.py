"""Attackers that are not nodes, and so send only what a test tells them to. By default they use real sockets."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Coroutine, Sequence
from typing import Any

from blake3 import blake3
from msgspec.structs import replace

from spikemesh.errors import PeerRefused, PeerUnreachable
from spikemesh.swarm.codec import BlobPart, GetBlob, Hello, Refusal, Welcome, decode_message, encode_message
from spikemesh.swarm.crdt import Record, Roster, SyncMessage
from spikemesh.swarm.crdt.manifest import LOWEST_RANK
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.sync.peers import to_peer_info
from spikemesh.swarm.sync.rpc import call_peer
from spikemesh.swarm.transport import PeerAddress, Transport
from spikemesh.swarm.transport.base import HEADER, FrameKind
from spikemesh.swarm.transport.binding import IROH_ERRORS
from spikemesh.swarm.transport.p2p import P2PTransport
from testbed.hang import HANG_S
from testbed.simulator.fixtures import GENESIS, RUN_ID, make_identity, make_update
from tests.swarm.hostile.attacks import agree_with

PAUSE_S = 10.0
RETRY_S = 0.2
LONG_BYTES = 16 << 20
EMPTY_MESSAGE = SyncMessage(
    roster_digest=Roster.initial(GENESIS, RUN_ID).digest,
    rank=LOWEST_RANK,
    set_digest=bytes(32),
    accumulator_digest=bytes(32),
)


@contextlib.asynccontextmanager
async def in_background(*work: Coroutine[None, None, None]) -> AsyncIterator[None]:
    """Run coroutines in the background during the block, and re-raise their errors at the end."""
    tasks = [asyncio.ensure_future(coroutine) for coroutine in work]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result


class Attacker:
    """A key that listens during an `async with` block. It claims to have the same records as every peer.

    Attributes:
        blobs: The blobs that it serves, by hash. It never answers a request for any other blob.
        requested: The (peer id, blob hash) pairs of these unanswered requests.
    """

    def __init__(
        self, number: int, run_id: bytes, invite: Identity | None = None, transport: Transport | None = None
    ) -> None:
        self._number = number
        self._run_id = run_id
        self._invite = invite
        self.identity = make_identity(number)
        self.transport = transport or P2PTransport(secret_key=self.identity.secret, bind="127.0.0.1:0")
        self.blobs = dict[bytes, bytes]()
        self.requested = set[tuple[bytes, bytes]]()

    async def __aenter__(self) -> Attacker:
        await self.transport.start(self._answer)
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.transport.close()

    async def run(self, *work: Coroutine[None, None, None]) -> None:
        """Serve requests while running `work`."""
        async with self:
            await asyncio.gather(*work)

    async def _answer(self, peer_id: bytes, request: bytes) -> bytes:
        match decode_message(request):
            case Hello():
                return encode_message(Welcome(peers=()))
            case SyncMessage() as message:
                return encode_message(agree_with(message))
            case GetBlob(hash=digest) if digest in self.blobs:
                return encode_message(BlobPart(data=self.blobs[digest], total_bytes=len(self.blobs[digest])))
            case GetBlob(hash=digest):
                self.requested.add((peer_id, digest))
                await asyncio.Event().wait()
        return encode_message(Refusal(reason="no", text="no"))

    def sign(self, seq: int, delta: bytes, *, is_served: bool = True, **fields: Any) -> Record:
        """Return a validly signed record that claims `delta`. `fields` are other fields of `Update`."""
        if is_served:
            self.blobs[blake3(delta).digest()] = delta
        return make_update(self._number, seq, delta=delta, invite=self._invite, run_id=self._run_id, **fields)[0]

    async def send(self, to: PeerAddress, message: SyncMessage) -> SyncMessage:
        """Greet a peer and send it `message`, retrying while the peer is busy or too slow to answer."""
        async with asyncio.timeout(HANG_S):
            while True:
                try:
                    await self._greet(to)
                    return await call_peer(self.transport, to, message, SyncMessage)
                except PeerRefused as error:
                    if error.reason != "busy":
                        raise
                except PeerUnreachable:
                    pass
                await asyncio.sleep(RETRY_S)

    async def push(self, to: PeerAddress, wires: Sequence[bytes]) -> None:
        """Push encoded records to a peer, as gossip does."""
        await self.send(to, replace(EMPTY_MESSAGE, records=tuple(wires)))

    async def hold_connection(self, to: PeerAddress) -> None:
        """Keep a connection open, and reconnect whenever it is closed."""
        while True:
            with contextlib.suppress(PeerUnreachable):
                await self._greet(to)
            await asyncio.sleep(PAUSE_S)

    async def withhold_delta(self, to: PeerAddress) -> None:
        """Announce an update and never deliver its delta."""
        record = self.sign(1, b"never sent %d" % self._number, is_served=False)
        await self.push(to, [record.wire])
        await self.hold_connection(to)

    async def stall_requests(self, to: PeerAddress) -> None:
        """Open as many large requests as the peer allows, and never finish them."""
        while True:
            with contextlib.suppress(PeerUnreachable, *IROH_ERRORS):
                await self._greet(to)
                connection = self.transport._pool.newest(to.id)  # type: ignore[attr-defined]
                streams = []  # Dropping a stream would close it.
                while connection is not None:  # The peer may have closed it already.
                    streams.append(await connection._quic.open_bi())
                    await streams[-1].send().write_all(HEADER.pack(FrameKind.REQUEST, LONG_BYTES) + b"x")
            await asyncio.sleep(PAUSE_S)

    async def _greet(self, to: PeerAddress) -> None:
        hello = Hello(run_id=self._run_id, address=to_peer_info(self.transport.address))
        await call_peer(self.transport, to, hello, Welcome)
