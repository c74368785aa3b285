"""Validate incoming records and add them to the ledger.

The sync backends pass `admit` the records that they get from peers or buckets. A record contains only the hash of its
delta, which is downloaded separately. Each record is *admitted* in these steps:

1. Decode the record, check that it counts under this node's decisions and manifest, and verify its signatures.
2. Download and validate its delta, if the disk budget has room for it.
3. Write the delta and the record to disk.
4. Add the record to the node's state in memory. Only now can it be forwarded to other peers.

A record's *wire* is its bytes, and their BLAKE3 hash is the record's id. The *announcer* of a record is the peer or
bucket that sent the record to this node. The *sender* of a delta is the source that this node expects to deliver the
delta, which is normally the announcer.

Most of this module keeps a peer that announces records and then withholds their deltas from delaying other records.
Each download has a deadline, based on the delta's size and this node's estimated download speed. A download that misses
its deadline is *overdue*, and the peer that it is waiting for is marked as *slow*. An overdue download keeps running,
because the peer may only have a slow link, but it no longer counts toward the limit on concurrent downloads.

This module also holds the ledger's lock, so every other change, such as a new manifest, runs through `change`.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any, Literal, TypeVar
from weakref import WeakValueDictionary

from blake3 import blake3

from spikemesh.errors import BlobMissing, InvalidData, StoreCorrupt, TransportError
from spikemesh.notices import Code, Notice
from spikemesh.swarm.clock import Offload
from spikemesh.swarm.codec import PART_BYTES, decode_record, decode_stored_record
from spikemesh.swarm.codec.decisions import decode_new_decisions
from spikemesh.swarm.crdt import Record, RecordSet
from spikemesh.swarm.events import EventBus
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.sync.downloader import Downloader, OverdueFetches, Source, describe_source
from spikemesh.swarm.sync.multipart import wait_for_batch
from spikemesh.swarm.sync.peers import PeerTable
from spikemesh.swarm.transport import FairSemaphore, PeerAddress
from spikemesh.utils.files.scratch import Blob

Result = TypeVar("Result")

MAX_FETCHES = 8
"""Maximum number of concurrent delta downloads, not counting overdue ones."""
MAX_FETCHES_PER_SENDER = 4
"""Maximum number of concurrent downloads from one sender.

A slow sender gets only one download at a time, because it may be withholding its deltas on purpose.
"""
MAX_OVERDUE_BYTES = 256 << 20
"""Maximum total size of the overdue downloads in progress. Each download counts as at least `PART_BYTES`."""
MAX_DOWNLOADED_BYTES = 512 << 20
"""No download starts while more than this waits to be inserted, because downloading can be faster than merging."""
MAX_BATCH_RECORDS = 64
"""Maximum number of records that are taken from one source at a time. Batching speeds up downloading a long history."""
MAX_REJECTED = 65_536
"""Maximum number of invalid records to remember, so that they are not validated again."""
MAX_MISSING_DELTAS = 1024
"""Maximum number of entries in `Admission.missing_deltas`."""
RejectedPart = Literal["record", "delta"]
"""The part that failed validation: the signed record itself, or the delta that it refers to."""


@dataclass(eq=False)
class _Batch:
    """Valid records from one source that wait for their deltas.

    Attributes:
        timed_out: The slow senders that have failed to deliver a delta. Their other records are skipped, instead of
            waiting for each in turn. All batches of one `admit` call share this set.
        claimed: The ids of the records whose deltas this batch downloads, and which other batches therefore skip.
        downloaded: The records that have their deltas, and wait for the ledger's lock.
    """

    records: list[Record]
    source: Source
    timed_out: set[bytes]
    claimed: set[bytes] = field(default_factory=set)
    downloaded: list[tuple[Record, Blob]] = field(default_factory=list)
    has_ended: asyncio.Event = field(default_factory=asyncio.Event)


class Admission:
    """The single entry point for changes to the ledger. A lock serializes the changes.

    Args:
        offload: Runs blocking work outside the event loop.
        on_insert: Called with the records that a change has added to the tail. If the change has brought new decisions
            or a new manifest, `switch_listeners` are called instead.
    """

    def __init__(
        self,
        *,
        ledger: Ledger,
        downloader: Downloader,
        peers: PeerTable,
        offload: Offload,
        events: EventBus,
        on_insert: Callable[[Sequence[Record]], None],
    ) -> None:
        self._ledger = ledger
        self._downloader = downloader
        self._downlink = downloader.downlink
        self._peers = peers
        self._offload = offload
        self._events = events
        self._on_insert = on_insert
        self._changed = asyncio.Condition()
        self._fetch_permits = FairSemaphore(MAX_FETCHES)
        self._sender_limits: WeakValueDictionary[tuple[bytes, bool], asyncio.Semaphore] = WeakValueDictionary()
        """Limits the downloads per (sender, whether it is slow). An entry disappears when no download uses it."""
        self._overdue = OverdueFetches(MAX_OVERDUE_BYTES)
        self._batches = list[_Batch]()
        self._rejected: OrderedDict[bytes, None] = OrderedDict()
        self.switch_listeners: list[Callable[[RecordSet, RecordSet], None]] = []
        """Called with the old and the new record set after each *switch* to new decisions or a new manifest."""
        self.missing_deltas = dict[bytes, bytes]()
        """The latest updates whose deltas could not be downloaded, as a map from record id to signer."""
        self.num_rejected = 0
        self.num_deltas_fetched = 0

    @property
    def num_waiting(self) -> int:
        """The number of valid records that are waiting for their deltas."""
        return sum(len(batch.records) for batch in self._batches)

    async def admit(self, wires: Iterable[bytes], source: Source) -> None:
        """Validate the encoded records that `source` sent, download their deltas, and insert them.

        Records that are invalid or do not count are dropped. A record whose delta is unavailable or does not fit in the
        disk budget is skipped, and is tried again when it next arrives.
        """
        remaining = iter(wires)
        timed_out = set[bytes]()
        while next_wires := list(islice(remaining, MAX_BATCH_RECORDS)):
            if self._ledger.is_full:
                return
            batch = _Batch(await self._decode_new(next_wires, source), source, timed_out)
            self._batches.append(batch)
            try:
                await self._fetch_and_insert(batch)
            finally:
                self._batches.remove(batch)
                batch.has_ended.set()

    async def wait_for_pending(self) -> None:
        """Wait until the records that are waiting for their deltas now have been inserted or skipped."""
        for batch in list(self._batches):
            await batch.has_ended.wait()

    def has_priority(self, peer_id: bytes) -> bool:
        """Return whether a peer's records may use the third of this node's queues and downloads that is reserved.

        That holds for a sealer, and for a member that has an update in the model. Membership alone is not enough,
        because one invite admits any number of keys, which could all withhold their deltas.
        """
        records = self._ledger.records
        has_contributed = records.get_latest(peer_id) is not None and self._peers.is_member(peer_id)
        return has_contributed or peer_id in records.roster.sealers

    async def change(self, work: Callable[..., Result], *args: Any) -> Result:
        """Run `work(*args)`, which changes the ledger, outside the event loop and with no other change in progress."""
        async with self._changed:
            return await self._change_locked(work, *args)

    async def _change_locked(self, work: Callable[..., Result], *args: Any) -> Result:
        """Do the work of `change`, for a caller that holds the lock."""
        old = self._ledger.records
        try:
            return await self._offload(work, *args)
        finally:
            # A thread cannot be interrupted, so `work` completes even if this task is canceled. The listeners must
            # learn of its changes in either case.
            self._changed.notify_all()
            new = self._ledger.records
            if new.roster is not old.roster or new.manifest is not old.manifest:
                self.missing_deltas.clear()  # These updates may be sealed or excluded now.
                for listener in self.switch_listeners:
                    listener(old, new)
            elif new is not old:
                inserted = [record for record in new.tail.values() if record.id not in old.tail]
                if inserted:
                    self._on_insert(inserted)

    async def wait_for(self, condition: Callable[[], bool]) -> None:
        """Wait until `condition` holds. It is tested after each change of the ledger."""
        async with self._changed:
            await self._changed.wait_for(condition)

    async def insert(self, records: Sequence[Record], deltas: Mapping[bytes, Blob]) -> list[Record]:
        """Insert those of `records` that count, and return them. `deltas` holds their validated deltas by hash."""
        return await self.change(self._ledger.insert, records, deltas)

    async def admit_decisions(self, wires: Sequence[bytes]) -> None:
        """Verify encoded decisions and add them. Raise `InvalidData`, and add none, if one of them is invalid."""
        ledger = self._ledger
        decode = partial(decode_new_decisions, wires, ledger.roster, ledger.genesis, run_id=ledger.run_id)
        decisions = await self._offload(decode)
        if not decisions:
            return
        try:
            await self.change(ledger.add_decisions, decisions)
        except (BlobMissing, StoreCorrupt) as error:  # They will be offered again, and `Housekeeping` sees the loss.
            self._events.emit(Notice.failure(Code.DECISIONS_NOT_APPLIED, "apply the admin's decisions yet", error))

    async def _decode_new(self, wires: Sequence[bytes], source: Source) -> list[Record]:
        """Return the valid records that are new to this node and count. They are decoded off the event loop."""
        by_id = {blake3(wire).digest(): wire for wire in wires}
        known = self._ledger.records
        new = {key: wire for key, wire in by_id.items() if key not in known and key not in self._rejected}
        if not new:
            return []
        results = await self._offload(lambda: [self._decode(wire) for wire in new.values()])
        for record_id, result in zip(new, results, strict=True):
            if isinstance(result, InvalidData):
                self._reject(record_id, "record", describe_source(source), result)
                if isinstance(source, PeerAddress):  # An honest peer forwards only records that it has verified.
                    self._peers.throttle(source.id)
        return [result for result in results if isinstance(result, Record)]

    def _decode(self, wire: bytes) -> Record | InvalidData | None:
        """Return the verified record, the error if it is invalid, or None if it does not count on this node.

        A record that does not count is not invalid, because an honest peer may have other decisions or another
        manifest.
        """
        ledger = self._ledger
        try:
            record = decode_stored_record(wire, run_id=ledger.run_id)
            size = record.body.delta_bytes
            if size > ledger.max_delta_bytes:
                raise InvalidData(f"the delta has {size} bytes, but this run allows {ledger.max_delta_bytes}")
            # Signatures are checked last, so that an outsider's records cost little.
            return decode_record(wire, run_id=ledger.run_id) if ledger.records.accepts(record) else None
        except InvalidData as error:
            return error

    async def _fetch_and_insert(self, batch: _Batch) -> None:
        """Download the deltas concurrently, and insert each record as soon as its delta is present.

        A delta that never arrives does not block other records.
        """
        fetches = {asyncio.ensure_future(self._fetch_delta(record, batch)): record for record in batch.records}
        try:
            while fetches:
                done = await wait_for_batch(fetches)  # Downloads that finish close together are inserted together.
                results = [(fetches.pop(fetch), fetch.result()) for fetch in [*fetches] if fetch in done]
                batch.downloaded = [(record, blob) for record, blob in results if blob is not None]
                if batch.downloaded:
                    await self._insert_downloaded()
        finally:
            for fetch in fetches:
                fetch.cancel()

    async def _insert_downloaded(self) -> None:
        """Insert what all batches have downloaded so far, because one pass over the accumulator can add many deltas."""
        async with self._changed:
            # Other batches may have finished downloads while this one waited for the lock, or may have inserted this
            # batch's records already.
            ready = list[tuple[Record, Blob]]()
            for batch in self._batches:
                ready += batch.downloaded
                batch.downloaded = []
            await self._change_locked(self._insert_within_budget, ready)

    def _insert_within_budget(self, ready: list[tuple[Record, Blob]]) -> None:
        """Insert records until the tail fills the disk budget. Peers will offer the others again."""
        free_bytes = self._ledger.budget_bytes - self._ledger.records.tail_bytes
        fitting = []
        for record, blob in ready:
            free_bytes -= len(blob)
            if free_bytes >= 0:
                fitting.append(record)
        deltas = {record.body.delta_hash: blob for record, blob in ready}
        self._ledger.insert(fitting, deltas)

    async def _fetch_delta(self, record: Record, batch: _Batch) -> Blob | None:
        """Return a record's validated delta, or None if it is invalid, unavailable or claimed by another batch."""
        slow_peers = self._downlink.slow_peers
        source = batch.source
        signer = record.body.signer

        # Find the sender. The download asks both the announcer and the signer, and asks a slow peer last.
        sender = source.id if isinstance(source, PeerAddress) else b"bucket"
        if sender in slow_peers and signer not in slow_peers and self._peers.get(signer) is not None:
            sender = signer

        # Wait for a turn among the downloads from this sender, so that no single sender can take all permits.
        was_slow = sender in slow_peers
        max_fetches = 1 if was_slow else MAX_FETCHES_PER_SENDER
        sender_limit = self._sender_limits.setdefault((sender, was_slow), asyncio.Semaphore(max_fetches))
        async with sender_limit:
            if sender in batch.timed_out:
                return None

            # Wait for one of the `MAX_FETCHES` permits. The priority is that of the announcer and not of the signer,
            # because anyone can announce a member's record and then withhold the delta.
            has_priority = not isinstance(source, PeerAddress) or self.has_priority(source.id)
            async with self._fetch_permits.hold(has_priority=has_priority):
                # The record is claimed only now. While it waited, another batch was free to get it from another peer.
                if not self._should_fetch(record):
                    return None
                batch.claimed.add(record.id)

                # Hold the permit until the download is done or overdue. A slow sender gets no time at all. A guest
                # does not depend on the sender, but it has to wait for a peer that is not busy.
                deadline_s = 0.0 if sender in slow_peers else self._downlink.deadline_s(record.body.delta_bytes)
                deadline_s += self._downloader.estimate_queueing_s(record.body.delta_bytes)
                fetch = asyncio.ensure_future(self._load_checked_delta(record, source))
                try:
                    await asyncio.wait([fetch], timeout=deadline_s)
                except asyncio.CancelledError:
                    fetch.cancel()
                    raise

            # An overdue download continues without a permit, until it ends or newer overdue ones need its memory.
            try:
                blob = await self._overdue.wait_for(fetch, max(PART_BYTES, record.body.delta_bytes))
            except TransportError as error:
                batch.claimed.discard(record.id)
                if sender in slow_peers:
                    batch.timed_out.add(sender)
                self._report_missing_delta(record, error)
                return None
            self.missing_deltas.pop(record.id, None)
            return blob

    def _should_fetch(self, record: Record) -> bool:
        """Return whether the ledger still wants a record, no batch is downloading it, and memory has room for it."""
        if not self._ledger.records.accepts(record) or self._ledger.is_full:
            return False
        if any(record.id in batch.claimed for batch in self._batches):
            return False
        downloaded_bytes = sum(len(blob) for batch in self._batches for _, blob in batch.downloaded)
        return downloaded_bytes <= MAX_DOWNLOADED_BYTES

    def _report_missing_delta(self, record: Record, error: TransportError) -> None:
        signer = record.body.signer
        text = f"records from {signer.hex()[:10]} are waiting for a delta: {error}"
        self._events.emit(Notice.debug(Code.DELTA_MISSING, text, peer=signer.hex(), reason=str(error)))
        self.missing_deltas[record.id] = signer
        if len(self.missing_deltas) > MAX_MISSING_DELTAS:
            oldest = next(iter(self.missing_deltas))
            del self.missing_deltas[oldest]

    async def _load_checked_delta(self, record: Record, source: Source) -> Blob | None:
        """Read or download a record's delta. If the delta is invalid, reject the record and return None."""
        body = record.body
        signer = self._peers.get(record.body.signer)
        # A delta that the history has already must be uploaded again, by the announcer or the signer. Otherwise a
        # member could empty the archive at no cost, by signing the others' old deltas. Aggregators are trusted, and
        # repeat the empty delta.
        is_repeated = body.aggregate is None and bool(self._ledger.manifest.history.find_delta(body.delta_hash))
        stored = None if is_repeated else await self._offload(self._ledger.sums.read_blob, body.delta_hash)
        # For a record from a bucket, no peer is asked, so that a stalling peer cannot hold up the bucket's poll.
        is_peer = isinstance(source, PeerAddress)
        sources = [source]
        if is_peer and signer is not None:
            sources.append(signer.address)
        ask_others = is_peer and not is_repeated
        download = self._downloader.download
        blob = stored or await download(body.delta_hash, body.delta_bytes, sources, ask_others=ask_others)
        try:
            await self._offload(self._ledger.sums.check_delta, body, blob)
        except InvalidData as error:
            # The download has matched the signed hash, so the signer is to blame and not the peer that delivered it.
            self._reject(record.id, "delta", body.signer.hex(), error)
            return None
        if stored is None:
            self.num_deltas_fetched += 1
        return blob

    def _reject(self, record_id: bytes, kind: RejectedPart, peer: str, error: InvalidData) -> None:
        """Mark a record as invalid, so that it is not processed again. Every node rejects the same records."""
        text = f"rejected a {kind} from {peer[:10] or 'an unknown peer'}: {error}"
        self._events.emit(Notice.warning(Code.RECORD_REJECTED, text, peer=peer, kind=kind, reason=str(error)))
        self.num_rejected += 1
        self._rejected[record_id] = None
        while len(self._rejected) > MAX_REJECTED:
            self._rejected.popitem(last=False)
