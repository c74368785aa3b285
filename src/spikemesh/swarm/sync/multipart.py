"""Download a large blob in parts from several peers (its *sources*) at once, and verify each part on arrival.

`downloader` comes here for a blob that is larger than a part, which has `PART_BYTES` (1 MiB). The blob's own hash
cannot verify a single part, so the download has three steps:

1. Every source is asked for its *part list*, which holds the hash of each part. Sources whose lists are identical form
   a group.
2. The parts are downloaded from one group. A peer that sends a part with the wrong hash is dropped, and the part is
   requested from another peer.
3. The assembled blob is checked against its hash. If it does not match, the part list was forged, so the whole group is
   dropped and the next group is tried. A forged list thus wastes a whole download, so groups with a *trusted* source,
   such as a member, come first.

Verified parts are kept in a `PartCache`, so an interrupted download resumes where it stopped.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TypeVar

from blake3 import blake3

from spikemesh.errors import BlobMissing, InvalidData, PeerRefused, PeerUnreachable, SpikemeshError, StoreCorrupt
from spikemesh.swarm.clock import Offload
from spikemesh.swarm.codec import PART_BYTES, BlobPart, GetBlob, GetPartHashes, PartHashes
from spikemesh.swarm.ledger.store_protocol import BlobStorage
from spikemesh.swarm.sync.rpc import MAX_TRANSFER_S, Transfers, call_peer
from spikemesh.swarm.transport import MemberCheck, PeerAddress, Transport
from spikemesh.utils.files.scratch import Blob, Scratch

Result = TypeVar("Result")

REQUESTS_PER_PEER = 4
"""Number of concurrent part requests per peer. This is enough to saturate a link."""

SLOW_PART_S = 15.0
"""A peer that takes longer for a part may finish it, but must not keep this node from turning to other peers."""

GRACE_S = 1.0
"""How much longer than expected a request may take before it is late. `wait_for_batch` waits this long too."""

MAX_CACHE_BYTES = 128 << 20

MIN_DISK_BYTES_PER_S = 20_000_000
"""The slowest rate at which a peer is expected to read a blob in order to list its parts."""


class MemoryPartCache:
    """Keeps the parts of incomplete blobs in memory, by hash. It evicts the oldest when it exceeds `max_bytes`."""

    def __init__(self, max_bytes: int = MAX_CACHE_BYTES) -> None:
        self._max_bytes = max_bytes
        self._num_bytes = 0
        self._parts: OrderedDict[bytes, bytes] = OrderedDict()

    async def get(self, digest: bytes) -> bytes | None:
        return self._parts.get(digest)

    async def add(self, digest: bytes, data: bytes) -> None:
        if digest not in self._parts:
            self._parts[digest] = data
            self._num_bytes += len(data)
        while self._num_bytes > self._max_bytes:
            _, oldest = self._parts.popitem(last=False)
            self._num_bytes -= len(oldest)

    async def discard(self, digest: bytes) -> None:
        self._num_bytes -= len(self._parts.pop(digest, b""))


class DiskPartCache:
    """Keeps the parts of an incomplete blob on disk, which lets a download resume after a crash.

    `discard` does nothing, because the parts are still needed if the node crashes before it has saved the assembled
    blob. Call `clear` to delete them after the blob is saved.

    `max_bytes` is the size of the expected download, so only parts from a forged part list can overfill the cache. If
    that happens, the cache is cleared. The running download is unaffected, because it has its own copy of its parts.
    """

    def __init__(self, pieces: BlobStorage, offload: Offload, max_bytes: int) -> None:
        self._pieces = pieces
        self._offload = offload
        self._max_bytes = max_bytes

    async def get(self, digest: bytes) -> bytes | None:
        try:
            return bytes(await self._offload(self._pieces.get, digest))
        except (BlobMissing, StoreCorrupt):
            return None

    async def add(self, digest: bytes, data: bytes) -> None:
        if self._pieces.total_bytes + len(data) > self._max_bytes:
            await self.clear()
        await self._offload(self._pieces.put_verified, digest, data)

    async def discard(self, digest: bytes) -> None:
        pass

    async def clear(self) -> None:
        """Delete all parts."""
        await self._offload(self._delete_all)

    def _delete_all(self) -> None:
        for digest in [*self._pieces.hashes()]:
            self._pieces.delete(digest)


PartCache = MemoryPartCache | DiskPartCache


async def wait_for_batch(tasks: Iterable[asyncio.Task[Result]]) -> set[asyncio.Task[Result]]:
    """Wait for the first task to finish, give the others `GRACE_S` more, and return all finished tasks."""
    done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    if not pending:
        return done
    also_done, _ = await asyncio.wait(pending, timeout=GRACE_S)
    return done | also_done


async def fetch_part(
    transport: Transport, peer: PeerAddress, digest: bytes, offset: int, length: int, num_bytes: int
) -> bytes:
    """Download `length` bytes of a blob of `num_bytes`. The caller must verify them, and limit the time."""
    message = GetBlob(hash=digest, offset=offset, length=length)
    part = await call_peer(transport, peer, message, BlobPart, MAX_TRANSFER_S)
    if part.total_bytes != num_bytes or len(part.data) != length:
        raise InvalidData(
            f"peer {peer} sent {len(part.data)} bytes of a {part.total_bytes}-byte blob, "
            f"expected {length} bytes of a {num_bytes}-byte blob"
        )
    return part.data


class MultipartDownload:
    """The download of one blob that has several parts.

    Args:
        slow_peers: The ids of the slow peers. A peer that lets a request time out is added, and the peers that have
            delivered the blob are removed.
    """

    def __init__(
        self,
        transport: Transport,
        digest: bytes,
        num_bytes: int,
        cache: PartCache,
        errors: list[SpikemeshError],
        folder: Path | None,
        slow_peers: set[bytes],
        transfers: Transfers,
        in_memory: bool = False,
    ) -> None:
        self._transport = transport
        self._digest = digest
        self._num_bytes = num_bytes
        self._cache = cache
        self._errors = errors
        self._slow_peers = slow_peers
        self._transfers = transfers
        self._senders = set[bytes]()  # The peers that have delivered a part.
        self._buffer = Scratch(num_bytes, folder, in_memory=in_memory)

    async def fetch(self, sources: Sequence[PeerAddress], is_trusted: MemberCheck) -> Blob | None:
        """Return the blob, or return None after appending the reasons for the failure to `errors`.

        The download starts with the sources whose part lists arrive first, without waiting for slower sources.
        But a list that no trusted source has sent is used only once every trusted source has answered or failed.
        """
        pending = {asyncio.create_task(self._fetch_part_hashes(peer)): peer for peer in sources}
        groups: dict[tuple[bytes, ...], list[PeerAddress]] = {}

        def has_trusted(peers: Iterable[PeerAddress]) -> bool:
            return any(is_trusted(peer.id) for peer in peers)

        try:
            while pending or groups:
                # Prefer a group with a trusted source, and then the largest one.
                best = max(groups, key=lambda hashes: (has_trusted(groups[hashes]), len(groups[hashes])), default=None)
                if best is not None and (has_trusted(groups[best]) or not has_trusted(pending.values())):
                    if await self._fetch_from_group(best, groups.pop(best)):
                        return self._buffer.view(0, self._num_bytes)
                    continue

                # No group can be used yet, so wait for more part lists.
                done = await wait_for_batch(pending)
                for task in [task for task in pending if task in done]:  # A set's order would differ between runs.
                    peer = pending.pop(task)
                    hashes = task.result()
                    if hashes is not None:
                        groups.setdefault(hashes, []).append(peer)
            return None
        finally:
            for task in pending:
                task.cancel()

    async def _fetch_from_group(self, hashes: tuple[bytes, ...], peers: list[PeerAddress]) -> bool:
        """Download from `peers`, which all sent the part list `hashes`. Return whether the buffer holds the blob."""
        # Copy the cached parts into the buffer, and download the others until all peers have failed.
        missing = []
        for index, part_hash in enumerate(hashes):
            data = await self._cache.get(part_hash)
            if data is None or len(data) != self._get_part_bytes(index):
                missing.append(index)
            else:
                self._buffer.write(index * PART_BYTES, data)
        active = {peer.id: peer for peer in peers}
        if not await self._download_parts(active, hashes, missing):
            return False

        # Each part matches the list, but only the hash of the whole blob shows that the list was not forged.
        state = blake3()
        for offset in range(0, self._num_bytes, PART_BYTES):
            state.update(self._buffer.read(offset, PART_BYTES))
            await asyncio.sleep(0)  # Hashing gigabytes at once would block the event loop.
        if state.digest() != self._digest:
            self._errors.append(InvalidData(f"{len(peers)} peers sent wrong part hashes for the blob"))
            return False
        for part_hash in hashes:
            await self._cache.discard(part_hash)
        self._slow_peers.difference_update(self._senders & active.keys())
        return True

    def _note_failure(self, peer: PeerAddress, error: PeerUnreachable | InvalidData) -> None:
        self._errors.append(error)
        if not isinstance(error, PeerRefused | InvalidData):  # An answer, even a bad one, has not cost much time.
            self._slow_peers.add(peer.id)

    async def _fetch_part_hashes(self, peer: PeerAddress) -> tuple[bytes, ...] | None:
        num_parts = (self._num_bytes + PART_BYTES - 1) // PART_BYTES
        request = GetPartHashes(hash=self._digest)
        try:
            async with self._transfers.limit(peer, 0, extra_s=self._num_bytes / MIN_DISK_BYTES_PER_S):
                reply = await call_peer(self._transport, peer, request, PartHashes, MAX_TRANSFER_S)
            if reply.total_bytes != self._num_bytes or len(reply.hashes) != num_parts:
                raise InvalidData(
                    f"peer {peer} sent a wrong part list: {len(reply.hashes)} parts, {reply.total_bytes} bytes"
                )
        except (PeerUnreachable, InvalidData) as error:
            self._note_failure(peer, error)
            return None
        return reply.hashes

    async def _download_parts(
        self, active: dict[bytes, PeerAddress], hashes: tuple[bytes, ...], missing: list[int]
    ) -> bool:
        """Download the `missing` parts into the buffer. Return False if all `active` peers have failed before that."""
        while active and missing:
            missing = await self._download_from_all(active, hashes, missing)
        return not missing

    async def _download_from_all(
        self, active: dict[bytes, PeerAddress], hashes: tuple[bytes, ...], missing: list[int]
    ) -> list[int]:
        """Download the `missing` parts from all `active` peers at once. Return the indices of those still missing."""
        requested_from: dict[int, set[bytes]] = {index: set() for index in missing}
        tasks = [
            asyncio.ensure_future(self._download_from_peer(peer, active, hashes, requested_from))
            for peer in [*active.values()]
            for _ in range(REQUESTS_PER_PEER)
        ]
        try:
            while tasks and requested_from:
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                tasks = [task for task in tasks if task not in done]
                for task in done:
                    task.result()
        finally:
            for task in tasks:  # Slow peers may still be sending parts that others have already delivered.
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        return list(requested_from)

    def _get_part_bytes(self, index: int) -> int:
        return min(PART_BYTES, self._num_bytes - index * PART_BYTES)

    async def _download_from_peer(
        self,
        peer: PeerAddress,
        active: dict[bytes, PeerAddress],
        hashes: tuple[bytes, ...],
        requested_from: dict[int, set[bytes]],
    ) -> None:
        """Download parts from `peer` until no part is missing or the peer fails.

        This first requests parts that no peer has been asked for. When none are left, it requests parts that
        other peers have been asked for but have not delivered, so that a slow peer cannot stall the download.

        Args:
            peer: The peer to download from.
            active: The peers that have not failed, by id.
            hashes: The part list.
            requested_from: Maps the index of each missing part to the ids of the peers that were asked for it.
        """
        while peer.id in active:
            candidates = [index for index, asked in requested_from.items() if peer.id not in asked]
            if not candidates:
                return
            index = min(candidates, key=lambda n: (len(requested_from[n]), n))
            requested_from[index].add(peer.id)
            try:
                data = await self._fetch_checked_part(peer, hashes, index)
            except (PeerUnreachable, InvalidData) as error:
                if active.pop(peer.id, None) is not None:
                    self._note_failure(peer, error)
                if index in requested_from:
                    requested_from[index].discard(peer.id)
                return
            if requested_from.pop(index, None) is not None:
                await self._store_part(peer, hashes, index, data)

    async def _fetch_checked_part(self, peer: PeerAddress, hashes: tuple[bytes, ...], index: int) -> bytes:
        offset = index * PART_BYTES
        length = self._get_part_bytes(index)
        async with self._transfers.limit(peer, length):
            data = await fetch_part(self._transport, peer, self._digest, offset, length, self._num_bytes)
        if blake3(data).digest() != hashes[index]:
            raise InvalidData(f"part {index} from peer {peer} does not match the part list")
        return data

    async def _store_part(self, peer: PeerAddress, hashes: tuple[bytes, ...], index: int, data: bytes) -> None:
        self._senders.add(peer.id)
        self._buffer.write(index * PART_BYTES, data)
        await self._cache.add(hashes[index], data)
