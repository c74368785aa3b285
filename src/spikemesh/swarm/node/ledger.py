"""The ledger: a node's copy of the run's shared state, both in memory and on disk.

The state is a `Replica`. See docs/design/membership.md for its parts, and docs/design/store.md for crash safety.

On disk, the database holds the current manifest and the records of the tail. Everything large is a blob: the pages of
the history, the chunks of the sealed accumulator, and the deltas. The sum of the sealed accumulator and the tail is
rebuilt at startup, and is kept in a `ChunkPool`.

Blobs are written first, then the database, and the in-memory replica, which is what peers see, is updated last. A new
manifest takes effect in one transaction, so a crash leaves either the old state or the new one.

The tail's deltas must be kept. The rest of the disk budget holds the *archive*, the newest deltas of the history. They
let peers follow a new manifest without downloading chunks, and let the admin undo updates.

The manifest and the records of the tail are stored as blobs too, from which `recovery` rebuilds a lost database.
"""

from __future__ import annotations

import contextlib
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import takewhile
from typing import NamedTuple

from blake3 import blake3

from spikemesh.errors import BlobMissing, InvalidData, StoreCorrupt
from spikemesh.swarm.codec import (
    PackedDelta,
    decode_manifest,
    decode_stored_manifest,
    decode_stored_record,
    max_delta_bytes,
    open_delta,
    read_delta,
)
from spikemesh.swarm.codec.chunks import encode_chunk
from spikemesh.swarm.crdt import (
    Accumulator,
    BlobRef,
    Genesis,
    Manifest,
    Rank,
    Record,
    RecordSet,
    Replica,
    Update,
    find_terms,
)
from spikemesh.swarm.crdt.manifest import pack_records
from spikemesh.swarm.node.chunks import ChunkPool, WeightsView
from spikemesh.swarm.node.pins import find_pin_reason
from spikemesh.swarm.node.recovery import has_history, list_copies, list_sealed_blobs, rebuild_database
from spikemesh.swarm.node.statistics import PinReason
from spikemesh.swarm.node.storage import MANIFEST_KEY, RUN_KEY, NodeStorage
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.files.scratch import Blob

BUDGET_BYTES = 4 << 30
"""Default total size of the stored deltas."""

MIN_BUDGET_DELTAS = 16
"""A node's budget is raised if necessary, so that it holds this many deltas of the maximum size."""

MAX_DIGESTS = 256
"""Number of past accumulator digests that the ledger remembers, so that it can compare them with those of peers."""

STAGED_KEY = "staged manifest"
"""Database key of the manifest whose chunks are being downloaded."""

SUBMISSION_KEY = "submission"


class _PastState(NamedTuple):
    """What the ledger remembers about a record set that it has had."""

    accumulator_digest: bytes
    num_records: int


class Ledger:
    """A replica backed by a store on disk.

    It is not thread-safe. A running node changes it only through `Admission`, which holds a lock.

    A record whose delta is lost stays in the database, but is left out of the replica until a peer sends both again.
    If a page or a chunk is lost and cannot be rebuilt, the ledger `is_damaged`.

    Args:
        store: The node's storage.
        genesis: The run's immutable description.
        run_id: The hash of `genesis`.
        theta0: The initial weights, float32 with one entry per trainable parameter.
        budget_bytes: Total size of the deltas to keep.

    Raises:
        StoreCorrupt: A row of the database is damaged, or both copies of the manifest are lost.
    """

    def __init__(
        self,
        store: NodeStorage,
        genesis: Genesis,
        run_id: bytes,
        theta0: Vector,
        budget_bytes: int = BUDGET_BYTES,
    ) -> None:
        self.store = store
        self.genesis = genesis
        self.run_id = run_id
        self.theta0 = theta0
        self.num_coordinates = genesis.num_coordinates
        self.max_delta_bytes = max_delta_bytes(self.num_coordinates)
        self.budget_bytes = max(budget_bytes, MIN_BUDGET_DELTAS * self.max_delta_bytes)
        if store.get_value(RUN_KEY) is None:
            rebuild_database(store, genesis, run_id)
        wire = store.get_value(SUBMISSION_KEY)
        self.submission = decode_stored_record(wire, run_id=run_id) if wire else None
        """This guest's update that awaits a verdict. Its delta is stored, although it is not in the replica."""
        self.staged: Manifest | None = None
        """The manifest whose chunks are being downloaded. Its blobs survive a restart."""
        self.num_reversible = 0
        """How many of the newest sealed updates still have their deltas in the archive."""
        self.before_manifest: Callable[[Replica, PinReason | None], None] = lambda old, reason: None
        """Called just before a new manifest takes effect, with the old replica and the reason to keep it, if any."""
        self._pool = ChunkPool(store.folder)
        self._archive: OrderedDict[bytes, int] = OrderedDict()  # Delta hash -> size, oldest first.
        self._archive_bytes = 0
        self._digests: OrderedDict[bytes, _PastState] = OrderedDict()  # By the digest of the record set.
        saved = self._load_records()
        self._stored_tail = dict(saved.tail)  # The tail, and the records that are left out of it.
        self._has_initial_weights = store.blobs.has(genesis.init_hash)  # A simulated node has none.
        self.damaged_records: RecordSet | None = saved
        """While the ledger `is_damaged`, its records on disk. The history is empty if a page is lost."""
        self.lost_at_start = self._load_replica(saved)
        """The blobs that were missing or damaged at startup, including those that have been replaced since."""
        if store.get_value(STAGED_KEY):
            with contextlib.suppress(BlobMissing, StoreCorrupt):
                self.staged = self._load_manifest(STAGED_KEY)
        self.collect_garbage()

    @property
    def records(self) -> RecordSet:
        return self.replica.records

    @property
    def manifest(self) -> Manifest:
        return self.replica.records.manifest

    @property
    def is_damaged(self) -> bool:
        """Whether the model could not be loaded at startup. `replica` is then empty, like that of a new node.

        A damaged ledger takes no records and deletes nothing. It recovers by adopting its own manifest or a newer one.
        """
        return self.damaged_records is not None

    @property
    def is_full(self) -> bool:
        """Whether the ledger takes no records, because it is damaged or another delta could exceed the disk budget."""
        return self.is_damaged or self.records.tail_bytes + self.max_delta_bytes > self.budget_bytes

    def materialize(self, accumulator: Accumulator) -> WeightsView:
        """Return the initial weights plus `accumulator`. Each slice is computed when it is read."""
        return WeightsView(accumulator, self.theta0, self.genesis.fixed_point_exponent)

    # --- Deltas and the tail

    def load_delta(self, update: Update) -> PackedDelta:
        """Read and parse an update's delta. Raise `BlobMissing` or `StoreCorrupt` if that fails."""
        return read_delta(self.store.blobs.get(update.delta_hash), num_coordinates=self.num_coordinates)

    def read_blob(self, digest: bytes) -> Blob | None:
        """Return a stored blob, or None if it is missing or corrupt."""
        with contextlib.suppress(BlobMissing, StoreCorrupt):
            return self.store.blobs.get(digest)
        return None

    def check_delta(self, update: Update, blob: Blob) -> PackedDelta:
        """Parse `blob`. Raise `InvalidData` unless it matches the update and is a valid delta for this run."""
        if len(blob) != update.delta_bytes or blake3(blob).digest() != update.delta_hash:
            raise InvalidData(f"the blob ({len(blob)} bytes) is not the record's delta ({update.delta_bytes} bytes)")
        return read_delta(blob, num_coordinates=self.num_coordinates)

    def insert(self, records: Sequence[Record], deltas: Mapping[bytes, Blob]) -> list[Record]:
        """Add those of `records` that count to the tail, and return them. `deltas` holds their validated deltas."""
        accepted = {record.id: record for record in records if self.records.accepts(record)}
        new = list(accepted.values())
        if not new or self.is_damaged:
            return []
        for record in new:
            self.store.blobs.put_verified(record.body.delta_hash, deltas[record.body.delta_hash])
            self.store.blobs.put_verified(record.id, record.wire)
        replica = self.replica.insert(
            new, lambda body: open_delta(deltas[body.delta_hash], num_coordinates=self.num_coordinates)
        )
        self.store.add_records(record.wire for record in new)
        self._stored_tail.update(accepted)
        self._set_replica(replica)
        self._trim_archive()
        return new

    def set_submission(self, record: Record | None, delta: Blob = b"") -> None:
        """Store this guest's update and its delta until there is a verdict. None deletes them."""
        if record is not None:
            self.store.blobs.put_verified(record.body.delta_hash, delta)
        self.store.set_value(SUBMISSION_KEY, b"" if record is None else record.wire)
        old = self.submission
        self.submission = record
        if old is not None and not self.is_damaged and self.records.find_by_delta(old.body.delta_hash) is None:
            self.store.blobs.delete(old.body.delta_hash)

    def archive_delta(self, digest: bytes, blob: Blob) -> None:
        """Store a validated delta of the history, as far as the budget allows."""
        self.store.blobs.put_verified(digest, blob)
        self._archive_bytes += len(blob) - self._archive.pop(digest, 0)
        self._archive[digest] = len(blob)
        self._trim_archive()

    def recompute(self) -> bool:
        """Rebuild the accumulator from the stored blobs. Return whether that changed it."""
        old = self.replica
        self._digests.clear()
        try:
            rebuilt = self._build_replica(old.records)
        except (BlobMissing, StoreCorrupt):  # A blob is damaged, and the current sum may still be right.
            self.seal(self.manifest)
            rebuilt = self._build_replica(old.records)
        self._set_replica(rebuilt)
        return self.replica.accumulator != old.accumulator

    # --- Changing the manifest

    def can_adopt(self, rank: Rank) -> bool:
        """Return whether a manifest of this rank would replace the replica. An older one never does."""
        if self.damaged_records is not None:
            return rank >= self.damaged_records.manifest.rank
        return rank > self.manifest.rank

    def find_missing_chunks(self, manifest: Manifest) -> dict[bytes, int]:
        """Return the size in bytes of each chunk of the manifest's sealed accumulator that is not stored, by hash."""
        has = self.store.blobs.has
        return {
            chunk.hash: chunk.num_bytes for chunk in manifest.body.chunks if chunk.num_bytes and not has(chunk.hash)
        }

    def start_sum(self, manifest: Manifest) -> Accumulator:
        """Open the manifest's sealed accumulator. A chunk that is not stored is zero, and so gets a wrong hash."""
        return self._pool.open_sealed(
            self.num_coordinates, manifest.body.chunks, lambda key: self.read_blob(key) or b""
        )

    def seal(self, manifest: Manifest) -> tuple[BlobRef, ...]:
        """Compute the sum of the updates that `manifest` seals from this node's deltas. Store and return its chunks.

        Raises:
            BlobMissing: A delta that must be added or subtracted is not stored.
        """

        def store_sum(start: Accumulator, summed: Mapping[bytes, Update]) -> tuple[BlobRef, ...]:
            terms = ((self.load_delta(body), weight) for body, weight in find_terms(summed, manifest.sealed))
            return self.store_chunks(start.accumulate(terms))

        try:
            # Starting from the blobs keeps a bit that has flipped in memory from being signed.
            return store_sum(self._open_sealed(self.manifest), self.manifest.sealed)
        except (BlobMissing, StoreCorrupt):
            return store_sum(self.replica.accumulator, self.records.visible)

    def store_chunks(self, accumulator: Accumulator, manifest: Manifest | None = None) -> tuple[BlobRef, ...]:
        """Store and return the compressed chunks of `accumulator`. With `manifest`, store only those that it lists."""
        refs = list[BlobRef]()
        for index, chunk in enumerate(accumulator.chunks):
            data = encode_chunk(chunk.values)
            ref = BlobRef.describe(data)
            refs.append(ref)
            if data and (manifest is None or manifest.body.chunks[index] == ref):
                self.store.blobs.put_verified(ref.hash, data)
        return tuple(refs)

    def stage(self, manifest: Manifest) -> None:
        """Store the manifest's history, and keep its blobs until another manifest is staged or adopted."""
        self._store_pages(manifest)
        self.store.set_value(STAGED_KEY, manifest.signed.wire)
        self.staged = manifest

    def adopt(self, manifest: Manifest) -> bool:
        """Switch to `manifest`, whose chunks must be stored. Return False unless `can_adopt` allows it.

        Raises:
            BlobMissing: A chunk is not stored. Nothing is changed.
        """
        if not self.can_adopt(manifest.rank):
            return False
        old = self.replica
        damaged = self.damaged_records
        if damaged is None:
            records = old.records.with_manifest(manifest)
        elif manifest.rank == damaged.manifest.rank:
            records = RecordSet(manifest).insert(damaged.tail.values())
        else:
            records = damaged.with_manifest(manifest)
        missing = self.find_missing_chunks(manifest)
        if missing:
            raise BlobMissing(f"{len(missing)} chunks of the sealed accumulator are missing")
        replica = self._build_replica(records, old.accumulator)
        if damaged is None:
            self.before_manifest(old, find_pin_reason(old, replica, self.store.blobs.has, self.load_delta))
        staged = self.staged if self.staged is not None and self.staged.rank > manifest.rank else None
        kept = {record.id: record for record in self._stored_tail.values() if manifest.admits(record)}
        stored_tail = {**replica.records.tail, **kept}
        self._store_pages(manifest)
        self._store_copies(manifest, stored_tail)
        tail_wires = (record.wire for record in stored_tail.values())
        staged_wire = b"" if staged is None else staged.signed.wire
        self.store.replace_records(tail_wires, {MANIFEST_KEY: manifest.signed.wire, STAGED_KEY: staged_wire})
        self.staged = staged
        self._stored_tail = stored_tail
        _ = (
            manifest.latest,
            manifest.counts,
            manifest.sealed_deltas,
        )  # These are slow for a long history, so they are cached outside the event loop.
        self._set_replica(replica)
        self.damaged_records = None
        # A damaged node could not compare the new model with its own, nor keep its own as a restore point.
        self.collect_garbage(set_aside=damaged is not None)
        return True

    def _store_pages(self, manifest: Manifest) -> None:
        for index, page in enumerate(manifest.body.pages):
            if self.read_blob(page.hash) is None:  # Reading also finds a damaged page, which would block a restart.
                self.store.blobs.put_verified(page.hash, pack_records(manifest.get_page(index)))

    def _store_copies(self, manifest: Manifest, tail: Mapping[bytes, Record]) -> None:
        for digest, wire in list_copies(manifest, tail).items():
            self.store.blobs.put_verified(digest, wire)

    def _load_manifest(self, key: str) -> Manifest:
        return decode_stored_manifest(self.store.get_value(key) or b"", self.genesis, self.run_id, self.store.blobs.get)

    def _open_sealed(self, manifest: Manifest) -> Accumulator:
        return self._pool.open_sealed(self.num_coordinates, manifest.body.chunks, self.store.blobs.get)

    def _build_replica(self, records: RecordSet, known: Accumulator | None = None) -> Replica:
        """Add the tail to the stored sealed accumulator, dropping each record whose delta is unusable.

        If the result equals `known`, as it does after a seal, that is used instead of a new copy.
        """
        usable = list[Record]()

        def load_tail() -> Iterator[tuple[PackedDelta, int]]:
            for record in records.tail.values():
                try:
                    delta = self.load_delta(record.body)
                except (BlobMissing, StoreCorrupt, InvalidData):
                    continue
                usable.append(record)
                yield delta, record.body.weight

        sealed = self._open_sealed(records.manifest)
        total = sealed.accumulate(load_tail())
        total = known if known is not None and total == known else self._pool.detach(total)
        return Replica(RecordSet(records.manifest).insert(usable), total)

    # --- Loading and repairing

    def _load_records(self) -> RecordSet:
        wire = self.store.get_value(MANIFEST_KEY) or b""
        try:
            manifest = self._load_manifest(MANIFEST_KEY)
        except (BlobMissing, StoreCorrupt):
            manifest = Manifest(decode_manifest(wire, self.genesis, run_id=self.run_id))
        tail = (decode_stored_record(record, run_id=self.run_id) for record in self.store.records())
        return RecordSet(manifest).insert(tail)

    def _load_replica(self, saved: RecordSet) -> Mapping[bytes, int]:
        """Compute the replica, after rebuilding lost blobs if necessary. Return those that were lost."""
        manifest = saved.manifest
        empty = Manifest.initial(self.genesis, self.run_id)
        self.replica: Replica = Replica(RecordSet(empty), self._open_sealed(empty))
        self._try_loading(saved)
        unread = list(list_copies(manifest, saved.tail))
        if self.is_damaged:  # Loading has stopped at the first damaged blob.
            unread += list_sealed_blobs(manifest)
        for digest in unread:
            self.read_blob(digest)
        lost = self.repair()
        if self.is_damaged:
            self._try_loading(saved)
        return lost

    def _try_loading(self, saved: RecordSet) -> None:
        if has_history(saved.manifest):
            with contextlib.suppress(BlobMissing, StoreCorrupt):
                self._set_replica(self._build_replica(saved))
                self.damaged_records = None

    def repair(self) -> Mapping[bytes, int]:
        """Return the sizes of the blobs that should be stored but are not, after rebuilding as many as possible."""
        manifest = self.manifest if self.damaged_records is None else self.damaged_records.manifest
        stored = set(self.store.blobs.hashes())
        expected = self._list_required_blobs(manifest) | self._archive
        lost = {digest: num_bytes for digest, num_bytes in expected.items() if digest not in stored}
        if not lost:
            return lost
        self._store_copies(manifest, self._stored_tail)
        if has_history(manifest):
            self._store_pages(manifest)
            if self.find_missing_chunks(manifest):
                with contextlib.suppress(BlobMissing, StoreCorrupt):
                    self.seal(manifest)  # Blobs are named by their hashes, so a wrong sum replaces nothing.
        if not lost.keys().isdisjoint(self._archive):  # Peers may have pruned them, so they are asked only once.
            self.collect_garbage()
        return lost

    def restore_blob(self, digest: bytes, blob: Blob) -> None:
        """Store a blob that `repair` has returned, and update the archive, to which it may belong."""
        self.store.blobs.put_verified(digest, blob)
        self.collect_garbage()

    def _list_required_blobs(self, manifest: Manifest) -> dict[bytes, int]:
        """Return the size of each blob that `manifest` and the stored tail depend on, by hash."""
        required = list_sealed_blobs(manifest)
        required |= {digest: len(wire) for digest, wire in list_copies(manifest, self._stored_tail).items()}
        required |= {record.body.delta_hash: record.body.delta_bytes for record in self._stored_tail.values()}
        if self._has_initial_weights:
            required[self.genesis.init_hash] = self.genesis.init_bytes
        return required

    # --- Comparing with peers

    def lookup_digest(self, set_digest: bytes) -> bytes | None:
        """Return the accumulator's digest when this node's record set had `set_digest`, if that was recently."""
        entry = self._digests.get(set_digest)
        return None if entry is None else entry.accumulator_digest

    def count_missing_from(self, set_digest: bytes) -> int | None:
        """Return how many records this node has gained since its record set had `set_digest`, if that was recently."""
        entry = self._digests.get(set_digest)
        return None if entry is None else max(0, len(self.records) - entry.num_records)

    def _set_replica(self, replica: Replica) -> None:
        self._digests[replica.records.digest] = _PastState(replica.accumulator.digest, len(replica.records))
        self.replica = replica
        while len(self._digests) > MAX_DIGESTS:
            self._digests.popitem(last=False)

    # --- Freeing space

    def collect_garbage(self, *, set_aside: bool = False) -> None:
        """Delete all blobs that are not needed and not in the archive, or move them out of the store."""
        if self.is_damaged:
            return
        manifests = [self.manifest] if self.staged is None else [self.manifest, self.staged]
        stored = set(self.store.blobs.hashes())
        bodies = (record.body for manifest in manifests for record in manifest.history)
        self._archive = OrderedDict()
        for body in bodies:
            if body.delta_hash in stored:
                self._archive[body.delta_hash] = body.delta_bytes
                self._archive.move_to_end(body.delta_hash)  # A repeated delta is as new as its last use.
        self._archive_bytes = sum(self._archive.values())
        needed = {self.genesis.init_hash, *self._archive, *self._find_required_deltas()}
        needed.update(list_copies(self.manifest, self._stored_tail))
        for manifest in manifests:
            needed.update(list_sealed_blobs(manifest))
        remove = self.store.blobs.set_aside if set_aside else self.store.blobs.delete
        for digest in sorted(stored - needed):
            remove(digest)
        self._trim_archive()
        self._count_reversible()

    def _find_required_deltas(self) -> set[bytes]:
        required = {record.body.delta_hash for record in self._stored_tail.values()}
        if self.submission is not None:
            required.add(self.submission.body.delta_hash)
        return required

    def _trim_archive(self) -> None:
        # Each delta counts once, or a member could empty the archive by naming one delta in many records.
        tail_sizes = {record.body.delta_hash: record.body.delta_bytes for record in self.records.tail.values()}
        tail_bytes = sum(num_bytes for digest, num_bytes in tail_sizes.items() if digest not in self._archive)
        excess_bytes = self._archive_bytes + tail_bytes - self.budget_bytes
        if excess_bytes <= 0:
            return
        required = self._find_required_deltas()
        while self._archive and excess_bytes > 0:
            digest, num_bytes = self._archive.popitem(last=False)
            self._archive_bytes -= num_bytes
            if digest not in required:
                excess_bytes -= num_bytes
                self.store.blobs.delete(digest)
        self._count_reversible()

    def _count_reversible(self) -> None:
        newest_first = reversed(self.manifest.sealed.values())
        archived = takewhile(lambda body: body.delta_hash in self._archive, newest_first)
        self.num_reversible = len(list(archived))
