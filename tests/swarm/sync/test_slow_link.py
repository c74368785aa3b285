"""Downloads continue over slow links, and a slow peer holds up nobody who has a faster one."""

from __future__ import annotations

import asyncio
import random

import pytest
from blake3 import blake3
from msgspec.structs import replace

from spikemesh.errors import PeerUnreachable
from spikemesh.swarm.codec import (
    PART_BYTES,
    BlobPart,
    GenesisReply,
    Refusal,
    compute_run_id,
    decode_message,
    encode_genesis,
    encode_message,
)
from spikemesh.swarm.sync.downloader import Downlink, fetch_blob
from spikemesh.swarm.sync.relaying import MAX_LANES, SourceSearch
from spikemesh.swarm.sync.rpc import fetch_genesis
from spikemesh.swarm.transport import PeerAddress
from testbed.simulator import run_in_virtual_time
from testbed.simulator.bandwidth import LimitedNetwork, LimitedTransport
from testbed.simulator.fixtures import GENESIS
from tests.swarm.sync.test_transfer import BLOB, DIGEST, Server

BYTES_PER_S = 62_500
FLOOR_BYTES_PER_S = 16 * 1024
"""The rate that docs/design/limits.md promises."""
DELTA_BYTES = 300_000
PEERS = [PeerAddress(id=bytes([number]) * 32) for number in range(8)]
BLOBS = {blake3(blob).digest(): blob for blob in (bytes([number]) * DELTA_BYTES for number in range(8))}


@pytest.mark.parametrize("num_at_once", [1, 8])
async def test_deltas_download_over_a_slow_link(num_at_once: int) -> None:
    async def serve(_peer: bytes, request: bytes) -> bytes:
        return encode_message(BlobPart(data=BLOBS[decode_message(request).hash], total_bytes=DELTA_BYTES))

    network = LimitedNetwork(bytes_per_s=1e7, rng=random.Random(0))
    for peer in PEERS:
        await LimitedTransport(network, peer.id).start(serve)
    transport = network.transports[PEERS[-1].id]
    transport.download_bytes_per_s = BYTES_PER_S
    downlink = Downlink()
    for _ in range(2):  # The second pass uses the speed measured in the first.
        digests = [*BLOBS][:num_at_once]
        fetches = [fetch_blob(transport, PEERS[:5], digest, DELTA_BYTES, downlink=downlink) for digest in digests]
        assert await asyncio.gather(*fetches) == [BLOBS[digest] for digest in digests]


async def test_genesis_with_a_large_tokenizer_arrives_at_the_floor_rate() -> None:
    genesis = replace(GENESIS, model_files=bytes(3 << 20))

    async def stay_silent(_peer: bytes, _request: bytes) -> bytes:
        return await asyncio.Future()

    async def serve(_peer: bytes, request: bytes) -> bytes:
        if compute_run_id(genesis) not in request:
            return encode_message(Refusal(reason="run", text="another run"))
        return encode_message(GenesisReply(data=encode_genesis(genesis)))

    network = LimitedNetwork(bytes_per_s=FLOOR_BYTES_PER_S, rng=random.Random(0))
    receiver = LimitedTransport(network, PEERS[0].id)
    await receiver.start(serve)
    await LimitedTransport(network, PEERS[1].id).start(serve)
    assert await fetch_genesis(receiver, PEERS[1], compute_run_id(genesis)) == genesis
    await LimitedTransport(network, PEERS[2].id).start(stay_silent)
    with pytest.raises(PeerUnreachable, match="within 10 s"):
        await fetch_genesis(receiver, PEERS[2], compute_run_id(genesis))


async def download(rates_bytes_per_s: list[float], *, num_at_once: int = 1, is_guest: bool = False) -> float:
    """Download a blob of nine parts from peers with these upload rates, and return how long that takes."""
    network = LimitedNetwork(bytes_per_s=1e7, rng=random.Random(0))
    receiver = LimitedTransport(network, b"receiver".ljust(32))
    await receiver.start(Server(None))
    peers = PEERS[: len(rates_bytes_per_s)]
    for peer, bytes_per_s in zip(peers, rates_bytes_per_s, strict=True):
        sender = LimitedTransport(network, peer.id)
        sender.upload_bytes_per_s = bytes_per_s
        await sender.start(Server())
    downlink = Downlink()

    def list_others() -> list[PeerAddress]:
        return peers[MAX_LANES:]

    async def fetch() -> None:
        search = SourceSearch(len(BLOB), list_others, lambda _: True, downlink.slow_peers, random.Random(0))
        search = search if is_guest else None
        assert await fetch_blob(receiver, peers[:MAX_LANES], DIGEST, len(BLOB), None, downlink, search=search) == BLOB

    await asyncio.gather(*(fetch() for _ in range(num_at_once)))
    return asyncio.get_running_loop().time()


@pytest.mark.parametrize("is_guest", [False, True])
@pytest.mark.parametrize(("bytes_per_s", "num_at_once"), [(BYTES_PER_S, 1), (1.05 * FLOOR_BYTES_PER_S, 3)])
def test_transfers_continue_while_their_total_rate_exceeds_the_floor(
    bytes_per_s: float, num_at_once: int, is_guest: bool
) -> None:
    duration_s = run_in_virtual_time(download([bytes_per_s], num_at_once=num_at_once, is_guest=is_guest))
    assert duration_s < 1.2 * num_at_once * len(BLOB) / bytes_per_s


@pytest.mark.parametrize("is_guest", [False, True])
def test_transfer_below_the_floor_fails(is_guest: bool) -> None:
    with pytest.raises(PeerUnreachable):
        run_in_virtual_time(download([0.8 * FLOOR_BYTES_PER_S], is_guest=is_guest))


def test_slow_relays_do_not_keep_a_guest_from_a_fast_one() -> None:
    slow_bytes_per_s = 2.0 * FLOOR_BYTES_PER_S
    duration_s = run_in_virtual_time(download([slow_bytes_per_s] * MAX_LANES + [1e7], is_guest=True))
    assert duration_s < 2 * PART_BYTES / slow_bytes_per_s
