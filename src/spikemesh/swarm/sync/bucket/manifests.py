"""Exchange manifests through a bucket. `BucketBackend` calls this in each of its periodic polls.

A manifest refers by hash to its pages, its chunks and its buffers. Uploading the whole sum with every manifest would be
expensive, so most manifests come only with their new deltas. Only a snapshot has its chunks in the bucket. A newcomer
adopts the newest snapshot, and adds the deltas that were sealed after it.

"Newest" means highest in rank. File names encode the rank, so that a listing starts with the newest. `BucketRepair` and
a sealer's cleanup use the last section of the class. See docs/design/store.md.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence

from spikemesh.errors import InvalidData
from spikemesh.swarm.codec.manifests import MAX_MANIFEST_BYTES
from spikemesh.swarm.crdt import BlobRef, Manifest, ManifestBody, Rank, SignedManifest
from spikemesh.swarm.crdt.history import PAGE_RECORDS
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.swarm.sync.bucket.backoff import Backoff
from spikemesh.swarm.sync.bucket.blobs import BucketBlobs
from spikemesh.swarm.sync.bucket.client import BucketClient, ObjectUnusable, describe_damaged_object
from spikemesh.swarm.sync.bucket.layout import (
    Folder,
    format_rank,
    name_by_hash,
    name_by_rank,
    parse_manifest_id,
)
from spikemesh.swarm.sync.bucket.needed import list_changed_since, list_needed_blobs, list_sealed_since, only_seals
from spikemesh.swarm.sync.downloader import BlobSource

MAX_MANIFEST_READS = 16
"""Maximum number of invalid manifests to read per listing. The next listing continues with the rest."""

MAX_CONFIRMED_PAGES = 16
"""Maximum number of pages to read back per poll, before the records on them are deleted."""

MAX_UPLOADED_DELTAS = 16_384
"""A bucket that is behind by more than this many updates gets a snapshot instead of the deltas."""

SNAPSHOT_RATIO = 4
"""A snapshot is uploaded once the deltas sealed since the last one are this many times as large as the chunks."""


class BucketManifests:
    """Knows the bucket's newest manifest and snapshot, adopts them, and uploads newer ones.

    Args:
        has_delta: Returns whether the bucket has already received the delta of the record with this id.

    Attributes:
        newest: The highest-ranking manifest in the bucket.
        snapshot: The highest-ranking snapshot in the bucket, as of the last `refresh_snapshot`.
    """

    def __init__(
        self, context: NodeContext, client: BucketClient, blobs: BucketBlobs, has_delta: Callable[[bytes], bool]
    ) -> None:
        self._context = context
        self._client = client
        self._blobs = blobs
        self._has_delta = has_delta
        self._backoff = Backoff()
        """Spaces out the reads of invalid manifests."""
        self._lock = asyncio.Lock()
        """Held while `newest` is listed or uploaded, so that a listing never misses an upload."""
        self._roster = context.ledger.roster
        self._has_listed_snapshots = False
        self._absent_at_last_poll: Rank | None = None
        """The rank of this node's manifest at the last poll, if the bucket lacked that manifest."""
        self.newest: SignedManifest | None = None
        self.snapshot: SignedManifest | None = None

    def has_delivered(self, rank: Rank) -> bool:
        return self.newest is not None and self.newest.rank >= rank

    def follow_roster(self) -> None:
        """Take new decisions of the admin into account.

        A manifest that a sealer has signed after its removal is forgotten. Manifests that were invalid are read again,
        because a new decision may have named their signer as a sealer.
        """
        roster = self._context.ledger.roster
        if roster is self._roster:
            return
        self._roster = roster
        self._backoff.make_all_due()
        if self.newest is not None and roster.is_void(self.newest.body):
            self.newest = None
        if self.snapshot is not None and roster.is_void(self.snapshot.body):
            self.snapshot = None
            self._has_listed_snapshots = False

    def is_newest(self, manifest: Manifest) -> bool:
        return self.newest is not None and self.newest.id == manifest.signed.id

    # --- Downloading

    async def download(self, source: BlobSource) -> None:
        """Adopt the bucket's manifest if it outranks this node's, once per poll. Its blobs come from `source`."""
        ledger = self._context.ledger
        self.follow_roster()
        self._backoff.start_poll()
        async with self._lock:
            self.newest = await self._find_newest(Folder.MANIFESTS, self.newest)
        is_behind = self.newest is not None and self.newest.rank > ledger.records.rank
        if is_behind or not self._has_listed_snapshots:
            await self.refresh_snapshot()
        for signed in (self.snapshot, self.newest):  # A snapshot saves downloading the deltas that precede it.
            if signed is not None and signed.rank > ledger.records.rank:
                await self._context.catch_up.adopt(signed, [source])

        # A bucket has only some chunks and deltas, so report only the failed downloads of blobs that it should have.
        if self._blobs.has_failures:
            needed = await self.list_needed(ledger.staging.manifest or ledger.manifest)
            self._blobs.report_failures(ref.hash for ref in needed)

    async def list_needed(self, manifest: Manifest) -> list[BlobRef]:
        """Return the blobs that lead to the newest manifest, but without deltas unless `manifest` is that one."""
        snapshot = self._get_body(self.snapshot)
        newest = self._get_body(self.newest)
        with_history = manifest if self.is_newest(manifest) else None
        return await self._context.offload(list_needed_blobs, snapshot, newest, with_history)

    async def _find_newest(self, folder: Folder, known: SignedManifest | None) -> SignedManifest | None:
        """Return the highest-ranking valid manifest in `folder`. `known`, the last result, is not read again."""
        known_entry = None if known is None else (format_rank(known.rank), len(known.wire))
        num_invalid = 0
        async for file_name, num_bytes in self._client.iter_folder(folder):
            if (file_name, num_bytes) == known_entry:
                return known
            name = f"{folder}/{file_name}"
            manifest_id = parse_manifest_id(file_name)
            if manifest_id is None or not self._backoff.is_due(name):
                continue
            signed = await self._read(folder, file_name, manifest_id)
            if signed is None and folder is Folder.SNAPSHOTS:  # A snapshot is a copy of a manifest.
                signed = await self._read(Folder.MANIFESTS, file_name, manifest_id)
            if signed is not None:
                return signed
            self._backoff.postpone(name)
            num_invalid += 1
            if num_invalid == MAX_MANIFEST_READS:
                return known
        return None

    async def _read(self, folder: Folder, file_name: str, manifest_id: bytes) -> SignedManifest | None:
        """Return a valid manifest, or None. Report a damaged one, and ask the members to upload it again."""
        try:
            wire = await self._client.get_or_request(f"{folder}/{file_name}", manifest_id, MAX_MANIFEST_BYTES)
        except ObjectUnusable as error:
            self._context.events.emit(describe_damaged_object(error.url, error.reason))
            return None
        try:
            signed = await self._context.catch_up.verify(wire or b"")
        except InvalidData:  # It matches its name, so it is not damaged. It is forged, void, or needs newer decisions.
            return None
        return signed if format_rank(signed.rank) == file_name else None

    async def refresh_snapshot(self) -> None:
        self.snapshot = await self._find_newest(Folder.SNAPSHOTS, self.snapshot)
        self._has_listed_snapshots = True

    # --- Uploading

    async def upload_if_overdue(self, *, at_once: bool) -> None:
        """Upload this node's manifest if its signer has had a whole poll to do so. `at_once` skips that wait."""
        rank = self._context.ledger.records.rank
        if at_once or rank == self._absent_at_last_poll:
            await self.upload()
        self._absent_at_last_poll = None if self.has_delivered(rank) else rank

    async def upload(self) -> None:
        """Upload this node's manifest, unless the bucket has it, together with all that a node needs to adopt it."""
        async with self._lock:
            records = self._context.ledger.records
            manifest = records.manifest
            is_offered = manifest.signed.wire and not records.roster.is_void(manifest.body)
            if is_offered and not self.has_delivered(manifest.rank):
                await self._upload(manifest)

    async def _upload(self, manifest: Manifest) -> None:
        # The manifest is uploaded after its blobs, so that no reader finds it before it can be adopted.
        previous = self._get_body(self.newest)
        uploaded = set(previous.pages_and_buffers)
        if not await self._blobs.upload_all(ref.hash for ref in manifest.body.pages_and_buffers if ref not in uploaded):
            return  # The node has adopted another manifest meanwhile, and deleted a blob of this one.

        # If no deltas lead to it from the bucket's previous manifest, readers need its chunks.
        follows_from_deltas = await self._upload_deltas(previous, manifest)
        if not follows_from_deltas and manifest.body.reset != previous.reset:
            await self._upload_unshared_deltas(previous, manifest)
        if not follows_from_deltas and not await self._upload_snapshot(manifest):
            return
        await self._client.put(name_by_rank(Folder.MANIFESTS, manifest.rank), manifest.signed.wire)
        self.newest = manifest.signed

        # Otherwise, a snapshot only saves newcomers from adding many deltas, so it can follow the manifest.
        if follows_from_deltas and await self._is_snapshot_due(manifest):
            await self._upload_snapshot(manifest)

    async def _upload_deltas(self, previous: ManifestBody, manifest: Manifest) -> bool:
        """Upload the newly sealed deltas. Return whether they lead from `previous` to `manifest`."""
        offload = self._context.offload
        if manifest.body.num_updates - previous.num_updates > MAX_UPLOADED_DELTAS:
            return False
        changed = await offload(list_changed_since, manifest, previous)
        absent_deltas = [record.body.delta_hash for record in changed if not self._has_delta(record.id)]
        return await self._blobs.upload_all(absent_deltas) and await offload(only_seals, previous, manifest)

    async def _upload_unshared_deltas(self, previous: ManifestBody, manifest: Manifest) -> None:
        """Upload the deltas that only a late history reset may have sealed. A sealer needs them to reseal on it."""
        if manifest.body.rollback_id != previous.rollback_id:  # Nothing is resealed after a rollback.
            return
        num_common = PAGE_RECORDS * len(set(previous.pages).intersection(manifest.body.pages[:-1]))
        start = max(num_common, manifest.body.num_updates - MAX_UPLOADED_DELTAS)
        for record in await self._context.offload(list_sealed_since, manifest, start):
            body = record.body
            if self._has_delta(record.id) or not self._context.ledger.store.blobs.has(body.delta_hash):
                continue
            if not await self._client.has_length(name_by_hash(Folder.BLOBS, body.delta_hash), body.delta_bytes):
                await self._blobs.upload(body.delta_hash)

    async def _is_snapshot_due(self, manifest: Manifest) -> bool:
        await self.refresh_snapshot()
        num_covered = self._get_body(self.snapshot).num_updates
        chunk_bytes = sum(chunk.num_bytes for chunk in manifest.body.chunks)
        delta_bytes = 0
        for record in manifest.history.iter_range(num_covered, len(manifest.history)):
            delta_bytes += record.body.delta_bytes
            if delta_bytes > SNAPSHOT_RATIO * chunk_bytes:
                return True
        return False

    async def _upload_snapshot(self, manifest: Manifest) -> bool:
        if not await self._blobs.upload_all(chunk.hash for chunk in manifest.body.chunks if chunk.num_bytes):
            return False
        await self._publish_snapshot(manifest)
        return True

    async def _publish_snapshot(self, manifest: Manifest) -> None:
        await self._client.put(name_by_rank(Folder.SNAPSHOTS, manifest.rank), manifest.signed.wire)
        self.snapshot = manifest.signed

    def _get_body(self, signed: SignedManifest | None) -> ManifestBody:
        """Return a manifest's body. None stands for the run's first manifest, whose history is empty."""
        ledger = self._context.ledger
        return Manifest.initial(ledger.genesis, ledger.run_id).body if signed is None else signed.body

    # --- Checking and repairing

    def lacks_snapshot(self) -> bool:
        """Return whether this node has the bucket's newest manifest, and no deltas lead there from the snapshot."""
        manifest = self._context.ledger.manifest
        return self.is_newest(manifest) and not only_seals(self._get_body(self.snapshot), manifest)

    async def replace_snapshot(self, rng: random.Random) -> bool:
        """Make the bucket's newest manifest a snapshot. Return False unless this node has it, with all its chunks."""
        ledger = self._context.ledger
        manifest = ledger.manifest
        missing = await self._context.offload(ledger.sums.find_missing_chunks, manifest)
        if missing or not self.is_newest(manifest):
            return False
        chunks = [chunk for chunk in manifest.body.chunks if chunk.num_bytes]
        rng.shuffle(chunks)  # Members that repair at the same time then share the upload.
        for chunk in chunks:
            if not await self._blobs.upload_unless_intact(chunk):
                return False
        await self._publish_snapshot(manifest)
        return True

    async def confirm_sealed(self, manifest: Manifest, record_ids: Sequence[bytes]) -> list[bytes]:
        """Return those of these sealed records that are safe to delete from the bucket, up to a limit per poll.

        A record is safe to delete once `manifest` and the page that holds the record have been read back intact.
        """
        if not record_ids or not self.is_newest(manifest):
            return []
        name = name_by_rank(Folder.MANIFESTS, manifest.rank)
        if not await self._confirm(name, BlobRef(manifest.signed.id, len(manifest.signed.wire))):
            return []
        by_page: dict[int, list[bytes]] = {}
        for record_id in record_ids:
            by_page.setdefault(manifest.history.find_id(record_id)[0] // PAGE_RECORDS, []).append(record_id)
        confirmed: list[bytes] = []
        for index in sorted(by_page)[:MAX_CONFIRMED_PAGES]:
            page = manifest.body.pages[index]
            if await self._confirm(name_by_hash(Folder.BLOBS, page.hash), page):
                confirmed += by_page[index]
        return confirmed

    async def _confirm(self, name: str, ref: BlobRef) -> bool:
        """Return whether an object is intact. If it is not, ask the members to upload it again."""
        is_intact = await self._client.verify(name, ref) == "intact"
        if not is_intact:
            await self._client.request(ref.hash)
        return is_intact
