"""Liars over real sockets: the library's whole node, which a test makes lie, and keys that only take up room."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Coroutine, Sequence
from pathlib import Path

from spikemesh.codec import GetBlob, Hello, Refused, Welcome, decode_message, encode_message
from spikemesh.crdt import Record, Replica, SyncMessage
from spikemesh.errors import PeerRefused, PeerUnreachable
from spikemesh.node import Node, Signer, ask, info_of
from spikemesh.run.join import prepare
from spikemesh.run.open import enter_run, open_node
from spikemesh.sim.fixtures import identity
from spikemesh.transport import PeerAddress, Transport
from spikemesh.transport.base import HEADER, Kind
from spikemesh.transport.binding import FOREIGN_ERRORS
from spikemesh.transport.p2p import P2PTransport
from tests.hostile.moves import LIAR, naming

ANYWHERE = "127.0.0.1:0"
PAUSE_S = 10.0
LONG_BYTES = 16 << 20


@contextlib.asynccontextmanager
async def taking_part(place: Path, ticket: str, number: int = LIAR) -> AsyncIterator[Node]:
    """An honest node of this process, with the key `number`, until the test makes it say something else."""
    folder = place / f"liar-{number}"
    folder.mkdir()
    (folder / "identity.key").write_bytes(identity(number).secret)
    Signer.begin(folder, identity(number))
    joining = prepare(ticket, folder, {"bind": ANYWHERE, "train": False})
    async with (
        open_node(joining.folder, joining.settings, contact=joining.contact) as opened,
        beside(opened.node.run()),
    ):
        await enter_run(opened, joining.contact)
        yield opened.node


@contextlib.asynccontextmanager
async def beside(*work: Coroutine[None, None, None]) -> AsyncIterator[None]:
    """It goes on while the block does. What failed meanwhile is raised at the end."""
    tasks = [asyncio.ensure_future(one) for one in work]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result


async def claim(liar: Node, *records: Record) -> None:
    """Hold these records without a delta of them, and tell everybody."""
    replica = liar.ledger.replica
    await liar.admission.adopt(Replica(replica.records.insert(records), replica.sum))
    liar.gossip.announce(records)


async def tell(transport: Transport, to: PeerAddress, wires: Sequence[bytes]) -> None:
    """Send records of its own accord, as gossip does, and again while there is no room for them."""
    message = SyncMessage(set_digest=bytes(32), records=tuple(wires))
    while True:
        try:
            await ask(transport, to, message, SyncMessage)
            return
        except PeerRefused:
            await asyncio.sleep(PAUSE_S)


class Key:
    """A free key that agrees with everybody and has nothing. `asked` says who wanted which blobs of it."""

    def __init__(self, number: int, run_id: bytes, transport: Transport | None = None) -> None:
        self._number, self._run_id = number, run_id
        self._transport = transport or P2PTransport(secret_key=identity(number).secret, bind=ANYWHERE)
        self.asked = set[tuple[bytes, bytes]]()

    async def _answer(self, peer_id: bytes, request: bytes) -> bytes:
        match decode_message(request):
            case Hello():
                return encode_message(Welcome(peers=()))
            case SyncMessage() as message:
                return encode_message(SyncMessage(set_digest=message.set_digest, sum_digest=message.sum_digest))
            case GetBlob() as wanted:
                self.asked.add((peer_id, wanted.hash))
                await asyncio.Event().wait()
        return encode_message(Refused(reason="no", text="no"))

    async def run(self, *work: Coroutine[None, None, None]) -> None:
        """Be there, and do that, until cancelled."""
        await self._transport.start(self._answer)
        try:
            await asyncio.gather(*work)
        finally:
            await self._transport.close()

    async def hold(self, to: PeerAddress) -> None:
        """A connection for ever, and another one whenever it is closed."""
        while True:
            with contextlib.suppress(PeerUnreachable):
                await self._hello(to)
            await asyncio.sleep(PAUSE_S)

    async def announce_a_delta(self, to: PeerAddress) -> None:
        """A contribution whose delta it never sends."""
        record = naming(b"never sent %d" % self._number, 1, author=self._number, run_id=self._run_id)
        while True:
            with contextlib.suppress(PeerUnreachable):
                await self._hello(to)
                await tell(self._transport, to, [record.wire])
                break
        await self.hold(to)

    async def announce_bodies(self, to: PeerAddress) -> None:
        """Of long requests nothing but the beginning, as many as are taken at a time."""
        while True:
            with contextlib.suppress(PeerUnreachable, *FOREIGN_ERRORS):
                await self._hello(to)
                link = self._transport._pool.newest(to.id)  # type: ignore[attr-defined]
                held = []  # whoever lets go of a stream ends it
                while True:
                    held.append(await link.connection.open_bi())
                    await held[-1].send().write_all(HEADER.pack(Kind.REQUEST, LONG_BYTES) + b"x")
            await asyncio.sleep(PAUSE_S)

    async def _hello(self, to: PeerAddress) -> None:
        await ask(self._transport, to, Hello(run_id=self._run_id, address=info_of(self._transport.address)), Welcome)
