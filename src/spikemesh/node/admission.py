"""Validate incoming records and add them to the ledger, which is this node's stored copy of the run.

A *record* is a signed contribution, which adds a weight update to the model, or a signed retraction, which removes
contributions. Its *author* is the key that signed it. A contribution contains only the hash of its encoded update (its
*delta*). The delta is downloaded separately as a *blob*, which means data that is identified by its hash.

Records come from peers or from *buckets* (shared storage). Each record is *admitted* in these steps:

1. Decode the record and verify its signature.
2. Download and validate the deltas that must be added to the model or subtracted from it.
3. Write the deltas and the record to disk.
4. Add the record to the node's in-memory state (its *replica*). Only now can it be forwarded to other peers.

A *wire* is the signed, encoded form of a record, and its BLAKE3 hash is the record's id. The *announcer* of a record is
the peer or bucket that sent the record to this node. The *sender* of a delta is the source that this node expects to
deliver the delta, which is normally the announcer.

Each delta download has a deadline, based on the delta's size and this node's estimated download speed. A download that
misses its deadline is *overdue* but keeps running, and the peer that it is waiting for is marked as *slow*.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence, Set
from functools import partial
from itertools import islice
from typing import Literal, Protocol
from weakref import WeakValueDictionary

from blake3 import blake3

from spikemesh.codec import PART_BYTES, decode_record, max_delta_bytes
from spikemesh.crdt import Contribution, Record, Replica
from spikemesh.errors import (
    AccumulatorFull,
    BlobMissing,
    BlobPruned,
    InvalidData,
    PeerUnreachable,
    StoreCorrupt,
    TransportError,
)
from spikemesh.node.clock import Offload
from spikemesh.node.events import DeltaMissing, EventBus, ImportantFailure, RecordRejected, SnapshotUnverified
from spikemesh.node.ledger import Ledger
from spikemesh.node.peers import PeerTable
from spikemesh.node.transfer import Downlink, MemoryPartCache, fetch_blob, wait_for_batch
from spikemesh.transport import FairSlots, PeerAddress, Transport

MAX_FETCHES = 8
"""Maximum number of concurrent delta downloads, not counting overdue ones."""
MAX_FETCHES_PER_SENDER = 4
"""Maximum number of concurrent downloads from one sender.

A slow sender gets only one download at a time, because it may be withholding its deltas on purpose.
"""
MAX_OVERDUE_BYTES = 256 << 20
"""Maximum total size of the overdue downloads in progress. Each download counts as at least `PART_BYTES`."""
MAX_BATCH_RECORDS = 64
"""Maximum number of records per database transaction. Batching speeds up downloading a long history."""
MAX_OTHER_SOURCES = 3
"""Number of random peers to ask for a delta, in addition to the record's announcer and author."""
MAX_REJECTED = 65_536
"""Maximum number of invalid records to remember, so that they are not validated again."""
MAX_MISSING_DELTAS = 1024
MAX_SLOW_PEERS = 1024
"""Maximum number of peers that are remembered as slow. Slow peers are asked for a delta last."""


RejectedPart = Literal["record", "delta"]
"""The part that failed validation: the signed record itself, or the delta that it refers to."""


class BlobSource(Protocol):
    """A source of deltas other than a peer, such as a bucket."""

    async def fetch_blob(self, digest: bytes, num_bytes: int) -> bytes:
        """Download the blob with this hash and length, or raise `TransportError` if it is unavailable."""


class OverdueFetches:
    """Overdue downloads that are still running. The oldest is canceled when their total size exceeds `max_bytes`."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes, self._num_bytes = max_bytes, dict[asyncio.Future[bytes | None], int]()

    async def wait_for(self, fetch: asyncio.Future[bytes | None], num_bytes: int) -> bytes | None:
        """Return the result of `fetch`. Raise `PeerUnreachable` if it is canceled to make room for a newer download."""
        if fetch.done():
            return fetch.result()
        self._num_bytes[fetch] = num_bytes
        try:
            while sum(self._num_bytes.values()) > self._max_bytes and len(self._num_bytes) > 1:
                self._num_bytes.pop(oldest := next(iter(self._num_bytes)))
                oldest.cancel()
            await asyncio.wait([fetch])
            if fetch.cancelled():
                raise PeerUnreachable("the delta download was overdue and was canceled in favor of newer downloads")
            return fetch.result()
        finally:
            self._num_bytes.pop(fetch, None)
            fetch.cancel()


class _Claims:
    """The record ids that one task is processing. A claim stops other tasks from repeating the same work."""

    def __init__(self, all_claimed: set[bytes]) -> None:
        self._all, self.own = all_claimed, set[bytes]()

    def try_claim(self, record_id: bytes) -> bool:
        """Claim a record id. Return False if it is already claimed."""
        if record_id in self._all:
            return False
        self._all.add(record_id)
        self.own.add(record_id)
        return True

    def release(self, *record_ids: bytes) -> None:
        self._all.difference_update(record_ids)
        self.own.difference_update(record_ids)


class Admission:
    """The single entry point for changes to the ledger. A lock serializes the changes.

    Args:
        offload: Runs blocking work outside the event loop.
        on_insert: Called with the inserted records after each insert.
        on_behind: Called with the announcer of a record when peers reply that they no longer store the record's delta.
            Without the delta, this node needs a *snapshot*, which is a copy of a peer's records and merged weights.
        on_seen: Called with valid records as soon as they arrive, before their deltas are downloaded.
    """

    def __init__(
        self,
        *,
        ledger: Ledger,
        transport: Transport,
        peers: PeerTable,
        offload: Offload,
        events: EventBus,
        on_insert: Callable[[list[Record]], None],
        on_behind: Callable[[PeerAddress], None],
        on_seen: Callable[[Iterable[Record]], None],
    ) -> None:
        self._ledger, self._transport, self._peers = ledger, transport, peers
        self._offload, self._events, self._on_insert, self._on_behind = offload, events, on_insert, on_behind
        self._on_seen = on_seen
        self._lock = asyncio.Lock()
        self._fetch_slots = FairSlots(MAX_FETCHES)
        self._sender_limits: WeakValueDictionary[tuple[bytes, bool], asyncio.Semaphore] = WeakValueDictionary()
        self._overdue = OverdueFetches(MAX_OVERDUE_BYTES)
        self._claimed = set[bytes]()
        self._rejected: OrderedDict[bytes, RejectedPart] = OrderedDict()
        self._part_cache = MemoryPartCache()
        self._not_suspended = asyncio.Event()
        self._not_suspended.set()
        self.buckets: list[BlobSource] = []
        self.missing_deltas = dict[bytes, bytes]()
        """The latest contributions whose deltas could not be downloaded, as a map from record id to author."""
        self.downlink = Downlink()
        self.num_rejected = 0
        self.num_deltas_fetched = 0

    async def admit(self, wires: Iterable[bytes], source: PeerAddress | BlobSource) -> None:
        """Validate the encoded records that `source` sent, download their deltas, and insert them.

        Invalid records are dropped. A record whose delta is unavailable is skipped, and is tried again when it next
        arrives.
        """
        await self.wait_until_open()
        remaining, timed_out = iter(wires), set[bytes]()
        while batch := [*islice(remaining, MAX_BATCH_RECORDS)]:
            await self._fetch_and_insert(await self._decode_new(batch, source), source, timed_out)

    @contextlib.contextmanager
    def suspend(self, timeout_s: float) -> Iterator[None]:
        """Make `admit` wait until the `with` block ends or `timeout_s` has passed.

        Only `admit` waits. `adopt` and `publish` still change the ledger immediately.
        """
        self._not_suspended.clear()
        timer = asyncio.get_running_loop().call_later(timeout_s, self._not_suspended.set)
        try:
            yield
        finally:
            timer.cancel()
            self._not_suspended.set()

    async def wait_until_open(self) -> None:
        """Wait until admission is no longer suspended."""
        await self._not_suspended.wait()

    async def publish(self, record: Record, blobs: dict[bytes, bytes]) -> None:
        """Insert a record that this node has signed.

        `blobs` holds deltas by hash. If the record is a retraction, any missing delta to subtract is downloaded first.

        Raises:
            BlobMissing: The record retracts a contribution whose delta is unavailable and so cannot be subtracted.
        """
        for contribution in self._ledger.find_required_deltas([record]).values():
            if contribution.delta_hash not in blobs:
                try:
                    blob = await self._download_blob(contribution, None)
                except TransportError as error:
                    raise BlobMissing(
                        f"Cannot retract the contribution with delta {contribution.delta_hash.hex()[:8]}: the delta "
                        "must be subtracted, but no reachable peer still stores it. Retract earlier, or raise "
                        "--keep-gb to keep deltas longer."
                    ) from error
                await self._offload(self._ledger.check_blob, contribution, blob)
                blobs = {**blobs, contribution.delta_hash: blob}
        await self.insert([record], blobs)

    async def insert(self, records: list[Record], blobs: dict[bytes, bytes]) -> None:
        """Write validated records and blobs to disk and add the records to the replica."""
        async with self._lock:
            await self._offload(self._ledger.insert, records, blobs)
        self._on_insert(records)

    async def ensure_delta(self, record_id: bytes, contribution: Contribution) -> bool:
        """Make sure that the delta of an already merged contribution is on disk, by downloading it if necessary.

        Returns:
            False if the blob is not a valid delta, and True otherwise.

        Raises:
            TransportError: No reachable peer or bucket has the blob.
        """
        blob = await self._load_checked_delta(record_id, contribution, None)
        if blob is not None and not self._ledger.store.blobs.has(contribution.delta_hash):
            await self.store_deltas({contribution.delta_hash: blob})
        return blob is not None

    async def store_deltas(self, blobs: dict[bytes, bytes]) -> None:
        """Write validated deltas, keyed by hash, to disk."""
        async with self._lock:
            await self._offload(self._ledger.store_deltas, blobs)

    async def recompute(self, excluded_ids: Set[bytes]) -> bool:
        """Add up all deltas again, dropping the records in `excluded_ids`. Return True if the sum changed."""
        async with self._lock:
            was_corrected = await self._offload(self._ledger.recompute, excluded_ids)
        self._on_insert([])
        return was_corrected

    @contextlib.contextmanager
    def _claim_scope(self) -> Iterator[_Claims]:
        """Yield a set of claims that are released when the block ends."""
        claims = _Claims(self._claimed)
        try:
            yield claims
        finally:
            claims.release(*claims.own)

    async def _decode_new(self, wires: Sequence[bytes], source: PeerAddress | BlobSource) -> list[Record]:
        """Return the valid records that are new to this node. Signatures are verified off the event loop."""
        wires_by_id = {
            record_id: wire for wire in wires if self._rejected.get(record_id := blake3(wire).digest()) != "record"
        }
        with self._claim_scope() as claims:
            new_ids = [record_id for record_id in wires_by_id if claims.try_claim(record_id)]
            results = await self._offload(self._decode, [wires_by_id[record_id] for record_id in new_ids])
        for record_id, result in zip(new_ids, results, strict=True):
            if isinstance(result, InvalidData):
                self._reject(record_id, "record", _describe_source(source), result)
                if isinstance(source, PeerAddress):
                    self._peers.throttle(source.id)
        known = self._ledger.replica.records
        new_records = [result for result in results if isinstance(result, Record) and result not in known]
        self._on_seen(new_records)
        return new_records

    def _decode(self, wires: Sequence[bytes]) -> list[Record | InvalidData]:
        limit, results = max_delta_bytes(self._ledger.num_coordinates), list[Record | InvalidData]()
        for wire in wires:
            try:
                record = decode_record(wire, run_id=self._ledger.run_id)
                if isinstance(record.body, Contribution) and record.body.delta_bytes > limit:
                    raise InvalidData(f"the delta has {record.body.delta_bytes} bytes, but this run allows {limit}")
                results.append(record)
            except InvalidData as error:
                results.append(error)
        return results

    async def adopt(self, snapshot: Replica) -> None:
        """Merge a validated snapshot into the ledger and write the result to disk."""
        self._on_seen(snapshot.records.iter_records(self._transport.address.id))
        async with self._lock:
            await self._offload(self._ledger.adopt, snapshot)
        if self._ledger.has_unverified_snapshot:
            self._events.emit(SnapshotUnverified(num_contributions=len(snapshot.records.visible)))

    async def _fetch_and_insert(
        self, records: list[Record], source: PeerAddress | BlobSource, timed_out: set[bytes]
    ) -> None:
        """Download the required deltas concurrently, and insert each record as soon as its deltas are present.

        A delta that never arrives does not block other records. A slow sender that fails to deliver a delta is added to
        `timed_out`. That sender's other deltas are skipped for the rest of the current `admit` call.
        """
        required = self._ledger.find_required_deltas(records)
        with self._claim_scope() as claims:
            start_fetch = partial(self._fetch_in_slot, source=source, claims=claims, timed_out=timed_out)
            fetches = {asyncio.ensure_future(start_fetch(key, body)): key for key, body in required.items()}
            checked, blobs = set[bytes](), dict[bytes, bytes]()
            try:
                while records:
                    missing, ready = required.keys() - checked, records
                    if missing:
                        ready = await self._offload(self._select_insertable, records, missing, checked)
                    if ready:
                        await self._try_insert(ready, blobs, source)
                        inserted, blobs = {record.id for record in ready}, {}
                        records = [record for record in records if record.id not in inserted]
                    if not fetches:
                        return
                    for fetch in await wait_for_batch(fetches):
                        record_id = fetches.pop(fetch)
                        if (blob := fetch.result()) is not None:
                            checked.add(record_id)
                            blobs[required[record_id].delta_hash] = blob
            finally:
                for fetch in fetches:
                    fetch.cancel()

    async def _try_insert(
        self, records: list[Record], blobs: dict[bytes, bytes], source: PeerAddress | BlobSource
    ) -> None:
        try:
            await self.insert(records, blobs)
        except (BlobMissing, StoreCorrupt, InvalidData) as error:
            self._events.emit(DeltaMissing(peer=_describe_source(source), count=len(records), reason=str(error)))
        except AccumulatorFull as error:
            self._events.emit(
                ImportantFailure(peer=_describe_source(source), summary="the run is full", reason=str(error))
            )

    def _select_insertable(self, records: list[Record], missing: Set[bytes], checked: Set[bytes]) -> list[Record]:
        """Return the records that can be inserted now, because all deltas that they require have been validated.

        `checked` holds the ids of the contributions whose deltas are validated. `missing` holds the ids of those whose
        deltas have not arrived.
        """
        ready = [record for record in records if record.id not in missing]
        if not ready or self._ledger.find_required_deltas(ready).keys() <= checked:
            return ready
        # A record in `ready` still needs a missing delta, e.g. a retraction must subtract it. Test each record.
        ready = []
        for record in records:
            if self._ledger.find_required_deltas([*ready, record]).keys() <= checked:
                ready.append(record)
        return ready

    async def _fetch_in_slot(
        self,
        record_id: bytes,
        contribution: Contribution,
        source: PeerAddress | BlobSource,
        claims: _Claims,
        timed_out: set[bytes],
    ) -> bytes | None:
        """Get a validated delta, or None if it is invalid, unavailable or claimed by another task.

        A download needs one of `MAX_FETCHES` slots to start. This task claims the record only after it gets a slot.
        Until then, another task may download the same delta from another peer that announced the record.

        To avoid blocking other downloads, an overdue download releases its slot and continues without one. A download
        from a slow sender releases its slot immediately.
        """
        if record_id in self._rejected:
            return None
        sender = self._choose_sender(contribution, source)
        was_slow = sender in self.downlink.slow_peers
        sender_limit = self._sender_limits.setdefault(
            (sender, was_slow), asyncio.Semaphore(1 if was_slow else MAX_FETCHES_PER_SENDER)
        )
        async with sender_limit:
            if sender in timed_out:
                return None
            async with self._fetch_slots.slot(is_contributor=self._ledger.is_contributor(contribution.author)):
                if not claims.try_claim(record_id):
                    return None
                deadline_s = self.downlink.deadline_s(contribution.delta_bytes)
                fetch = asyncio.ensure_future(self._load_checked_delta(record_id, contribution, source))
                try:
                    await asyncio.wait([fetch], timeout=0 if sender in self.downlink.slow_peers else deadline_s)
                except asyncio.CancelledError:
                    fetch.cancel()
                    raise
            try:
                blob = await self._overdue.wait_for(fetch, max(PART_BYTES, contribution.delta_bytes))
                self.missing_deltas.pop(record_id, None)
                return blob
            except TransportError as error:
                claims.release(record_id)
                if sender in self.downlink.slow_peers:
                    timed_out.add(sender)
                self._events.emit(DeltaMissing(peer=contribution.author.hex(), reason=str(error)))
                self.missing_deltas[record_id] = contribution.author
                if len(self.missing_deltas) > MAX_MISSING_DELTAS:
                    del self.missing_deltas[next(iter(self.missing_deltas))]
                if isinstance(error, BlobPruned) and isinstance(source, PeerAddress):
                    self._on_behind(source)
                return None

    def _choose_sender(self, contribution: Contribution, source: PeerAddress | BlobSource) -> bytes:
        """Return the id of the delta's sender.

        The sender is the announcer, unless the announcer is slow and the author is a known peer that is not slow.
        """
        announcer = source.id if isinstance(source, PeerAddress) else b"bucket"
        author, slow = contribution.author, self.downlink.slow_peers
        return author if announcer in slow and author not in slow and self._peers.get(author) else announcer

    async def _load_checked_delta(
        self, record_id: bytes, contribution: Contribution, source: PeerAddress | BlobSource | None
    ) -> bytes | None:
        """Read or download a contribution's delta. If the delta is invalid, reject it permanently and return None."""
        local_blob = await self._offload(self._ledger.read_blob, contribution)
        blob = local_blob or await self._download_blob(contribution, source)
        try:
            await self._offload(self._ledger.check_blob, contribution, blob)
        except InvalidData as error:
            self._reject(record_id, "delta", contribution.author.hex(), error)
            return None
        self.num_deltas_fetched += local_blob is None
        return blob

    async def _download_blob(self, contribution: Contribution, source: PeerAddress | BlobSource | None) -> bytes:
        """Download a delta. Try the record's announcer, then its author, then other peers, then the buckets."""
        announcers = [source] if isinstance(source, PeerAddress) else []
        author = self._peers.get(contribution.author)
        others = self._peers.sample(MAX_OTHER_SOURCES, exclude=announcers[0].id if announcers else b"")
        peers = [*{peer.id: peer for peer in (*announcers, *([author.address] if author else []), *others)}.values()]
        if len(self.downlink.slow_peers) > MAX_SLOW_PEERS:
            self.downlink.slow_peers.clear()
        from_peers = partial(fetch_blob, self._transport, peers, cache=self._part_cache, downlink=self.downlink)
        fetchers: list[Callable[[bytes, int], Awaitable[bytes]]] = [from_peers]
        if source is not None and not isinstance(source, PeerAddress):
            fetchers.insert(0, source.fetch_blob)
        fetchers += [bucket.fetch_blob for bucket in self.buckets if bucket is not source]
        failure: TransportError | None = None
        for fetch in fetchers:
            try:
                return await fetch(contribution.delta_hash, contribution.delta_bytes)
            except TransportError as error:
                failure = failure if isinstance(failure, BlobPruned) else error
        assert failure is not None
        raise failure

    def _reject(self, record_id: bytes, kind: RejectedPart, peer: str, error: InvalidData) -> None:
        """Mark a record or its delta as invalid, so that it is not processed again.

        Validation is deterministic, so every node rejects the same data.

        If only the delta is invalid, the record is still decoded when it arrives again. The record may prove that its
        author cheated by giving two records the same sequence number. Both records must then be left out of the model.
        """
        self._events.emit(RecordRejected(peer=peer, kind=kind, reason=str(error)))
        self.num_rejected += 1
        self._rejected[record_id] = kind
        while len(self._rejected) > MAX_REJECTED:
            self._rejected.popitem(last=False)


def _describe_source(source: PeerAddress | BlobSource) -> str:
    return source.id.hex() if isinstance(source, PeerAddress) else str(source)
