"""Large blobs download in parts from several peers, resume after failures, and are verified part by part."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from pathlib import Path

import pytest
from blake3 import blake3

from spikemesh.errors import PeerUnreachable
from spikemesh.swarm.clock import run_inline
from spikemesh.swarm.codec import (
    PART_BYTES,
    BlobPart,
    GetBlob,
    GetPartHashes,
    PartHashes,
    Refusal,
    decode_message,
    encode_message,
)
from spikemesh.swarm.store import BlobStore
from spikemesh.swarm.sync.downloader import fetch_blob
from spikemesh.swarm.sync.multipart import GRACE_S, DiskPartCache, MemoryPartCache, PartCache
from spikemesh.swarm.transport import PeerAddress
from testbed.simulator.fixtures import make_identity
from testbed.simulator.memory_transport import MemoryNetwork, MemoryTransport

BLOB = random.Random(5).randbytes(8 * PART_BYTES + 1234)
DIGEST = blake3(BLOB).digest()


class Server:
    """A peer that serves `data` for any hash. The `part` hook can modify each part or raise."""

    def __init__(self, data: bytes | None = BLOB, part: Callable[[GetBlob, bytes], bytes] = lambda _, d: d) -> None:
        self.data = data
        self.part = part
        self.sent: list[int] = []

    async def __call__(self, _peer: bytes, request: bytes) -> bytes:
        message = decode_message(request)
        if self.data is None:
            return encode_message(Refusal(reason="missing", text="not here"))
        if isinstance(message, GetPartHashes):
            starts = range(0, len(self.data), PART_BYTES)
            hashes = tuple(blake3(self.data[start : start + PART_BYTES]).digest() for start in starts)
            return encode_message(PartHashes(total_bytes=len(self.data), hashes=hashes))
        assert isinstance(message, GetBlob)
        data = self.part(message, self.data[message.offset : message.offset + message.length])
        self.sent.append(message.offset // PART_BYTES)
        return encode_message(BlobPart(data=data, total_bytes=len(self.data)))


async def download(
    servers: list[Server], cache: PartCache | None = None, blob: bytes = BLOB, delays_s: tuple[float, ...] = ()
) -> float:
    """Download `blob` from servers with these additional delays, check it, and return how long that has taken."""
    peers = [PeerAddress(id=make_identity(number + 1).id) for number in range(len(servers))]
    slow = {peer.id: delay_s for peer, delay_s in zip(peers, delays_s, strict=False)}
    network = MemoryNetwork(link=lambda sender, _receiver, _rng: 0.01 + slow.get(sender, 0.0))
    for peer, server in zip(peers, servers, strict=True):
        await MemoryTransport(network, id=peer.id).start(server)
    client = MemoryTransport(network, id=make_identity(0).id)
    await client.start(Server(None))
    start_s = asyncio.get_running_loop().time()
    assert await fetch_blob(client, peers, blake3(blob).digest(), len(blob), cache) == blob
    return asyncio.get_running_loop().time() - start_s


def make_failing_server(num_parts: int) -> Server:
    """Return a peer that delivers only the first parts."""

    def fail_midway(message: GetBlob, data: bytes) -> bytes:
        if message.offset >= num_parts * PART_BYTES:
            raise RuntimeError("gone")
        return data

    return Server(part=fail_midway)


async def test_all_peers_share_the_work() -> None:
    servers = [Server(), Server(), Server()]
    await download(servers)
    assert all(server.sent for server in servers)


async def test_failed_peer_is_replaced_with_few_repeated_parts() -> None:
    servers = [make_failing_server(2), Server()]
    await download(servers)
    assert len(servers[0].sent) + len(servers[1].sent) <= 9 + 2


@pytest.mark.parametrize("on_disk", [False, True])
async def test_interrupted_download_resumes(tmp_path: Path, on_disk: bool) -> None:
    in_memory = MemoryPartCache()

    def get_cache() -> PartCache:  # A new disk cache object simulates a restarted process.
        return (
            DiskPartCache(BlobStore(tmp_path / "parts", tmp_path / "corrupt"), run_inline, len(BLOB))
            if on_disk
            else in_memory
        )

    broken = make_failing_server(5)
    later = Server()
    with pytest.raises(PeerUnreachable, match="none of 1 peers delivered"):
        await download([broken], get_cache())
    await download([later], get_cache())
    assert not set(broken.sent) & set(later.sent)
    assert set(broken.sent) | set(later.sent) == set(range(9))
    first = await get_cache().get(blake3(BLOB[:PART_BYTES]).digest())
    # After success, the memory cache is emptied. The disk cache keeps its parts until `clear` is called.
    assert first == (BLOB[:PART_BYTES] if on_disk else None)
    if on_disk:
        parts = BlobStore(tmp_path / "parts", tmp_path / "corrupt")
        await DiskPartCache(parts, run_inline, len(BLOB)).clear()
        assert not parts.total_bytes


async def test_malicious_peer_is_dropped_at_its_first_wrong_part() -> None:
    attacker = Server(part=lambda message, data: bytes(len(data)))
    honest = Server()
    await download([attacker, honest])
    assert len(attacker.sent) <= 4 and sorted(set(honest.sent)) == list(range(9))


@pytest.mark.parametrize("num_attackers", [1, 3])
async def test_forged_part_list_is_detected_and_another_is_tried(num_attackers: int) -> None:
    attackers = [Server(data=bytes(len(BLOB))) for _ in range(num_attackers)]
    honest = Server()
    await download([*attackers, honest])
    with pytest.raises(PeerUnreachable, match="none of"):
        await download(attackers)


async def measure_download_s(delays_s: tuple[float, ...], num_bytes: int) -> float:
    blob = BLOB[:num_bytes]
    return await download([Server(blob) for _ in delays_s], blob=blob, delays_s=delays_s)


@pytest.mark.parametrize("num_bytes", [len(BLOB), 1234])
async def test_slow_peer_does_not_stall_a_download(num_bytes: int) -> None:
    quick = await measure_download_s((0.0,), num_bytes)
    for delays_s in ((0.0, 9.0), (9.0, 0.0), (9.0, 0.0, 9.0)):
        assert await measure_download_s(delays_s, num_bytes) <= quick + GRACE_S + 0.1
    # If all peers are slow, the download waits for them.
    assert 4.0 < await measure_download_s((4.0, 4.0), num_bytes) < 13.0


async def test_missing_blob_and_wrong_sized_part_list_raise() -> None:
    with pytest.raises(PeerUnreachable, match="not here"):
        await download([Server(None)])
    with pytest.raises(PeerUnreachable, match="wrong part list: 10 parts"):
        await download([Server(BLOB + BLOB[: 1 << 20])])


async def test_memory_cache_is_bounded() -> None:
    cache = MemoryPartCache(max_bytes=1000)
    parts = [bytes([number]) * 100 for number in range(100)]
    for data in parts * 2:
        await cache.add(blake3(data).digest(), data)
    assert [data for data in parts if await cache.get(blake3(data).digest())] == parts[90:]


async def test_disk_cache_is_bounded_without_breaking_the_download(tmp_path: Path) -> None:
    """The cache starts out filled with parts from forged part lists."""
    parts = BlobStore(tmp_path / "parts", tmp_path / "corrupt")
    cache = DiskPartCache(parts, run_inline, 2 * len(BLOB))
    peak_bytes = 0
    for number in range(20):
        data = random.Random(number).randbytes(PART_BYTES)
        await cache.add(blake3(data).digest(), data)
        peak_bytes = max(peak_bytes, parts.total_bytes)
    await download([Server()], cache)
    assert len(BLOB) < max(peak_bytes, parts.total_bytes) <= 2 * len(BLOB)
