"""Download blobs from peers and buckets.

Any source will do, because the result is verified against its hash. A running node calls `Downloader.download`, which
tries both peers and buckets. `fetch_blob` is the half that asks peers. It gets a small blob in one request, and leaves
one above `PART_BYTES` (1 MiB) to `multipart`.

A request for a small blob has a *deadline*, which is based on this node's estimated download speed. A source that
misses the deadline is marked as *slow*, and the next source is asked as well. For a large blob, all sources are asked
at once, and one is marked as slow if a request to it times out.

A guest of a public run may find all of its sources busy, and must then look for other guests to download from. It
therefore leaves a blob of any size to `relaying`.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Protocol, TypeVar

from blake3 import blake3

from spikemesh.errors import InvalidData, PeerRefused, PeerUnreachable, SpikemeshError, TransportError
from spikemesh.swarm.clock import Offload
from spikemesh.swarm.codec import PART_BYTES
from spikemesh.swarm.sync.multipart import GRACE_S, MemoryPartCache, MultipartDownload, PartCache, fetch_part
from spikemesh.swarm.sync.peers import PeerTable
from spikemesh.swarm.sync.relaying import NUM_CANDIDATES, RelayedDownload, SourceSearch, compute_patience_s
from spikemesh.swarm.sync.rpc import MIN_BYTES_PER_S, REQUEST_TIMEOUT_S, Transfers
from spikemesh.swarm.transport import MemberCheck, PeerAddress, Transport
from spikemesh.utils.files.scratch import Blob

Result = TypeVar("Result")

MIN_WAIT_S = 1e-3

MAX_SHARING = 8
"""Maximum factor by which concurrent downloads can stretch a deadline.

Concurrent downloads share the link, so each gets more time. Without this limit, an attacker could stretch deadlines
indefinitely, by making this node request many blobs and never sending them.
"""

MAX_OTHER_SOURCES = 3
"""Number of random peers to ask for a blob, in addition to those that are expected to have it."""

MAX_SLOW_PEERS = 1024
"""Maximum number of peers that are remembered as slow. Slow peers are asked for a delta last."""


class BlobSource(Protocol):
    """A source of blobs other than a peer, such as a bucket."""

    async def fetch_blob(self, digest: bytes, num_bytes: int) -> Blob:
        """Download the blob with this hash and length, or raise `TransportError` if it is unavailable."""


Source = PeerAddress | BlobSource


def describe_source(source: Source) -> str:
    """Return a peer's key in hex or a bucket's URL, for the field `peer` of a notice."""
    return source.id.hex() if isinstance(source, PeerAddress) else str(source)


class Downlink:
    """Estimates this node's download speed, and tracks which peers are slow.

    Download deadlines follow the estimate. A peer is therefore not marked as slow when this node's own link is slow.
    """

    def __init__(self) -> None:
        self.slow_peers = set[bytes]()
        """Ids of the peers that missed the deadline of this node's latest blob request to them."""
        self.transfers = Transfers()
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
        """Raise the estimate at once, but lower it only halfway, because the sender may have been the slow side."""
        rate = num_bytes / max(elapsed_s, 1e-3)
        if rate > self._bytes_per_s:
            self._bytes_per_s = rate
        elif elapsed_s > GRACE_S:  # Ignore short transfers, whose low rate reflects latency and not a slow link.
            self._bytes_per_s = max(MIN_BYTES_PER_S, (self._bytes_per_s + rate) / 2)


class Downloader:
    """Downloads the blobs of one node, from any source.

    Args:
        folder: The folder for the temporary file in which a large blob is assembled.
        is_guest: Returns whether this node is a non-member of a public run.

    Attributes:
        num_downloaded_bytes: The total size of the blobs that have been downloaded.
    """

    def __init__(
        self,
        transport: Transport,
        peers: PeerTable,
        offload: Offload,
        folder: Path | None,
        rng: random.Random,
        is_guest: Callable[[], bool],
    ) -> None:
        self._transport = transport
        self._peers = peers
        self._offload = offload
        self._folder = folder
        self._part_cache = MemoryPartCache()
        self.downlink = Downlink()
        self.buckets: list[BlobSource] = []
        self._rng = rng
        self._is_guest = is_guest
        self.num_downloaded_bytes = 0

    def estimate_queueing_s(self, num_bytes: int) -> float:
        """Return how long this node may have to wait for a free source of a blob, although nobody withholds it."""
        return compute_patience_s(num_bytes) if self._is_guest() else 0.0

    async def download(
        self,
        digest: bytes,
        num_bytes: int,
        sources: Sequence[Source],
        *,
        ask_others: bool = True,
        cache: PartCache | None = None,
        in_memory: bool = False,
    ) -> Blob:
        """Download a blob and verify its hash.

        With `ask_others`, some random peers and all buckets are asked as well if `sources` do not deliver. `cache`
        keeps the parts of a large blob for the next attempt, instead of this node's cache in memory. `in_memory` spares
        the disk a blob that the node will not store.

        Raises:
            TransportError: Nobody delivered the blob.
        """
        peers = [source for source in sources if isinstance(source, PeerAddress)]
        stores = [source for source in sources if not isinstance(source, PeerAddress)]
        if ask_others:
            peers += self._peers.sample(MAX_OTHER_SOURCES, exclude=peers[0].id if peers else b"")
            stores += self.buckets
        peers = list({peer.id: peer for peer in peers}.values())  # Ask each source only once.
        stores = list(dict.fromkeys(stores))

        if len(self.downlink.slow_peers) > MAX_SLOW_PEERS:
            self.downlink.slow_peers.clear()
        search = None
        if self._is_guest():
            list_relays = partial(self._peers.sample_non_members, NUM_CANDIDATES if ask_others else 0)
            search = SourceSearch(num_bytes, list_relays, self._peers.is_member, self.downlink.slow_peers, self._rng)
        from_peers = partial(
            fetch_blob,
            self._transport,
            peers,
            cache=cache or self._part_cache,
            downlink=self.downlink,
            folder=self._folder,
            in_memory=in_memory,
            is_trusted=self._peers.is_member,
            search=search,
        )

        # Begin with the kind of source that the caller has named first, peers or buckets, and fall back on the other.
        fetchers: list[Callable[[bytes, int], Awaitable[Blob]]] = [store.fetch_blob for store in stores]
        if isinstance(sources[0], PeerAddress):
            fetchers.insert(0, from_peers)
        else:
            fetchers.append(from_peers)
        errors = []
        for fetch in fetchers:
            try:
                blob = await fetch(digest, num_bytes)
                # `fetch_blob` has checked the hash of what peers sent.
                if fetch is not from_peers and await self._offload(_compute_hash, blob) != digest:
                    raise TransportError(f"blob {digest.hex()[:8]} has the wrong hash")
                self.num_downloaded_bytes += num_bytes
                return blob
            except TransportError as error:
                errors.append(error)
        raise errors[0]


def _compute_hash(blob: Blob) -> bytes:
    return blake3(blob).digest()


class OverdueFetches:
    """Downloads that `Admission` lets run past their deadline. Above `max_bytes` in total, the oldest is canceled."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._num_bytes = dict[asyncio.Future[Blob | None], int]()

    async def wait_for(self, fetch: asyncio.Future[Blob | None], num_bytes: int) -> Blob | None:
        """Return the result of `fetch`. Raise `PeerUnreachable` if it is canceled to make room for a newer download."""
        if fetch.done():
            return fetch.result()
        self._num_bytes[fetch] = num_bytes
        try:
            while sum(self._num_bytes.values()) > self._max_bytes and len(self._num_bytes) > 1:
                oldest = next(iter(self._num_bytes))
                del self._num_bytes[oldest]
                oldest.cancel()
            await asyncio.wait([fetch])
            if fetch.cancelled():
                raise PeerUnreachable("the delta download was overdue and was canceled in favor of newer downloads")
            return fetch.result()
        finally:
            self._num_bytes.pop(fetch, None)
            fetch.cancel()


async def fetch_blob(
    transport: Transport,
    sources: Sequence[PeerAddress],
    digest: bytes,
    num_bytes: int,
    cache: PartCache | None = None,
    downlink: Downlink | None = None,
    folder: Path | None = None,
    in_memory: bool = False,
    is_trusted: MemberCheck = lambda peer_id: False,
    search: SourceSearch | None = None,
) -> Blob:
    """Download a blob from peers and verify its hash.

    Args:
        transport: The transport for the requests.
        sources: The peers to ask. For a small blob they are tried in order, with slow peers last.
        digest: The blob's BLAKE3 hash.
        num_bytes: The blob's exact size.
        cache: Keeps the parts of a large blob, so that a later call can resume the download.
        downlink: The speed estimate and the list of slow peers, shared between downloads.
        folder: The folder for the temporary file in which a large blob is assembled.
        is_trusted: Returns whether to prefer a peer's word on the hashes of a large blob's parts.
        in_memory: Whether to assemble a large blob in memory instead.
        search: Finds further sources for a guest of a public run, if `sources` are busy.

    Raises:
        PeerRefused: A trusted source has the blob, but has been busy for too long.
        PeerUnreachable: No source delivered the blob.
    """
    errors: list[SpikemeshError] = []
    downlink = downlink or Downlink()
    if search is not None or num_bytes > PART_BYTES:
        cache = cache or MemoryPartCache(max_bytes=0)  # It keeps nothing.
        make_download = MultipartDownload if search is None else partial(RelayedDownload, search)
        download = make_download(
            transport, digest, num_bytes, cache, errors, folder, downlink.slow_peers, downlink.transfers, in_memory
        )
        data = await download.fetch(sources, is_trusted)
    else:
        data = await _fetch_small(transport, digest, num_bytes, sources, errors, downlink)
    if data is not None:
        return data
    if search is not None and search.has_trusted_holder:
        raise PeerRefused(f"all peers that have blob {digest.hex()[:8]} ({num_bytes} bytes) are busy", "busy")
    # Report a peer's refusal or wrong data if there is one, because that explains more than another peer's timeout.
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
            # This node's own link may be the slow one, and be shared by the downloads from other peers.
            extra_s = MAX_SHARING * num_bytes / MIN_BYTES_PER_S
            with downlink.track(num_bytes):
                async with downlink.transfers.limit(peer, num_bytes, extra_s):
                    data = await fetch_part(transport, peer, digest, 0, num_bytes, num_bytes)
            if blake3(data).digest() == digest:
                return data
            raise InvalidData(f"the blob from peer {peer} has the wrong hash")
        except (PeerUnreachable, InvalidData) as error:
            errors.append(error)
        return None

    # Ask one more peer whenever a request fails or misses its deadline. Late requests keep running, and the first valid
    # reply wins. A peer stops being slow once it answers in time.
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
