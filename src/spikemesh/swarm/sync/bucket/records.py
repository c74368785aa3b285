"""Exchange the records of the tail through the folder `updates/` of a bucket.

Each object is one record, and is named by its id. Its delta is uploaded first, to another folder, so a listed record
implies that the bucket has received the delta.

In each of its periodic polls, `BucketBackend` calls `download`, which lists the folder, and on a member then uploads
what that listing lacked. A sealer also deletes the records that it has sealed, which keeps listings short. Their deltas
stay. To *request* a damaged object is to leave a marker that asks the members to upload it again.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence

from spikemesh.errors import TransportError
from spikemesh.swarm.codec import MAX_RECORD_BYTES, decode_stored_record
from spikemesh.swarm.crdt import Manifest, Record, RecordSet
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.swarm.sync.bucket.backoff import SHORT_WAIT_POLLS, Backoff
from spikemesh.swarm.sync.bucket.blobs import BucketBlobs
from spikemesh.swarm.sync.bucket.client import BucketClient, ObjectUnusable, describe_damaged_object
from spikemesh.swarm.sync.bucket.layout import Folder, name_by_hash
from spikemesh.swarm.sync.downloader import BlobSource

MAX_DOWNLOADS_PER_POLL = 1024
"""Maximum number of records to download per poll. The next poll continues with the rest."""

MAX_REQUESTS_PER_POLL = 16
"""Maximum number of damaged records to report and request per poll, because they may all be junk."""

MAX_CONCURRENT_READS = 4


class BucketRecords:
    """Knows which records and deltas the bucket has, and downloads, uploads and deletes records."""

    def __init__(self, context: NodeContext, client: BucketClient, blobs: BucketBlobs, rng: random.Random) -> None:
        self._context = context
        self._client = client
        self._blobs = blobs
        self._rng = rng
        self._lock = asyncio.Lock()
        """Held while listing or uploading, so that a listing never misses an upload."""
        self._listed: set[bytes] = set()
        """The ids of the records in the folder."""
        self._delivered: set[bytes] = set()
        """The ids of the records that have been in the folder, and whose deltas are therefore in the bucket."""
        self._absent_at_last_poll: set[bytes] = set()
        self._deletion_backoff = Backoff()
        self._read_backoff = Backoff()
        self.num_uploaded = 0
        self.num_downloaded = 0

    def is_listed(self, record_id: bytes) -> bool:
        return record_id in self._listed

    def has_delta(self, record_id: bytes) -> bool:
        """Return whether the bucket is known to have received this record's delta."""
        return record_id in self._listed or record_id in self._delivered

    def remember_deltas(self, records: RecordSet, *, has_manifest: bool) -> None:
        """Keep `has_delta` true for the records that are listed now, even after a sealer has deleted them.

        Args:
            has_manifest: Whether the bucket has the manifest of `records`. The sealed records can then be forgotten.
        """
        self._delivered |= {key for key in self._listed if key in records}
        if has_manifest:
            self._delivered &= records.tail.keys()

    async def upload_own(self) -> None:
        """Upload the records that this node has signed and the bucket lacks."""
        own_id = self._context.identity.id
        await self._upload_absent(lambda record: record.body.signer == own_id)

    async def upload_others(self, *, at_once: bool) -> None:
        """Upload the records that the bucket also lacked at the last poll, or with `at_once` all that it lacks.

        The wait gives each record's signer time to upload it, so that not every member does.
        """
        await self._upload_absent(lambda record: at_once or record.id in self._absent_at_last_poll)
        self._absent_at_last_poll = self._context.ledger.records.tail.keys() - self._listed

    async def _upload_absent(self, should_upload: Callable[[Record], bool]) -> None:
        async with self._lock:
            for record in self._context.ledger.records.tail.values():
                if record.id in self._listed or not should_upload(record):
                    continue
                if await self._blobs.upload(record.body.delta_hash):
                    await self._client.put(name_by_hash(Folder.UPDATES, record.id), record.wire)
                    self._listed.add(record.id)
                    self.num_uploaded += 1

    def find_deletable(self, manifest: Manifest) -> list[bytes]:
        """Return the ids in the folder that the history of `manifest` contains, or none if deleting has just failed."""
        if not self._deletion_backoff.is_due(Folder.UPDATES):
            return []
        return sorted(key for key in self._listed if manifest.history.find_id(key))

    async def delete(self, record_ids: Sequence[bytes]) -> None:
        try:
            for record_id in record_ids:
                await self._client.delete(name_by_hash(Folder.UPDATES, record_id))
        except TransportError:  # If deleting is forbidden, listings only get longer.
            self._deletion_backoff.postpone(Folder.UPDATES)

    def retry_all(self) -> None:
        """Read the skipped records again at the next poll, because new decisions or a new manifest may admit them."""
        self._read_backoff.make_all_due()

    async def download(self, source: BlobSource) -> None:
        """List the folder, once per poll, and pass some new records to `Admission`. Their deltas come from `source`."""
        ledger = self._context.ledger
        self._deletion_backoff.start_poll()
        async with self._lock:
            sizes = await self._client.list_hashes(Folder.UPDATES)
            # An object of another size is a partial upload, which this node will replace.
            partial = {key for key, record in ledger.records.tail.items() if sizes.get(key) != len(record.wire)}
            self._listed = sizes.keys() - partial

        # Read the records that this node lacks. One that was unusable before is retried with backoff.
        self._read_backoff.start_poll()
        known = ledger.records
        due = [key for key in sizes if key not in known and self._read_backoff.is_due(key)]
        if ledger.is_full or not due:
            return
        self._rng.shuffle(due)
        due.sort(key=self._read_backoff.count_attempts)  # Unread objects come first.
        chosen = due[:MAX_DOWNLOADS_PER_POLL]
        wires = await self._read_all(chosen)
        await self._context.admission.admit(wires.values(), source)
        missing_deltas = self._context.admission.missing_deltas
        for key in chosen:
            if key in ledger.records:
                self.num_downloaded += 1
            elif key in missing_deltas:  # A member has signed it, and its delta has been requested.
                self._read_backoff.postpone(key, SHORT_WAIT_POLLS)
            else:
                self._read_backoff.postpone(key)
        waiting = (wire for key, wire in wires.items() if key in missing_deltas)
        records = (decode_stored_record(wire, run_id=ledger.run_id) for wire in waiting)
        self._blobs.report_failures(record.body.delta_hash for record in records)

    async def _read_all(self, record_ids: Sequence[bytes]) -> dict[bytes, bytes]:
        """Read these records, a few at a time. Return the intact ones by id, and request the damaged ones.

        A damaged record must not reach `Admission`, which would blame its signer.
        """
        wires: dict[bytes, bytes] = {}
        damaged: dict[bytes, ObjectUnusable] = {}

        async def read(record_id: bytes) -> None:
            name = name_by_hash(Folder.UPDATES, record_id)
            try:
                wire = await self._client.get_verified(name, record_id, MAX_RECORD_BYTES)
            except ObjectUnusable as error:
                if len(damaged) < MAX_REQUESTS_PER_POLL:
                    damaged[record_id] = error
                return
            if wire is not None:  # Otherwise, it has been sealed since the listing.
                wires[record_id] = wire

        for start in range(0, len(record_ids), MAX_CONCURRENT_READS):
            await asyncio.gather(*map(read, record_ids[start : start + MAX_CONCURRENT_READS]))
        for record_id, error in damaged.items():
            self._context.events.emit(describe_damaged_object(error.url, error.reason))
            await self._client.request(record_id)
        return wires
