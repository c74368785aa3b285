"""The ledger: a node's copy of the run's shared state, both in memory and on disk.

The state is a `Replica`. See docs/design/membership.md for its parts, and docs/design/store.md for crash safety.

On disk, the database holds the roster, the current manifest and the records of the tail. Everything large is a blob:
the pages of the history, the chunks of the sealed accumulator, the sealed buffers, and the deltas. The sum of the
sealed accumulator and the tail is rebuilt at startup.

Blobs are written first, then the database, and the in-memory replica, which is what peers see, is updated last. New
decisions and a new manifest take effect in one transaction, so a crash leaves either the old state or the new one.

The content of the database is stored as blobs too, from which `recovery` rebuilds a lost database.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice

from spikemesh.errors import BlobMissing, InvalidData, StoreCorrupt
from spikemesh.swarm.codec import decode_stored_record, max_delta_bytes
from spikemesh.swarm.codec.decisions import MAX_ROSTER_BYTES, count_roster_bytes, encode_roster
from spikemesh.swarm.codec.pages import PageIndex
from spikemesh.swarm.crdt import (
    Accumulator,
    BlobRef,
    Buffers,
    Decision,
    Genesis,
    Manifest,
    Record,
    RecordSet,
    Replica,
    Roster,
    SignedManifest,
    Update,
)
from spikemesh.swarm.crdt.history import pack_records
from spikemesh.swarm.crdt.tallies import count_delta_bytes
from spikemesh.swarm.ledger.archive import Archive
from spikemesh.swarm.ledger.chunks import WeightsView
from spikemesh.swarm.ledger.database_state import TALLIES_KEY, SavedLedger, encode_tallies, encode_totals
from spikemesh.swarm.ledger.pending_manifest import Staging
from spikemesh.swarm.ledger.pins import Review, SumCheck, review_change
from spikemesh.swarm.ledger.recent_replicas import PastStates
from spikemesh.swarm.ledger.recovery import has_history, list_copies, list_required, rebuild_blobs, rebuild_database
from spikemesh.swarm.ledger.store_protocol import MANIFEST_KEY, ROSTER_KEY, RUN_KEY, NodeStorage
from spikemesh.swarm.ledger.sums import StoredSums
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.files.scratch import Blob

BUDGET_BYTES = 4 << 30
"""Default total size of the stored deltas."""

MIN_BUDGET_DELTAS = 16
"""A node's budget is raised if necessary, so that it holds this many deltas of the maximum size."""

MAX_BLOBS_AT_START = 16_384
"""A node looks at no more than this many blobs before it starts. `Repair` examines a larger store afterward."""

NUM_WATCHED_DELTAS = 1024
"""The loss of one of this many newest deltas of the archive is reported and repaired."""

SUBMISSION_KEY = "submission"


class Ledger:
    """A replica backed by a store on disk.

    It is not thread-safe. A running node changes it only through `Admission`, which holds a lock.

    A record whose delta is lost stays in the database, but is left out of the replica until a peer sends both again.
    If a chunk or the last page is lost and cannot be rebuilt, the ledger `is_damaged`.

    Args:
        store: The node's storage.
        genesis: The run's immutable description.
        run_id: The hash of `genesis`.
        theta0: The initial weights, float32 with one entry per trainable parameter.
        budget_bytes: Total size of the deltas to keep.

    Attributes:
        submission: This guest's update that awaits a verdict. Its delta is stored, although it is not in the replica.
        before_change: Called just before decisions or a manifest take effect, with the old replica and the review.
        lost_at_start: The blobs that were missing or damaged at startup, including those that have been replaced since.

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
        self.sums = StoredSums(store, genesis)
        self.max_delta_bytes = max_delta_bytes(self.num_coordinates) + self.sums.buffers.max_bytes
        self.budget_bytes = max(budget_bytes, MIN_BUDGET_DELTAS * self.max_delta_bytes)
        self.index = PageIndex(run_id, lambda digest: store.blobs.get(digest), store.history_keys)
        self.before_change: Callable[[Replica, Review], None] = lambda old, review: None
        self.past = PastStates()
        self._has_initial_weights = store.blobs.has(genesis.init_hash)  # A simulated node has none.

        if store.get_value(RUN_KEY) is None:
            rebuild_database(store, genesis, run_id)
        wire = store.get_value(SUBMISSION_KEY)
        self.submission = decode_stored_record(wire, run_id=run_id) if wire else None
        saved = SavedLedger.read(store)
        self.stored_records = saved.recover_records(genesis, run_id, self.index)
        """The records on disk. Their tail includes those without a delta, and their history is empty if it is lost."""
        if not saved.tallies and self.stored_records.manifest.history:
            store.set_value(TALLIES_KEY, encode_tallies(self.stored_records.manifest))
        self.sum_check = saved.decode_sum_check(self.stored_records.manifest)
        self.staging = Staging(store, genesis, run_id, self.index)
        self.staging.drop_up_to(self.stored_records.rank)

        empty = RecordSet(self.stored_records.roster, Manifest.initial(genesis, run_id))
        self.replica: Replica = Replica(empty, self.sums.open_sealed(empty.manifest))
        self.archive = Archive(store.blobs, empty.manifest)
        self.is_damaged = True
        """Whether the model could not be loaded at startup. `replica` is then empty, like that of a new node.

        A damaged ledger takes no records and deletes nothing. It recovers by adopting its own manifest or a newer one.
        """
        self.lost_at_start = self._load_replica()
        self._start_archive()
        first_blobs = list(islice(store.blobs.hashes(), MAX_BLOBS_AT_START + 1))
        if len(first_blobs) <= MAX_BLOBS_AT_START:
            self._remove_strays(store.blobs.delete)

    @property
    def records(self) -> RecordSet:
        return self.replica.records

    @property
    def roster(self) -> Roster:
        return self.replica.records.roster

    @property
    def manifest(self) -> Manifest:
        return self.replica.records.manifest

    @property
    def is_full(self) -> bool:
        """Whether the ledger takes no records, because it is damaged or another delta could exceed the disk budget."""
        return self.is_damaged or self.records.tail_bytes + self.max_delta_bytes > self.budget_bytes

    def materialize(self, accumulator: Accumulator) -> WeightsView:
        """Return the initial weights plus `accumulator`. Each slice is computed when it is read."""
        return WeightsView(accumulator, self.theta0, self.genesis.fixed_point_exponent)

    def _set_replica(self, replica: Replica) -> None:
        self.past.add(replica)
        self.replica = replica

    # --- The tail

    def insert(self, records: Sequence[Record], deltas: Mapping[bytes, Blob]) -> list[Record]:
        """Add those of `records` that belong in the tail, and return them. `deltas` holds their validated deltas."""
        accepted = {record.id: record for record in records if self.records.accepts(record)}
        new = list(accepted.values())
        if not new or self.is_damaged:
            return []
        for record in new:
            self.store.blobs.put_verified(record.body.delta_hash, deltas[record.body.delta_hash])
            self.store.blobs.put_verified(record.id, record.wire)
        replica = self.sums.extend_replica(self.replica, new, deltas)
        self.store.add_records(record.wire for record in new)
        self.stored_records = RecordSet(self.roster, self.manifest, {**self.stored_records.tail, **accepted})
        self._set_replica(replica)
        self.collect_garbage()
        return new

    def set_submission(self, record: Record | None, delta: Blob = b"") -> None:
        """Store this guest's update and its delta until there is a verdict. None deletes them."""
        if record is not None:
            self.store.blobs.put_verified(record.body.delta_hash, delta)
        self.store.set_value(SUBMISSION_KEY, b"" if record is None else record.wire)
        self.submission = record
        self.collect_garbage()

    def recompute(self) -> bool:
        """Rebuild the accumulator and the buffers from the stored blobs. Return whether that changed them."""
        old = self.replica
        self.past = PastStates()
        try:
            rebuilt = self.sums.build_replica(old.records)
        except (BlobMissing, StoreCorrupt):  # A blob is damaged, and the current sum may still be right.
            self.seal(self.manifest)
            self.seal_buffers(self.manifest)
            rebuilt = self.sums.build_replica(old.records)
        self._set_replica(rebuilt)
        return self.replica.digest != old.digest

    # --- Decisions and manifests

    def add_decisions(self, decisions: Iterable[Decision]) -> bool:
        """Add verified decisions, and drop the tail's updates that they exclude. Return whether any was new.

        Raises:
            InvalidData: The roster would become too large. Nothing is changed.
        """
        records = self._with_decisions(decisions)
        if records is self.stored_records:
            return False
        if self.is_damaged:
            self._save(records, {})
            self.replica = Replica(RecordSet(records.roster, self.manifest), self.replica.accumulator)
        else:
            self._switch_to(records)
        return True

    def _with_decisions(self, decisions: Iterable[Decision]) -> RecordSet:
        records = self.stored_records.with_decisions(decisions)
        if records is not self.stored_records and count_roster_bytes(records.roster) > MAX_ROSTER_BYTES:
            raise InvalidData(f"the admin's decisions would exceed the limit of {MAX_ROSTER_BYTES} bytes")
        return records

    def expect(self, signed: SignedManifest) -> None:
        """Keep the pages and chunks of a manifest that is about to be downloaded, instead of those of the last one."""
        self.staging.incoming = signed
        self.archive.suspect(signed.blobs)

    def stage_delta(self, update: Update, blob: Blob) -> None:
        """Store a validated delta of a manifest that is being downloaded, as far as the budget allows."""
        self.staging.add_delta(update, blob)
        self.collect_garbage([update.delta_hash])

    def can_adopt(self, signed: SignedManifest) -> bool:
        """Return whether a manifest would replace the replica. An older one never does."""
        if self.is_damaged and signed.id == self.stored_records.manifest.signed.id:
            return True
        return signed.rank > self.stored_records.rank and not self.roster.is_void(signed.body)

    def seal(self, manifest: Manifest) -> tuple[BlobRef, ...]:
        """Store and return the chunks of the sum that `manifest` seals. Raise `BlobMissing` if a delta is missing."""
        chunks = self.sums.store_sealed_sum(self.replica, manifest)
        self.archive.suspect(chunk.hash for chunk in chunks)
        return chunks

    def seal_buffers(self, manifest: Manifest, restored: Buffers | None = None) -> BlobRef | None:
        """Like `seal`, for the manifest's buffers. `restored` are those of a restore point that it returns to."""
        buffers = self.sums.buffers
        ref = buffers.store(buffers.compute_sealed(self.replica, manifest) if restored is None else restored)
        if ref is not None:
            self.archive.suspect([ref.hash])
        return ref

    def adopt(self, manifest: Manifest, decisions: Iterable[Decision] = ()) -> bool:
        """Switch to a valid `manifest` whose chunks are stored. Return False unless `can_adopt` allows it.

        Args:
            decisions: Decisions that take effect together with it, such as the one that holds its reset.

        Raises:
            BlobMissing: A chunk is not stored. Nothing is changed.
        """
        if not self.can_adopt(manifest.signed):
            self.collect_garbage(manifest.signed.blobs)  # Another manifest has overtaken it during the download.
            return False
        missing = self.sums.find_missing_chunks(manifest)
        if missing:
            raise BlobMissing(f"{len(missing)} chunks of the sealed accumulator are missing")
        old = self._with_decisions(decisions)
        manifest = self._store_history(manifest)
        if has_history(old.manifest) and manifest.signed.id != old.manifest.signed.id:
            records = old.with_manifest(manifest.with_tallies_from(old.manifest), self.store.blobs.has)
        else:
            records = RecordSet(old.roster, manifest).insert(old.tail.values())
        self._switch_to(records)
        return True

    def _store_history(self, manifest: Manifest) -> Manifest:
        """Store the pages that are new, and return a manifest that reads its history from them."""
        for number, page in enumerate(manifest.body.pages):
            is_known = page.hash in self.manifest.signed.blobs and number < len(manifest.history.pages)
            # Reading also finds a damaged page, which would block a restart.
            if not is_known and self.sums.read_blob(page.hash) is None:
                self.store.blobs.put_verified(page.hash, pack_records(manifest.history.get_page(number)))
        return Manifest(manifest.signed, self.index.open_history(manifest.body))

    def _switch_to(self, records: RecordSet) -> None:
        old = self.replica
        is_same_sum = records.manifest is self.manifest and records.tail.keys() == old.records.tail.keys()
        if is_same_sum:
            replica = Replica(records, old.accumulator, old.fold)
        else:
            replica = self.sums.build_replica(records, old.accumulator)
        review = review_change(old, replica, self.sum_check, self.store.blobs.has, self.sums.load_delta)
        if self.is_damaged:  # The old replica is empty, so it neither confirms the new one nor is worth keeping.
            review = Review(None, SumCheck(wrong=self.sum_check.wrong, num_unchecked=len(records.manifest.history)))
        else:
            self.before_change(old, review)
        self._save(records, encode_totals(records.manifest, review.sum_check))
        self.sum_check = review.sum_check
        self._set_replica(replica)
        if self.is_damaged:
            self.is_damaged = False
            self._start_archive()
            self._remove_strays(self.store.blobs.set_aside)  # The node could not keep its model as a restore point.
        else:
            self.collect_garbage()

    def _save(self, records: RecordSet, totals: Mapping[str, bytes]) -> None:
        known = list_copies(self.stored_records)
        for digest, data in list_copies(records).items():
            if digest not in known or self.is_damaged:
                self.store.blobs.put_verified(digest, data)
        values = {MANIFEST_KEY: records.manifest.signed.wire, **totals}
        if records.roster is not self.stored_records.roster:
            values[ROSTER_KEY] = encode_roster(records.roster)
        self.store.replace_records((record.wire for record in records.tail.values()), values)
        self.stored_records = records

    # --- Loading and repairing

    def _load_replica(self) -> Mapping[bytes, int]:
        """Compute the replica, after rebuilding lost blobs if necessary. Return those that were lost."""
        self._try_loading()
        unread = list(list_copies(self.stored_records))
        if self.is_damaged:  # Loading has stopped at the first damaged blob.
            unread += self.stored_records.manifest.signed.blobs
        for digest in unread:
            self.sums.read_blob(digest)
        lost = self.repair()
        if self.is_damaged:
            self._try_loading()
        return lost

    def _try_loading(self) -> None:
        if has_history(self.stored_records.manifest):
            with contextlib.suppress(BlobMissing, StoreCorrupt):
                self._set_replica(self.sums.build_replica(self.stored_records))
                self.is_damaged = False

    def repair(self) -> Mapping[bytes, int]:
        """Return the sizes of the blobs that should be stored but are not, after rebuilding as many as possible."""
        blobs = self.store.blobs
        required = list_required(self.stored_records)
        if self._has_initial_weights:
            required[self.genesis.init_hash] = self.genesis.init_bytes
        lost = {digest: num_bytes for digest, num_bytes in required.items() if not blobs.has(digest)}
        if lost:
            rebuild_blobs(blobs, self.stored_records, lost, self.seal, self.seal_buffers)
        archived = {body.delta_hash: body.delta_bytes for body in self.archive.find_lost(NUM_WATCHED_DELTAS)}
        return lost | archived

    def restore_blob(self, digest: bytes, blob: Blob) -> None:
        """Store a blob that `repair` has returned, and update the archive, to which it may belong."""
        self.store.blobs.put_verified(digest, blob)
        self.collect_garbage([digest])
        self.archive.count_further_back(NUM_WATCHED_DELTAS)

    # --- Freeing space

    def collect_garbage(self, suspects: Iterable[bytes] = (), remove: Callable[[bytes], None] | None = None) -> None:
        """Delete the blobs that the last change has made unnecessary, and those of `suspects` that are not needed."""
        if self.is_damaged:
            return
        self.staging.drop_up_to(self.records.rank)
        free_bytes = self.budget_bytes - count_delta_bytes(self.records.tail.values())
        free_bytes -= self.staging.trim(free_bytes)
        required = self._list_kept()
        required.update(self.staging.list_blobs())
        self.index.forget_other_pages(required)
        self.archive.suspect(suspects)
        self.archive.update(self.manifest, free_bytes, required, remove or self.store.blobs.delete)

    def find_strays(self) -> set[bytes]:
        """Return suspects for `collect_garbage`. This lists all blobs, but may run while the ledger changes."""
        return self.archive.find_strays(self._list_kept())

    def _list_kept(self) -> set[bytes]:
        """Return the blobs to keep, besides those of the archive and of a download."""
        kept = {self.genesis.init_hash, *list_required(self.stored_records)}
        submission = self.submission
        if submission is not None:
            kept.add(submission.body.delta_hash)
        return kept

    def _start_archive(self) -> None:
        self.archive = Archive(self.store.blobs, self.manifest)
        self.collect_garbage()
        self.archive.count_further_back(NUM_WATCHED_DELTAS)

    def _remove_strays(self, remove: Callable[[bytes], None]) -> None:
        if self.is_damaged:
            return
        self.staging.find_stored_deltas(self.manifest)
        self.collect_garbage(self.find_strays(), remove)
        self.archive.count_further_back(MAX_BLOBS_AT_START)
