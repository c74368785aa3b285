"""Sync through a bucket, for nodes that cannot reach any peer directly.

docs/design/bucket.md is the specification, and `crdt.manifest` explains the history, its pages and a manifest's rank.
The run's folder in the bucket has this layout:

    genesis               the run's description; its hash is the name of the run's folder
    blobs/<hash>          deltas, the initial weights, pages of the history and chunks of sealed accumulators
    updates/<id>          one record of the tail; it is deleted once it is sealed
    manifests/<rank>      one manifest; the names sort from the highest rank to the lowest
    snapshots/<rank>      a manifest whose chunks are all in blobs/
    wanted/<hash>         a request to upload a missing blob again
    submissions/          guests' updates (see `bucket_guests`)

Honest nodes never change the content of an object, and upload a blob before the object that refers to it. Everything
that is read passes the same checks as data from a peer. Someone who can write to the bucket can therefore delete or
hide data there, but cannot change a model.

A *poll* is one pass that downloads what is new in the bucket and uploads what the bucket lacks.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from blake3 import blake3

from spikemesh.errors import InvalidData, TransportError
from spikemesh.swarm.codec import MAX_RECORD_BYTES, Verdict
from spikemesh.swarm.codec.manifests import MAX_MANIFEST_BYTES
from spikemesh.swarm.crdt import Manifest, ManifestBody, Rank, Record, SignedManifest
from spikemesh.swarm.crdt.manifest import PAGE_RECORDS, describe_page
from spikemesh.swarm.crdt.records import MAX_COUNTER
from spikemesh.swarm.node.backends.base import NodeContext
from spikemesh.swarm.node.backends.bucket_client import BucketClient
from spikemesh.swarm.node.backends.bucket_guests import BucketInbox
from spikemesh.swarm.node.events import BucketWasEmpty, ImportantFailure
from spikemesh.swarm.node.statistics import BucketStatistics
from spikemesh.utils.files.scratch import Blob

MAX_DOWNLOADS_PER_POLL = 1024
"""Maximum number of records to download per poll. The next poll continues with the rest."""

MAX_MANIFEST_READS = 16
"""Maximum number of invalid manifests to read per poll. The next poll continues with the rest."""

MAX_WANTED = 16
"""Maximum number of requests in `wanted/` to serve per poll."""

GENESIS_CHECK_EVERY = 16
"""Number of polls between two checks of whether the bucket still has the run."""

SNAPSHOT_RATIO = 4
"""A snapshot is uploaded once the deltas sealed since the last one are this many times as large as the chunks."""

MAX_CONCURRENT_READS = 4
MAX_RETRY_ENTRIES = 65_536
"""Maximum number of unusable objects whose retry times are remembered."""

MAX_BACKOFF_EXPONENT = 8

_RANK = re.compile(r"[0-9]{15}-[0-9]{15}-[0-9a-f]{64}")


@dataclass(frozen=True, kw_only=True)
class BucketConfig:
    """Time between polls. It starts at `period_s`, and doubles up to `max_period_s` while polls find nothing new."""

    period_s: float = 5.0
    max_period_s: float = 60.0


class _Retry(NamedTuple):
    """How often an object was unusable, and the number of the poll from which it may be read again."""

    num_failures: int = 0
    due_poll: int = 0


def format_rank(rank: Rank) -> str:
    """Return the object name of a manifest. Each part is inverted, so that a listing starts with the highest rank."""
    inverted_id = bytes(255 - byte for byte in rank.id)
    return f"{MAX_COUNTER - rank.num_updates:015d}-{MAX_COUNTER - rank.revision:015d}-{inverted_id.hex()}"


class BucketBackend:
    """The sync backend that keeps a node and one bucket in sync. Only members upload the run's data."""

    def __init__(
        self, *, context: NodeContext, client: BucketClient, rng: random.Random, config: BucketConfig | None = None
    ) -> None:
        self._context = context
        self._client = client
        self._ledger = context.ledger
        self._rng = rng
        self._config = config or BucketConfig()
        self._inbox = BucketInbox(context, client, rng)
        self._has_news = asyncio.Event()
        self._poll_lock = asyncio.Lock()
        self._upload_lock = asyncio.Lock()
        """Held while uploading or listing, so that a listing never misses an upload. Downloads run without it."""
        self._listed: set[bytes] = set()
        """The ids in `updates/`."""
        self._uploaded_deltas: set[bytes] = set()
        """The ids of records whose deltas are in the bucket, until the bucket has a manifest that seals them."""
        self._absent_last_poll: set[bytes] = set()
        """The ids of the records, and of the manifest, that this node had and the bucket lacked at the last poll."""
        self._newest: dict[str, SignedManifest | None] = {"manifests": None, "snapshots": None}
        self._retries: dict[str, _Retry] = {}  # By object name.
        self._num_polls = 0
        self.num_uploaded = 0
        self.num_downloaded = 0
        self.error: str | None = "not polled yet"

    def __str__(self) -> str:
        return str(self._client)

    def statistics(self) -> BucketStatistics:
        return BucketStatistics(
            url=self._client.url, num_uploaded=self.num_uploaded, num_downloaded=self.num_downloaded, error=self.error
        )

    def announce(self, records: Sequence[Record]) -> None:
        """Trigger an upload of this node's own records without waiting for the next poll."""
        self._has_news.set()

    def announce_manifest(self) -> None:
        """Trigger an upload, and read the skipped records again, because they may count under the new manifest."""
        for name, retry in self._retries.items():
            if name.startswith("updates/"):
                self._retries[name] = _Retry(retry.num_failures, due_poll=0)
        self._has_news.set()

    def has_delivered(self, rank: Rank) -> bool:
        newest = self._newest["manifests"]
        return newest is not None and newest.rank >= rank

    async def submit(self, record: Record) -> Verdict | None:
        with contextlib.suppress(TransportError, InvalidData):
            verdict = await self._inbox.submit(record, self._config.period_s)
            if verdict.state == "accepted":
                await self.sync()
            return verdict
        return None

    async def run(self) -> None:
        """Poll and upload until canceled. Bucket errors are stored in `error`, and the poll is retried."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._poll_forever())
            group.create_task(self._upload_forever())

    async def _poll_forever(self) -> None:
        wait_s = self._config.period_s
        while True:
            await self._context.clock.sleep(wait_s * self._rng.uniform(0.75, 1.25))
            activity_before = self._count_activity()
            await self.sync()
            had_activity = self.error is None and self._count_activity() > activity_before
            wait_s = self._config.period_s if had_activity else min(2 * wait_s, self._config.max_period_s)

    def _count_activity(self) -> int:
        return self.num_uploaded + self.num_downloaded + self._inbox.num_seen

    async def _upload_forever(self) -> None:
        while True:
            await self._has_news.wait()
            self._has_news.clear()
            await self.upload_own()

    async def upload_own(self) -> None:
        """Upload this node's records that the bucket lacks, and on the admin's node also its manifest."""
        if self._num_polls:  # Before the first poll, it is unknown what the bucket lacks.
            await self._run_guarded(self._upload_lock, self._upload_own)

    async def sync(self, *, upload_all: bool = False) -> bool:
        """Poll the bucket once. Return False if the bucket is unavailable.

        Another node's data is normally uploaded only if the bucket also lacked it at the previous poll, because that
        node may be about to upload it. `upload_all` skips this wait.
        """
        return await self._run_guarded(self._poll_lock, lambda: self._poll(upload_all))

    async def upload_manifest(self) -> bool:
        """Upload this node's manifest now. Return False if the bucket is unavailable."""
        return await self._run_guarded(self._upload_lock, lambda: self._upload_manifest(self._ledger.manifest))

    async def _run_guarded(self, lock: asyncio.Lock, work: Callable[[], Awaitable[None]]) -> bool:
        async with lock:
            try:
                await work()
            except (TransportError, InvalidData) as error:
                failure = ImportantFailure(peer=str(self), summary="bucket sync failed", reason=str(error))
                self._context.events.emit(failure)
                self.error = str(error)
                return False
        self.error = None
        return True

    async def _poll(self, upload_all: bool) -> None:
        if self._num_polls % GENESIS_CHECK_EVERY == 0 and self._context.is_member:
            genesis = self._ledger.genesis
            if await self._client.initialize_run(genesis, lambda: self._read_local_blob(genesis.init_hash)):
                self._context.events.emit(BucketWasEmpty(peer=str(self)))
        self._num_polls += 1
        await self._download_manifests()
        await self._download_records()
        if self._context.is_member or upload_all:
            async with self._upload_lock:
                await self._upload_absent(upload_all)
            await self._serve_blob_requests()
        await self._inbox.serve()

    # --- Downloading

    async def _download_manifests(self) -> None:
        async with self._upload_lock:
            newest = await self._refresh_newest("manifests")
        if newest is None or newest.rank <= self._ledger.manifest.rank:
            return
        snapshot = await self._refresh_newest("snapshots")
        for signed in filter(None, (snapshot, newest)):  # A snapshot saves downloading the deltas that precede it.
            await self._context.catch_up.adopt(signed, [self])

    async def _refresh_newest(self, folder: str) -> SignedManifest | None:
        """Find the newest manifest in `folder`, remember it, and return it."""
        newest = await self._find_newest(folder)
        self._newest[folder] = newest
        return newest

    async def _find_newest(self, folder: str) -> SignedManifest | None:
        """Return the highest-ranking valid manifest in `folder`."""
        known = self._newest[folder]
        num_reads = 0
        async for name, num_bytes in self._client.iter_folder(folder):
            if known is not None and name == format_rank(known.rank) and num_bytes == len(known.wire):
                return known
            path = f"{folder}/{name}"
            if not self._is_due(path) or not _RANK.fullmatch(name):
                continue
            with contextlib.suppress(InvalidData):
                wire = await self._client.get(path, MAX_MANIFEST_BYTES)
                signed = await self._context.catch_up.verify(wire or b"")
                if format_rank(signed.rank) == name:
                    return signed
            self._back_off(path)
            num_reads += 1
            if num_reads == MAX_MANIFEST_READS:
                return known
        return None

    async def _download_records(self) -> None:
        async with self._upload_lock:
            listing = await self._client.list_hashes("updates")
        records = self._ledger.records
        # An object of another size is a partial upload, which this node will replace.
        self._listed = {
            key for key, size in listing.items() if key not in records.tail or size == len(records.tail[key].wire)
        }
        self._uploaded_deltas |= {key for key in self._listed if key in records}
        new = [key for key in listing if key not in records and self._is_due(_name_update(key))]
        if self._ledger.is_full or not new:
            return
        self._rng.shuffle(new)
        new.sort(key=lambda key: self._get_retry(_name_update(key)))  # Unread objects come first.
        new = new[:MAX_DOWNLOADS_PER_POLL]
        wires = await self._read_records(new)
        await self._context.admission.admit(wires, self)
        for key in new:
            if key in self._ledger.records:
                self.num_downloaded += 1
                self._uploaded_deltas.add(key)
            else:
                self._back_off(_name_update(key))

    async def _read_records(self, record_ids: Sequence[bytes]) -> list[bytes]:
        """Read these records, a few at a time, and return those that are intact."""
        wires = []
        for start in range(0, len(record_ids), MAX_CONCURRENT_READS):
            batch = record_ids[start : start + MAX_CONCURRENT_READS]
            wires += await asyncio.gather(*map(self._read_record, batch))
        return [wire for wire in wires if wire is not None]

    async def _read_record(self, record_id: bytes) -> bytes | None:
        """Read a record, or return None if its hash does not match its name.

        Such an object may be a partial upload. It must be read again later instead of being rejected as invalid.
        """
        with contextlib.suppress(InvalidData):
            wire = await self._client.get(_name_update(record_id), MAX_RECORD_BYTES)
            return wire if wire and blake3(wire).digest() == record_id else None
        return None

    def _get_retry(self, name: str) -> _Retry:
        return self._retries.get(name, _Retry())

    def _is_due(self, name: str) -> bool:
        return self._get_retry(name).due_poll <= self._num_polls

    def _back_off(self, name: str) -> None:
        """Schedule another read of an unusable object after 1, 2, 4, ... polls."""
        previous = self._retries.pop(name, _Retry())
        wait_polls = 2 ** min(previous.num_failures, MAX_BACKOFF_EXPONENT)
        self._retries[name] = _Retry(previous.num_failures + 1, self._num_polls + wait_polls)
        if len(self._retries) > MAX_RETRY_ENTRIES:
            oldest = next(iter(self._retries))
            del self._retries[oldest]

    async def fetch_blob(self, digest: bytes, num_bytes: int) -> Blob:
        """Download a blob. If that fails, leave a request for it in `wanted/` and re-raise the error."""
        try:
            return await self._client.fetch_blob(digest, num_bytes)
        except TransportError:
            with contextlib.suppress(TransportError):  # This node may have only read access.
                await self._client.put(f"wanted/{digest.hex()}", b"?")
            raise

    # --- Uploading

    async def _upload_own(self) -> None:
        own_id = self._context.identity.id
        manifest = self._ledger.manifest
        await self._upload_records(record for record in self._find_absent() if record.body.signer == own_id)
        if manifest.body.admin_node == own_id:
            await self._upload_manifest(manifest)

    async def _upload_absent(self, upload_all: bool) -> None:
        await self._upload_own()
        absent = self._find_absent()
        manifest = self._ledger.manifest
        await self._upload_records(record for record in absent if upload_all or record.id in self._absent_last_poll)
        if upload_all or manifest.signed.id in self._absent_last_poll:
            await self._upload_manifest(manifest)
        self._absent_last_poll = {record.id for record in absent}
        if not self.has_delivered(manifest.rank):
            self._absent_last_poll.add(manifest.signed.id)
        elif manifest.body.admin_node == self._context.identity.id:
            await self._delete_sealed(manifest)

    async def _delete_sealed(self, manifest: Manifest) -> None:
        """Delete the objects in `updates/` that the history of `manifest` contains."""
        with contextlib.suppress(TransportError):  # If deleting is forbidden, listings only get longer.
            for key in sorted(self._listed & manifest.positions.keys()):
                await self._client.delete(_name_update(key))

    def _find_absent(self) -> list[Record]:
        return [record for record in self._ledger.records.tail.values() if record.id not in self._listed]

    async def _upload_records(self, records: Iterable[Record]) -> None:
        for record in list(records):
            if await self._upload_blob(record.body.delta_hash):
                await self._client.put(_name_update(record.id), record.wire)
                self._listed.add(record.id)
                self._uploaded_deltas.add(record.id)
                self.num_uploaded += 1

    async def _upload_manifest(self, manifest: Manifest) -> None:
        """Upload `manifest`, unless the bucket has it, together with all that a node needs to adopt it."""
        is_implied_by_genesis = not manifest.signed.wire
        if is_implied_by_genesis or self.has_delivered(manifest.rank):
            return
        newest = self._newest["manifests"]
        previous = Manifest.initial(self._ledger.genesis, self._ledger.run_id).body if newest is None else newest.body
        new_pages = (page.hash for page in manifest.body.pages if page not in previous.pages)
        if not await self._upload_blobs(new_pages):
            return  # The manifest has changed meanwhile.
        new = (record for record in manifest.history[previous.num_updates :] if record.id not in self._uploaded_deltas)
        has_deltas = await self._upload_blobs(record.body.delta_hash for record in new if record.id in manifest.sealed)
        follows_from_deltas = has_deltas and _only_seals(previous, manifest)
        if not follows_from_deltas and not await self._upload_snapshot(manifest):
            return
        await self._client.put(f"manifests/{format_rank(manifest.rank)}", manifest.signed.wire)
        self._newest["manifests"] = manifest.signed
        self._uploaded_deltas -= manifest.positions.keys()
        if follows_from_deltas and await self._is_snapshot_due(manifest):
            await self._upload_snapshot(manifest)

    async def _is_snapshot_due(self, manifest: Manifest) -> bool:
        snapshot = await self._refresh_newest("snapshots")
        num_in_snapshot = 0 if snapshot is None else snapshot.body.num_updates
        delta_bytes = sum(record.body.delta_bytes for record in manifest.history[num_in_snapshot:])
        chunk_bytes = sum(chunk.num_bytes for chunk in manifest.body.chunks)
        return delta_bytes > SNAPSHOT_RATIO * chunk_bytes

    async def _upload_snapshot(self, manifest: Manifest) -> bool:
        if not await self._upload_blobs(chunk.hash for chunk in manifest.body.chunks if chunk.num_bytes):
            return False
        await self._client.put(f"snapshots/{format_rank(manifest.rank)}", manifest.signed.wire)
        return True

    async def _upload_blobs(self, digests: Iterable[bytes]) -> bool:
        """Upload these blobs. Stop and return False at the first one that this node no longer has."""
        for digest in digests:
            if not await self._upload_blob(digest):
                return False
        return True

    async def _upload_blob(self, digest: bytes) -> bool:
        blob = await self._read_local_blob(digest)
        if blob is not None:
            await self._client.put(f"blobs/{digest.hex()}", blob)
        return blob is not None

    async def _read_local_blob(self, digest: bytes) -> Blob | None:
        return await self._context.offload(self._ledger.read_blob, digest)

    async def _serve_blob_requests(self) -> None:
        requests = await self._client.list_hashes("wanted")
        wanted = [digest for digest in requests if self._ledger.store.blobs.has(digest)]
        for digest in wanted[:MAX_WANTED]:
            if await self._upload_blob(digest):
                await self._client.delete(f"wanted/{digest.hex()}")


def _name_update(record_id: bytes) -> str:
    """Return the name of the object that holds a record of the tail."""
    return f"updates/{record_id.hex()}"


def _only_seals(previous: ManifestBody, manifest: Manifest) -> bool:
    """Return whether the sealed updates of `manifest` are those of `previous`, followed by newer ones."""
    # Cut the new history to the old length. Its full pages are known, and only a partial last page must be hashed.
    num_full = previous.num_updates // PAGE_RECORDS
    partial = manifest.history[num_full * PAGE_RECORDS : previous.num_updates]
    pages = manifest.body.pages[:num_full]
    if partial:
        pages += (describe_page(partial),)
    return previous.pages == pages and previous.removals == manifest.body.removals
