"""Download blobs from peers.

A small blob is downloaded in one request. A blob larger than `PART_BYTES` is downloaded in parts from several peers
(its *sources*) at once, and each part is verified on arrival:

1. Every source is asked for its *part list*, which holds the hash of each part. Sources whose lists are identical form
   a group.
2. The parts are downloaded from one group. A peer that sends a part with the wrong hash is dropped, and the part is
   requested from another peer.
3. The assembled blob is checked against its hash. If it does not match, the part list was forged, so the whole group is
   dropped and the next group is tried. A forged list thus wastes a whole download, so groups with a *trusted* source,
   such as a member, come first.

Verified parts are kept in a `PartCache`, so an interrupted download resumes where it stopped.

A request for a small blob has a *deadline*, which is based on this node's estimated download speed. A source that
misses the deadline is marked as *slow*, and the next source is asked as well.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Protocol, TypeVar

from blake3 import blake3

from spikemesh.errors import BlobMissing, InvalidData, PeerRefused, PeerUnreachable, SpikemeshError, StoreCorrupt
from spikemesh.swarm.codec import PART_BYTES, BlobPart, GetBlob, GetPartHashes, PartHashes
from spikemesh.swarm.node.clock import Offload
from spikemesh.swarm.node.rpc import MIN_BYTES_PER_S, REQUEST_TIMEOUT_S, call_peer
from spikemesh.swarm.node.storage import BlobStorage
from spikemesh.swarm.transport import MemberCheck, PeerAddress, Transport
from spikemesh.utils.files.scratch import Blob, Scratch

Result = TypeVar("Result")

REQUESTS_PER_PEER = 4
"""Number of concurrent part requests per peer. This is enough to saturate a link."""

GRACE_S = 1.0
"""Slack that is added to the expected transfer time to get a deadline."""

MIN_WAIT_S = 1e-3

MAX_SHARING = 8
"""Maximum factor by which concurrent downloads can stretch a deadline.

Concurrent downloads share the link, so each gets more time. Without this limit, an attacker could stretch deadlines
indefinitely, by making this node request many blobs and never sending them.
"""

MAX_CACHE_BYTES = 128 << 20

MIN_DISK_BYTES_PER_S = 20_000_000
"""The slowest rate at which a peer is expected to read a blob in order to list its parts."""


class PartCache(Protocol):
    """Stores the parts of incomplete blobs by their hash."""

    async def get(self, digest: bytes) -> bytes | None: ...
    async def add(self, digest: bytes, data: bytes) -> None: ...
    async def discard(self, digest: bytes) -> None: ...


class MemoryPartCache:
    """A `PartCache` in memory. It evicts the oldest parts when it exceeds `max_bytes`."""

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
    """A `PartCache` on disk, which lets a download resume after a crash.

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


class Downlink:
    """Estimates this node's download speed, and tracks which peers are slow.

    Download deadlines follow the estimate. A peer is therefore not marked as slow when this node's own link is slow.
    """

    def __init__(self) -> None:
        self.slow_peers = set[bytes]()
        """Ids of the peers that missed the deadline of this node's latest blob request to them."""
        self._in_flight_bytes = 0
        self._bytes_per_s = float(MIN_BYTES_PER_S)

    def deadline_s(self, num_bytes: int) -> float:
        """Return how long a download may take, assuming that all current downloads share the link equally."""
        shared_bytes = min(self._in_flight_bytes + num_bytes, MAX_SHARING * num_bytes)
        return GRACE_S + shared_bytes / self._bytes_per_s

    async def wait_for_first(
        self, fetches: Collection[asyncio.Task[Result]], num_bytes: int
    ) -> set[asyncio.Task[Result]]:
        """Wait for the first of `fetches` to finish, and return the finished ones.

        Return an empty set if `deadline_s(num_bytes)` passes first. The deadline is extended when other downloads start
        in the meantime, because they share the link.
        """
        now_s = asyncio.get_running_loop().time
        start_s = now_s()
        done = set[asyncio.Task[Result]]()
        while not done:
            remaining_s = start_s + self.deadline_s(num_bytes) - now_s()
            if remaining_s <= MIN_WAIT_S:
                break
            done, _ = await asyncio.wait(fetches, timeout=remaining_s, return_when=asyncio.FIRST_COMPLETED)
        return done

    @contextlib.contextmanager
    def track(self, num_bytes: int) -> Iterator[None]:
        """Count `num_bytes` as in flight during the `with` block. When the block ends, update the speed estimate."""
        now_s = asyncio.get_running_loop().time
        start_s = now_s()
        self._in_flight_bytes += num_bytes
        try:
            yield
            self._update_rate(num_bytes, now_s() - start_s)
        except PeerUnreachable:
            if now_s() - start_s > REQUEST_TIMEOUT_S:  # The timeout may mean that our link became slower.
                self._bytes_per_s = max(MIN_BYTES_PER_S, self._bytes_per_s / 2)
            raise
        finally:
            self._in_flight_bytes -= num_bytes

    def _update_rate(self, num_bytes: int, elapsed_s: float) -> None:
        rate = num_bytes / max(elapsed_s, 1e-3)
        if rate > self._bytes_per_s:
            self._bytes_per_s = rate
        elif elapsed_s > GRACE_S:  # Ignore short transfers, whose low rate reflects latency and not a slow link.
            self._bytes_per_s = max(MIN_BYTES_PER_S, (self._bytes_per_s + rate) / 2)


async def fetch_blob(
    transport: Transport,
    sources: Sequence[PeerAddress],
    digest: bytes,
    num_bytes: int,
    cache: PartCache | None = None,
    downlink: Downlink | None = None,
    folder: Path | None = None,
    is_trusted: MemberCheck = lambda peer_id: False,
) -> Blob:
    """Download a blob from peers and verify its hash.

    Args:
        transport: The transport for the requests.
        sources: The peers to ask. For a small blob they are tried in order, with slow peers last.
        digest: The blob's BLAKE3 hash.
        num_bytes: The blob's exact size.
        cache: Keeps the parts of a large blob, so that a later call can resume the download.
        downlink: The speed estimate and the list of slow peers, shared between downloads.
        folder: Where a large blob is assembled (see `Scratch`).
        is_trusted: Returns whether a source's part list is preferred to those of other sources.

    Raises:
        PeerUnreachable: No source delivered the blob.
    """
    errors: list[SpikemeshError] = []
    if num_bytes > PART_BYTES:
        cache = cache or MemoryPartCache(max_bytes=0)  # It keeps nothing.
        download = _MultipartDownload(transport, digest, num_bytes, cache, errors, folder)
        data = await download.fetch(sources, is_trusted)
    else:
        data = await _fetch_small(transport, digest, num_bytes, sources, errors, downlink or Downlink())
    if data is not None:
        return data
    # The answer of a peer says more than the silence of another.
    answers = [error for error in errors if isinstance(error, PeerRefused | InvalidData)]
    reason = (answers or errors)[-1] if errors else "no peers are known"
    raise PeerUnreachable(
        f"none of {len(sources)} peers delivered blob {digest.hex()[:8]} ({num_bytes} bytes): {reason}"
    )


async def _fetch_small(
    transport: Transport,
    digest: bytes,
    num_bytes: int,
    sources: Sequence[PeerAddress],
    errors: list[SpikemeshError],
    downlink: Downlink,
) -> bytes | None:
    """Return the blob from the first source that delivers it. Try the next source when one fails or is late."""

    async def fetch(peer: PeerAddress) -> bytes | None:
        try:
            timeout_s = REQUEST_TIMEOUT_S + MAX_SHARING * num_bytes / MIN_BYTES_PER_S
            with downlink.track(num_bytes):
                data = await _fetch_part(transport, peer, digest, 0, num_bytes, num_bytes, timeout_s)
            if blake3(data).digest() == digest:
                return data
            errors.append(InvalidData(f"the blob from peer {peer} has the wrong hash"))
        except (PeerUnreachable, InvalidData) as error:
            errors.append(error)
        return None

    untried = sorted(sources, key=lambda peer: peer.id in downlink.slow_peers)
    in_flight = dict[asyncio.Task[bytes | None], bytes]()
    overdue = set[bytes]()
    try:
        while untried or in_flight:
            if untried:
                peer = untried.pop(0)
                in_flight[asyncio.create_task(fetch(peer))] = peer.id
            done = await downlink.wait_for_first(in_flight, num_bytes)
            if not done:
                overdue.update(in_flight.values())
                downlink.slow_peers.update(overdue)
            for task in done:
                peer_id = in_flight.pop(task)
                if peer_id not in overdue:
                    downlink.slow_peers.discard(peer_id)
                data = task.result()
                if data is not None:
                    return data
        return None
    finally:
        for task in in_flight:
            task.cancel()


async def wait_for_batch(tasks: Iterable[asyncio.Task[Result]]) -> set[asyncio.Task[Result]]:
    """Wait for the first task to finish, give the others `GRACE_S` more, and return all finished tasks."""
    done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    if not pending:
        return done
    also_done, _ = await asyncio.wait(pending, timeout=GRACE_S)
    return done | also_done


async def _fetch_part(
    transport: Transport,
    peer: PeerAddress,
    digest: bytes,
    offset: int,
    length: int,
    num_bytes: int,
    timeout_s: float | None = None,
) -> bytes:
    message = GetBlob(hash=digest, offset=offset, length=length)
    timeout_s = timeout_s or REQUEST_TIMEOUT_S + length / MIN_BYTES_PER_S
    part = await call_peer(transport, peer, message, BlobPart, timeout_s)
    if part.total_bytes != num_bytes or len(part.data) != length:
        raise InvalidData(
            f"peer {peer} sent {len(part.data)} bytes of a {part.total_bytes}-byte blob, "
            f"expected {length} bytes of a {num_bytes}-byte blob"
        )
    return part.data


class _MultipartDownload:
    """The download of one blob that has several parts."""

    def __init__(
        self,
        transport: Transport,
        digest: bytes,
        num_bytes: int,
        cache: PartCache,
        errors: list[SpikemeshError],
        folder: Path | None,
    ) -> None:
        self._transport = transport
        self._digest = digest
        self._num_bytes = num_bytes
        self._cache = cache
        self._errors = errors
        self._buffer = Scratch(num_bytes, folder)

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
                best = max(groups, key=lambda hashes: (has_trusted(groups[hashes]), len(groups[hashes])), default=None)
                if best is not None and (has_trusted(groups[best]) or not has_trusted(pending.values())):
                    if await self._fetch_from_group(best, groups.pop(best)):
                        return self._buffer.view(0, self._num_bytes)
                    continue
                for task in await wait_for_batch(pending):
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
        if not await self._fetch_parts(hashes, peers):
            return False
        if await self._compute_digest() != self._digest:
            self._errors.append(InvalidData(f"{len(peers)} peers sent wrong part hashes for the blob"))
            return False
        for part_hash in hashes:
            await self._cache.discard(part_hash)
        return True

    async def _compute_digest(self) -> bytes:
        state = blake3()
        for offset in range(0, self._num_bytes, PART_BYTES):
            state.update(self._buffer.read(offset, PART_BYTES))
            await asyncio.sleep(0)  # Hashing gigabytes at once would block the event loop.
        return state.digest()

    async def _fetch_part_hashes(self, peer: PeerAddress) -> tuple[bytes, ...] | None:
        num_parts = (self._num_bytes + PART_BYTES - 1) // PART_BYTES
        timeout_s = REQUEST_TIMEOUT_S + self._num_bytes / MIN_DISK_BYTES_PER_S
        try:
            reply = await call_peer(self._transport, peer, GetPartHashes(hash=self._digest), PartHashes, timeout_s)
            if reply.total_bytes != self._num_bytes or len(reply.hashes) != num_parts:
                raise InvalidData(
                    f"peer {peer} sent a wrong part list: {len(reply.hashes)} parts, {reply.total_bytes} bytes"
                )
        except (PeerUnreachable, InvalidData) as error:
            self._errors.append(error)
            return None
        return reply.hashes

    async def _fetch_parts(self, hashes: tuple[bytes, ...], peers: list[PeerAddress]) -> bool:
        """Fill the buffer with all parts. Return False if all `peers` fail while parts are still missing."""
        missing = await self._load_cached_parts(hashes)
        active = {peer.id: peer for peer in peers}
        while active and missing:
            missing = await self._download_from_all(active, hashes, missing)
        return not missing

    async def _load_cached_parts(self, hashes: tuple[bytes, ...]) -> list[int]:
        """Copy the cached parts into the buffer, and return the indices of the others."""
        missing = []
        for index, part_hash in enumerate(hashes):
            data = await self._cache.get(part_hash)
            if data is None or len(data) != self._get_part_bytes(index):
                missing.append(index)
            else:
                self._buffer.write(index * PART_BYTES, data)
        return missing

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
            offset = index * PART_BYTES
            length = self._get_part_bytes(index)
            try:
                data = await _fetch_part(self._transport, peer, self._digest, offset, length, self._num_bytes)
                if blake3(data).digest() != hashes[index]:
                    raise InvalidData(f"part {index} from peer {peer} does not match the peer's own part list")
            except (PeerUnreachable, InvalidData) as error:
                if active.pop(peer.id, None) is not None:
                    self._errors.append(error)
                if index in requested_from:
                    requested_from[index].discard(peer.id)
                return
            if requested_from.pop(index, None) is not None:
                self._buffer.write(offset, data)
                await self._cache.add(hashes[index], data)
