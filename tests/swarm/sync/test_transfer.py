"""Large blobs download in parts from several peers, resume after failures, and are verified part by part."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any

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
from testbed.simulator import run_in_virtual_time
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


def run_with_servers(
    servers: list[Server],
    scenario: Callable[[MemoryTransport, list[PeerAddress]], Awaitable[Any]],
    delays_s: tuple[float, ...] = (),
) -> Any:
    slow = {make_identity(n + 1).id: delay_s for n, delay_s in enumerate(delays_s)}

    def link(sender: bytes, receiver: bytes, rng: random.Random) -> float:
        return 0.01 + slow.get(sender, 0.0)

    async def main() -> Any:
        network = MemoryNetwork(link=link)
        client = MemoryTransport(network, id=make_identity(0).id)
        await client.start(Server(None))
        others = [MemoryTransport(network, id=make_identity(n + 1).id) for n in range(len(servers))]
        for transport, server in zip(others, servers, strict=True):
            await transport.start(server)
        try:
            return await scenario(client, [transport.address for transport in others])
        finally:
            for transport in (client, *others):
                await transport.close()

    coroutine: Coroutine[Any, Any, Any] = main()
    return run_in_virtual_time(coroutine)


def test_all_peers_share_the_work() -> None:
    servers = [Server(), Server(), Server()]
    assert run_with_servers(servers, lambda client, peers: fetch_blob(client, peers, DIGEST, len(BLOB))) == BLOB
    assert all(server.sent for server in servers)


def test_failed_peer_is_replaced_with_few_repeated_parts() -> None:
    async def scenario(client: MemoryTransport, peers: list[PeerAddress]) -> bytes:
        return await fetch_blob(client, peers, DIGEST, len(BLOB))

    def fail_midway(message: GetBlob, data: bytes) -> bytes:
        if message.offset >= 2 * PART_BYTES:
            raise RuntimeError("gone")
        return data

    servers = [Server(part=fail_midway), Server()]
    assert run_with_servers(servers, scenario) == BLOB
    assert len(servers[0].sent) + len(servers[1].sent) <= 9 + 2


@pytest.mark.parametrize("on_disk", [False, True])
def test_interrupted_download_resumes(tmp_path: Path, on_disk: bool) -> None:
    in_memory = MemoryPartCache()

    def get_cache() -> PartCache:  # A new disk cache object simulates a restarted process.
        return (
            DiskPartCache(BlobStore(tmp_path / "parts", tmp_path / "corrupt"), run_inline, len(BLOB))
            if on_disk
            else in_memory
        )

    def fail_midway(message: GetBlob, data: bytes) -> bytes:
        if message.offset >= 5 * PART_BYTES:
            raise RuntimeError("gone")
        return data

    async def scenario(client: MemoryTransport, peers: list[PeerAddress]) -> bytes:
        return await fetch_blob(client, peers, DIGEST, len(BLOB), get_cache())

    broken = Server(part=fail_midway)
    later = Server()
    with pytest.raises(PeerUnreachable, match="none of 1 peers delivered"):
        run_with_servers([broken], scenario)
    assert run_with_servers([later], scenario) == BLOB
    assert not set(broken.sent) & set(later.sent)
    assert set(broken.sent) | set(later.sent) == set(range(9))
    first = run_in_virtual_time(get_cache().get(blake3(BLOB[:PART_BYTES]).digest()))
    # After success, the memory cache is emptied. The disk cache keeps its parts until `clear` is called.
    assert first == (BLOB[:PART_BYTES] if on_disk else None)
    if on_disk:
        parts = BlobStore(tmp_path / "parts", tmp_path / "corrupt")
        run_in_virtual_time(DiskPartCache(parts, run_inline, len(BLOB)).clear())
        assert not parts.total_bytes


def test_malicious_peer_is_dropped_at_its_first_wrong_part() -> None:
    attacker = Server(part=lambda message, data: bytes(len(data)))
    honest = Server()
    assert (
        run_with_servers([attacker, honest], lambda client, peers: fetch_blob(client, peers, DIGEST, len(BLOB))) == BLOB
    )
    assert len(attacker.sent) <= 4 and sorted(set(honest.sent)) == list(range(9))


@pytest.mark.parametrize("num_attackers", [1, 3])
def test_forged_part_list_is_detected_and_another_is_tried(num_attackers: int) -> None:
    attackers = [Server(data=bytes(len(BLOB))) for _ in range(num_attackers)]
    honest = Server()
    assert (
        run_with_servers([*attackers, honest], lambda client, peers: fetch_blob(client, peers, DIGEST, len(BLOB)))
        == BLOB
    )
    with pytest.raises(PeerUnreachable, match="none of"):
        run_with_servers(attackers, lambda client, peers: fetch_blob(client, peers, DIGEST, len(BLOB)))


def measure_download_s(delays_s: tuple[float, ...], num_bytes: int) -> float:
    """Return the virtual time needed to download `num_bytes` from peers with these delays."""
    blob = BLOB[:num_bytes]

    async def scenario(client: MemoryTransport, peers: list[PeerAddress]) -> float:
        loop = asyncio.get_running_loop()
        start_s = loop.time()
        assert await fetch_blob(client, peers, blake3(blob).digest(), num_bytes) == blob
        return loop.time() - start_s

    return float(run_with_servers([Server(blob) for _ in delays_s], scenario, delays_s))


@pytest.mark.parametrize("num_bytes", [len(BLOB), 1234])
def test_slow_peer_does_not_stall_a_download(num_bytes: int) -> None:
    quick = measure_download_s((0.0,), num_bytes)
    for delays_s in ((0.0, 9.0), (9.0, 0.0), (9.0, 0.0, 9.0)):
        assert measure_download_s(delays_s, num_bytes) <= quick + GRACE_S + 0.1
    assert 4.0 < measure_download_s((4.0, 4.0), num_bytes) < 13.0  # If all peers are slow, the download waits for them.


def test_missing_blob_and_wrong_sized_part_list_raise() -> None:
    with pytest.raises(PeerUnreachable, match="not here"):
        run_with_servers([Server(None)], lambda client, peers: fetch_blob(client, peers, DIGEST, len(BLOB)))
    with pytest.raises(PeerUnreachable, match="wrong part list: 10 parts"):
        run_with_servers(
            [Server(BLOB + BLOB[: 1 << 20])], lambda client, peers: fetch_blob(client, peers, DIGEST, len(BLOB))
        )


def test_memory_cache_is_bounded() -> None:
    async def scenario() -> list[int]:
        cache = MemoryPartCache(max_bytes=1000)
        parts = [bytes([number]) * 100 for number in range(100)]
        for data in parts * 2:
            await cache.add(blake3(data).digest(), data)
        return [number for number, data in enumerate(parts) if await cache.get(blake3(data).digest())]

    assert run_in_virtual_time(scenario()) == list(range(90, 100))


def test_disk_cache_is_bounded_without_breaking_the_download(tmp_path: Path) -> None:
    """The cache starts out filled with parts from forged part lists."""
    parts = BlobStore(tmp_path / "parts", tmp_path / "corrupt")
    peak_bytes = 0

    async def scenario(client: MemoryTransport, peers: list[PeerAddress]) -> bytes:
        nonlocal peak_bytes
        cache = DiskPartCache(parts, run_inline, 2 * len(BLOB))
        for number in range(20):
            data = random.Random(number).randbytes(PART_BYTES)
            await cache.add(blake3(data).digest(), data)
            peak_bytes = max(peak_bytes, parts.total_bytes)
        blob = await fetch_blob(client, peers, DIGEST, len(BLOB), cache)
        peak_bytes = max(peak_bytes, parts.total_bytes)
        return blob

    assert run_with_servers([Server()], scenario) == BLOB
    assert len(BLOB) < peak_bytes <= 2 * len(BLOB)
