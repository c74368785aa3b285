"""Attackers that use real sockets: a full node that a test can manipulate, and lightweight Sybil identities."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Coroutine, Sequence
from pathlib import Path

from spikemesh.codec import GetBlob, Hello, Refusal, Welcome, decode_message, encode_message
from spikemesh.crdt import Record, Replica, SyncMessage
from spikemesh.errors import PeerRefused, PeerUnreachable
from spikemesh.node import Node, call_peer, to_peer_info
from spikemesh.run.join import prepare_join
from spikemesh.run.session import connect_to_run, open_node
from spikemesh.sim.fixtures import make_identity
from spikemesh.transport import PeerAddress, Transport
from spikemesh.transport.base import HEADER, FrameKind
from spikemesh.transport.binding import IROH_ERRORS
from spikemesh.transport.p2p import P2PTransport
from tests.hostile.attacks import ATTACKER, agree_with, forge_contribution

ANY_PORT = "127.0.0.1:0"
PAUSE_S = 10.0
LONG_BYTES = 16 << 20


@contextlib.asynccontextmanager
async def run_attacker_node(root: Path, ticket: str, number: int = ATTACKER) -> AsyncIterator[Node]:
    """Run a real node with identity `number` in this process. It behaves honestly until a test modifies it."""
    folder = root / f"attacker-{number}"
    folder.mkdir()
    (folder / "identity.key").write_bytes(make_identity(number).secret)
    plan = prepare_join(ticket, folder, {"bind": ANY_PORT, "train": False})
    async with (
        open_node(plan.folder, plan.config, contact=plan.contact) as session,
        in_background(session.node.run()),
    ):
        await connect_to_run(session, plan.contact)
        yield session.node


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


async def claim_records(attacker: Node, *records: Record) -> None:
    """Make the attacker hold and announce these records without having their deltas."""
    replica = attacker.ledger.replica
    await attacker.admission.adopt(Replica(replica.records.insert(records), replica.accumulator))
    attacker.gossip.announce(records)


async def push_with_retry(transport: Transport, to: PeerAddress, wires: Sequence[bytes]) -> None:
    """Push encoded records to a peer as gossip does, retrying while the peer refuses them."""
    message = SyncMessage(set_digest=bytes(32), records=tuple(wires))
    while True:
        try:
            await call_peer(transport, to, message, SyncMessage)
            return
        except PeerRefused:
            await asyncio.sleep(PAUSE_S)


class Sybil:
    """A fake identity that agrees with every peer and has no data. `requested` holds (peer id, blob hash) pairs."""

    def __init__(self, number: int, run_id: bytes, transport: Transport | None = None) -> None:
        self._number, self._run_id = number, run_id
        self._transport = transport or P2PTransport(secret_key=make_identity(number).secret, bind=ANY_PORT)
        self.requested = set[tuple[bytes, bytes]]()

    async def _answer(self, peer_id: bytes, request: bytes) -> bytes:
        match decode_message(request):
            case Hello():
                return encode_message(Welcome(peers=()))
            case SyncMessage() as message:
                return encode_message(agree_with(message))
            case GetBlob() as blob_request:
                self.requested.add((peer_id, blob_request.hash))
                await asyncio.Event().wait()
        return encode_message(Refusal(reason="no", text="no"))

    async def run(self, *work: Coroutine[None, None, None]) -> None:
        """Serve requests while running `work`, until canceled."""
        await self._transport.start(self._answer)
        try:
            await asyncio.gather(*work)
        finally:
            await self._transport.close()

    async def hold_connection(self, to: PeerAddress) -> None:
        """Keep a connection open, and reconnect whenever it is closed."""
        while True:
            with contextlib.suppress(PeerUnreachable):
                await self._hello(to)
            await asyncio.sleep(PAUSE_S)

    async def withhold_delta(self, to: PeerAddress) -> None:
        """Announce a contribution and never deliver its delta."""
        record = forge_contribution(b"never sent %d" % self._number, 1, author=self._number, run_id=self._run_id)
        while True:
            with contextlib.suppress(PeerUnreachable):
                await self._hello(to)
                await push_with_retry(self._transport, to, [record.wire])
                break
        await self.hold_connection(to)

    async def stall_requests(self, to: PeerAddress) -> None:
        """Open as many large requests as the peer allows, and never finish them."""
        while True:
            with contextlib.suppress(PeerUnreachable, *IROH_ERRORS):
                await self._hello(to)
                connection = self._transport._pool.newest(to.id)  # type: ignore[attr-defined]
                streams = []  # Dropping a stream would close it.
                while True:
                    streams.append(await connection._quic.open_bi())
                    await streams[-1].send().write_all(HEADER.pack(FrameKind.REQUEST, LONG_BYTES) + b"x")
            await asyncio.sleep(PAUSE_S)

    async def _hello(self, to: PeerAddress) -> None:
        await call_peer(
            self._transport, to, Hello(run_id=self._run_id, address=to_peer_info(self._transport.address)), Welcome
        )
