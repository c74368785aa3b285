"""Tests for a joining node's download of the initial weights, from several peers over real sockets."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from blake3 import blake3
from msgspec.structs import replace

from spikemesh.errors import DataError, PeerUnreachable
from spikemesh.models.model_functions import LANGUAGE_MODEL
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.download.bootstrap import Contact, load_or_fetch_genesis
from spikemesh.run.folder import RunFolder
from spikemesh.run.startup import open_node
from spikemesh.swarm.codec import (
    PART_BYTES,
    BlobPart,
    GenesisReply,
    GetBlob,
    GetGenesis,
    GetPartHashes,
    Hello,
    PartHashes,
    Welcome,
    compute_run_id,
    decode_message,
    encode_genesis,
    encode_message,
    write_tensors,
)
from spikemesh.swarm.store import Store
from spikemesh.swarm.sync.peers import to_peer_info
from spikemesh.swarm.transport import PeerAddress
from spikemesh.swarm.transport.p2p import P2PTransport
from spikemesh.utils.coordinates import TensorSpec
from testbed.simulator import fixtures
from testbed.simulator.fixtures import INVITE, make_identity

NUM_COORDINATES = 1_300_000
THETA0 = np.random.default_rng(3).standard_normal(NUM_COORDINATES, np.float32)
INITIAL_WEIGHTS = write_tensors({"theta0": THETA0})
NUM_PARTS = -(-len(INITIAL_WEIGHTS) // PART_BYTES)
GENESIS = replace(
    fixtures.GENESIS,
    founder=make_identity(1).id,
    tensors=(TensorSpec("w", (NUM_COORDINATES,), NUM_COORDINATES, False),),
    init_hash=blake3(INITIAL_WEIGHTS).digest(),
    init_bytes=len(INITIAL_WEIGHTS),
)


class FakePeer:
    """A fake peer that serves the run, lists `others` as its peers, and sends only the parts that `sends` allows."""

    def __init__(self, number: int, others: tuple[PeerAddress, ...], sends: Callable[[int], bool]) -> None:
        self.transport = P2PTransport(secret_key=make_identity(number).secret, bind="127.0.0.1:0")
        self.others = others
        self.sends = sends
        self.sent: list[int] = []

    async def __call__(self, _peer: bytes, request: bytes) -> bytes:
        match decode_message(request):
            case GetGenesis():
                return encode_message(GenesisReply(data=encode_genesis(GENESIS)))
            case Hello():
                return encode_message(Welcome(peers=tuple(map(to_peer_info, self.others))))
            case GetPartHashes():
                parts = (INITIAL_WEIGHTS[n : n + PART_BYTES] for n in range(0, len(INITIAL_WEIGHTS), PART_BYTES))
                hashes = tuple(blake3(part).digest() for part in parts)
                return encode_message(PartHashes(total_bytes=len(INITIAL_WEIGHTS), hashes=hashes))
            case GetBlob(offset=offset, length=length) if self.sends(offset // PART_BYTES):
                self.sent.append(offset // PART_BYTES)
                return encode_message(
                    BlobPart(data=INITIAL_WEIGHTS[offset : offset + length], total_bytes=len(INITIAL_WEIGHTS))
                )
        raise RuntimeError("no more")


async def join(folder: Path, contact: PeerAddress) -> None:
    run_contact = Contact(compute_run_id(GENESIS), (contact,))
    async with open_node(
        RunFolder(folder), NodeConfig(bind="127.0.0.1:0"), model=LANGUAGE_MODEL, contact=run_contact
    ) as session:
        assert session.initial_weights["theta0"][:].tobytes() == THETA0.tobytes()


def count_pieces(folder: Path) -> int:
    with Store.open(folder, create=False) as store:
        return len([*store.pieces.hashes()])


@pytest.mark.long
def test_interrupted_download_resumes_from_another_peer(tmp_path: Path) -> None:
    async def scenario() -> None:
        contact = FakePeer(1, (), lambda number: number < 3)
        await contact.transport.start(contact)
        other = FakePeer(2, (), lambda _: True)
        await other.transport.start(other)
        try:
            with pytest.raises(PeerUnreachable, match=r"initial weights: none of 1 peers delivered.*Try again"):
                await join(tmp_path, contact.transport.address)
            assert count_pieces(tmp_path) == len(contact.sent) == 3
            contact.others = (other.transport.address,)
            contact.sends = lambda _: False
            await join(tmp_path, contact.transport.address)
            assert sorted(contact.sent + other.sent) == list(range(NUM_PARTS))
            assert count_pieces(tmp_path) == 0
            await join(tmp_path, contact.transport.address)  # Nothing is left to download.
            assert len(contact.sent + other.sent) == NUM_PARTS
        finally:
            await contact.transport.close()
            await other.transport.close()

    asyncio.run(scenario())


def test_node_that_refuses_the_run_has_not_introduced_itself(tmp_path: Path) -> None:
    """A peer keeps dialing each node that has greeted it, and passes its address on."""
    peer = PeerAddress(id=make_identity(1).id, addresses=("127.0.0.1:1",))
    transport = mock.AsyncMock(address=PeerAddress(id=make_identity(2).id, addresses=("127.0.0.1:2",)))
    transport.request.return_value = encode_message(GenesisReply(data=encode_genesis(GENESIS)))
    contact = Contact(compute_run_id(GENESIS), (peer,), INVITE)
    refuse = mock.Mock(side_effect=DataError("there is no dataset"))
    with pytest.raises(DataError):
        asyncio.run(load_or_fetch_genesis(RunFolder(tmp_path), transport, [], contact, refuse))
    assert [type(decode_message(call.args[1])) for call in transport.request.call_args_list] == [GetGenesis] * 2


@pytest.mark.parametrize("has_invite", [True, False])
def test_failures_of_several_sources_make_one_message_with_each_remedy_once(has_invite: bool) -> None:
    async def fail(*_: object) -> None:
        raise PeerUnreachable("it has no address.")

    peers = tuple(PeerAddress(id=make_identity(number).id, addresses=("127.0.0.1:1",)) for number in (1, 2))
    contact = Contact(bytes(32), peers, INVITE if has_invite else None)
    fetch = load_or_fetch_genesis(RunFolder(Path("/nonexistent")), mock.Mock(), [], contact)
    with mock.patch("spikemesh.run.download.bootstrap.fetch_genesis", fail), pytest.raises(PeerUnreachable) as raised:
        asyncio.run(fetch)
    message = str(raised.value)
    assert ".." not in message and message.count("fresh ticket") == message.count("--bucket") == has_invite
    assert message.count("Try again later") == (not has_invite)
