"""The ledger: a node's copy of the run's shared state, both in memory and on disk.

In memory, the state is a `Replica`: the admin's decisions (the *roster*), the current manifest, the updates that it has
not sealed yet (the *tail*), and the sum of all updates that count. The first three form a `RecordSet`. See
docs/design/membership.md.

On disk, a database holds the record set. Everything large is a *blob*, a file that is named by its hash: the deltas,
and the manifest's history (in *pages*), its sum (in *chunks*) and its *buffers* (tensors that are averaged instead of
summed). The sum that includes the tail is not stored, and is computed again at startup. As far as the disk budget
allows, the newest sealed deltas are kept too, as the *archive* with which the admin can undo updates.

Every change takes the same four steps, so that a crash leaves either the old state or the new one:

1. Store the new blobs. They have no effect while nothing refers to them.
2. Write the database, in one transaction.
3. Replace the replica. Peers see only the replica, so they never learn of anything that a crash could still undo.
4. Delete the blobs that are no longer needed.

The content of the database is stored as blobs too, from which `recovery` rebuilds a lost database. See
docs/design/store.md.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice

from spikemesh.errors import BlobMissing, InvalidData, StoreCorrupt
from spikemesh.notices import Notice
from spikemesh.swarm.codec import max_delta_bytes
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
from spikemesh.swarm.ledger.recent_replicas import RecentReplicas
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
"""A starting node cleans up its store only if that has at most this many blobs, so that it starts quickly.

`Repair` cleans up a larger store while the node runs.
"""

NUM_WATCHED_DELTAS = 1024
"""A node reports and replaces a lost delta of the archive only if it is among this many newest ones.

The archive can hold a million deltas, which are too many to look for in every check.
"""


class Ledger:
    """A replica backed by a store on disk.

    It is not thread-safe. A running node changes it only through `Admission`, which holds a lock.

    Lost files have one of two effects. If the delta of an update in the tail is lost, the record stays in the database,
    but is left out of the replica until a peer sends both again. If a chunk or the last page of the history is lost and
    cannot be rebuilt, there is no model to load, and the ledger `is_damaged`.

    Args:
        store: The node's storage.
        genesis: The run's immutable description.
        run_id: The hash of `genesis`.
        theta0: The initial weights, float32 with one entry per coordinate.
        budget_bytes: Total size of the deltas to keep.

    Attributes:
        before_change: Called just before decisions or a manifest take effect, with the old replica and the result of
            checking the new sum. The node uses it to save the old model as a *restore point*, to which the admin can
            return.
        sum_check: Which of the signed sums this node could not verify, or has found to be wrong.
        staging: Protects the blobs of a manifest that is still being downloaded from deletion.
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
        self.hold: Notice | None = None
        """Why the node takes only decisions for now, and neither records nor manifests. Normally it is None."""
        self.recent_replicas = RecentReplicas()
        self._has_initial_weights = store.blobs.has(genesis.init_hash)  # A simulated node has none.

        # Read the database. If it has no run id, the node is new or has lost its database.
        if store.get_value(RUN_KEY) is None:
            rebuild_database(store, genesis, run_id)
        saved = SavedLedger.read(store)
        self.stored_records = saved.recover_records(genesis, run_id, self.index)
        """The record set that the database holds. It differs from `records` only after files were lost.

        Its tail includes the records whose deltas are lost, and its history is empty if a page is lost.
        """
        # A rebuilt database lacks the history's running totals (tallies). Computing them has read the whole history, so
        # save them for the next start.
        if not saved.tallies and self.stored_records.manifest.history:
            store.set_value(TALLIES_KEY, encode_tallies(self.stored_records.manifest))
        self.sum_check = saved.decode_sum_check(self.stored_records.manifest)
        self.staging = Staging(store, genesis, run_id, self.index)
        self.staging.drop_up_to(self.stored_records.rank)

        # Start with an empty replica, which stays in place if the model cannot be loaded.
        empty = RecordSet(self.stored_records.roster, Manifest.initial(genesis, run_id))
        self.replica: Replica = Replica(empty, self.sums.open_sealed(empty.manifest))
        self.archive = Archive(store.blobs, empty.manifest)
        self.is_damaged = True
        """Whether the model could not be loaded at startup. `replica` is then empty, like that of a new node.

        A damaged ledger takes no records, and deletes nothing, because its blobs may be the last copies. It recovers by
        adopting its own manifest again, or a newer one, which downloads what is missing.
        """
        self.lost_at_start = self._load_replica()

        # Delete the blobs that the disk budget has no room for, and those that a crash has left behind.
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
        """Whether the ledger takes no records: it is on hold or damaged, or a delta could exceed the disk budget."""
        lacks_space = self.records.tail_bytes + self.max_delta_bytes > self.budget_bytes
        return self.hold is not None or self.is_damaged or lacks_space

    def materialize(self, accumulator: Accumulator) -> WeightsView:
        """Return the initial weights plus `accumulator`. Each slice is computed when it is read."""
        return WeightsView(accumulator, self.theta0, self.genesis.fixed_point_exponent)

    def _set_replica(self, replica: Replica) -> None:
        self.recent_replicas.add(replica)
        self.replica = replica

    # --- The tail

    def insert(self, records: Sequence[Record], deltas: Mapping[bytes, Blob]) -> list[Record]:
        """Add those of `records` that belong in the tail, and return them.

        Args:
            deltas: The validated deltas of the records, by hash.
        """
        accepted = {record.id: record for record in records if self.records.accepts(record)}
        new = list(accepted.values())
        if not new or self.is_damaged:
            return []

        # Each record is also stored as a blob, so that it survives the loss of the database.
        for record in new:
            self.store.blobs.put_verified(record.body.delta_hash, deltas[record.body.delta_hash])
            self.store.blobs.put_verified(record.id, record.wire)

        # Adding up a large model can fail on a full disk. Doing it first keeps the database and the replica in step.
        replica = self.sums.extend_replica(self.replica, new, deltas)
        self.store.add_records(record.wire for record in new)
        self.stored_records = RecordSet(self.roster, self.manifest, {**self.stored_records.tail, **accepted})
        self._set_replica(replica)
        self.collect_garbage()  # The tail has grown, which leaves less of the disk budget for the archive.
        return new

    def recompute(self) -> bool:
        """Rebuild the accumulator and the buffers from the stored blobs. Return whether that changed them."""
        old = self.replica
        self.recent_replicas = RecentReplicas()  # Their digests may be wrong too.
        try:
            rebuilt = self.sums.build_replica(old.records)
        except (BlobMissing, StoreCorrupt):
            # A stored blob is damaged, so the sum in memory may be the intact one. Try to write the blobs from it.
            self.seal(self.manifest)
            self.seal_buffers(self.manifest)
            rebuilt = self.sums.build_replica(old.records)
        self._set_replica(rebuilt)
        return self.replica.digest != old.digest

    # --- Decisions and manifests

    def add_decisions(self, decisions: Iterable[Decision]) -> None:
        """Add verified decisions, and drop the tail's updates that they exclude.

        Raises:
            InvalidData: The roster would become too large. Nothing is changed.
        """
        records = self._with_decisions(decisions)
        if records is self.stored_records:
            return
        if self.is_damaged:
            # There is no model to update, but the node needs the decisions to verify the manifest that will repair it.
            self._save(records, {})
            self.replica = Replica(RecordSet(records.roster, self.manifest), self.replica.accumulator)
        else:
            self._switch_to(records)

    def _with_decisions(self, decisions: Iterable[Decision]) -> RecordSet:
        """Return the stored record set with these decisions. Nothing is saved yet."""
        records = self.stored_records.with_decisions(decisions)
        if records is not self.stored_records and count_roster_bytes(records.roster) > MAX_ROSTER_BYTES:
            raise InvalidData(f"the admin's decisions would exceed the limit of {MAX_ROSTER_BYTES} bytes")
        return records

    def expect(self, signed: SignedManifest) -> None:
        """Protect the blobs of a manifest that is about to be downloaded, instead of those of the last such one."""
        self.staging.incoming = signed
        self.archive.consider_deleting(signed.blobs)

    def stage_delta(self, update: Update, blob: Blob) -> None:
        """Store a validated delta of a manifest that is being downloaded, as far as the budget allows."""
        self.staging.add_delta(update, blob)
        self.collect_garbage([update.delta_hash])

    def can_adopt(self, signed: SignedManifest) -> bool:
        """Return whether a manifest would replace the replica.

        It must outrank the stored manifest, and not be *void*, which means signed by a sealer after its removal. The
        exception is that a damaged ledger repairs itself by adopting the stored manifest again.
        """
        if self.is_damaged and signed.id == self.stored_records.manifest.signed.id:
            return True
        return self.hold is None and signed.rank > self.stored_records.rank and not self.roster.is_void(signed.body)

    def seal(self, manifest: Manifest) -> tuple[BlobRef, ...]:
        """Store and return the chunks of the sum that `manifest` seals. Raise `BlobMissing` if a delta is missing."""
        chunks = self.sums.store_sealed_sum(self.replica, manifest)
        self.archive.consider_deleting(chunk.hash for chunk in chunks)  # In case the manifest is never adopted.
        return chunks

    def seal_buffers(self, manifest: Manifest, restored: Buffers | None = None) -> BlobRef | None:
        """Store the buffers that `manifest` seals, and return their blob. Return None if all have initial values.

        Args:
            restored: The buffers to store, if the manifest returns to a restore point. Otherwise they are computed.
        """
        buffers = self.sums.buffers
        ref = buffers.store(buffers.compute_sealed(self.replica, manifest) if restored is None else restored)
        if ref is not None:
            self.archive.consider_deleting([ref.hash])
        return ref

    def adopt(self, manifest: Manifest, decisions: Iterable[Decision] = ()) -> bool:
        """Switch to a valid `manifest` whose chunks are stored. Return False unless `can_adopt` allows it.

        Args:
            decisions: Decisions that take effect together with it, such as the ban that removes some of its updates.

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

        # Store the new pages of the history. If this node has signed the manifest, they are only in memory so far. The
        # last page is read back even if it is known, because a damaged one would keep the node from starting.
        for number, page in enumerate(manifest.body.pages):
            is_known_full_page = page.hash in self.manifest.signed.blobs and number < len(manifest.history.pages)
            if not is_known_full_page and self.sums.read_blob(page.hash) is None:
                self.store.blobs.put_verified(page.hash, pack_records(manifest.history.get_page(number)))
        manifest = Manifest(manifest.signed, self.index.open_history(manifest.body))

        if has_history(old.manifest) and manifest.signed.id != old.manifest.signed.id:
            # Normally, the totals and the tail follow from the difference between the two manifests.
            records = old.with_manifest(manifest.with_tallies_from(old.manifest), self.store.blobs.has)
        else:
            # A damaged ledger has lost its old history, or adopts its own manifest again, so it has no difference.
            records = RecordSet(old.roster, manifest).insert(old.tail.values())
        self._switch_to(records)
        return True

    def _switch_to(self, records: RecordSet) -> None:
        """Put a record set with new decisions or a new manifest into effect, on disk and then in memory."""
        old = self.replica
        # Counting a new ban's tokens may read the history. Do that outside the event loop, and save the result below.
        _ = records.num_banned_tokens

        # Most decisions, such as an invite, change no update, and then the sum need not be computed again.
        is_same_sum = records.manifest is self.manifest and records.tail.keys() == old.records.tail.keys()
        if is_same_sum:
            replica = Replica(records, old.accumulator, old.fold)
        else:
            replica = self.sums.build_replica(records, old.accumulator)

        # Check the new sum, and give the node a chance to save its old model as a restore point.
        review = review_change(old, replica, self.sum_check, self.store.blobs.has, self.sums.load_delta)
        if self.is_damaged:  # The old replica is empty, so it neither confirms the new one nor is worth keeping.
            review = Review(SumCheck(wrong=self.sum_check.wrong, num_unchecked=len(records.manifest.history)))
        else:
            self.before_change(old, review)

        self._save(records, encode_totals(records.manifest, review.sum_check))
        self.sum_check = review.sum_check
        self._set_replica(replica)

        if self.is_damaged:
            self.is_damaged = False
            self._start_archive()
            # The old model could not be saved as a restore point, so move its blobs aside instead of deleting them.
            self._remove_strays(self.store.blobs.set_aside)
        else:
            self.collect_garbage()

    def _save(self, records: RecordSet, totals: Mapping[str, bytes]) -> None:
        """Write a record set to the database, together with the further values in `totals`."""
        # The copies in blobs come first, so that the database never holds anything that could not be rebuilt. A damaged
        # ledger writes them all, because it may have lost some.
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
        """Compute the replica, after rebuilding lost blobs if necessary. Return the sizes of the lost ones, by hash."""
        self._try_loading()

        # Reading a damaged blob moves it out of the store, where `repair` then misses it. So read what loading has not:
        # the copies of the database and, if loading has stopped at the first damaged blob, the manifest's other blobs.
        unread = list(list_copies(self.stored_records))
        if self.is_damaged:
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
        """Find the blobs that should be stored but are not, and rebuild as many as possible without a download.

        Returns:
            The size of each lost blob by hash, including those that have just been rebuilt.
        """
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
        """Store the download of a blob that `repair` has reported as lost."""
        self.store.blobs.put_verified(digest, blob)
        self.collect_garbage([digest])  # It may have become unnecessary during the download.
        self.archive.count_further_back(NUM_WATCHED_DELTAS)  # It may have closed a gap in the archive.

    # --- Freeing space

    def collect_garbage(self, candidates: Iterable[bytes] = (), remove: Callable[[bytes], None] | None = None) -> None:
        """Delete the blobs that the last change has made unnecessary.

        Args:
            candidates: The hashes of further blobs to delete unless they are needed.
            remove: Called with each hash, instead of deleting the blob.
        """
        if self.is_damaged:
            return
        self.staging.drop_up_to(self.records.rank)

        # The disk budget goes first to the tail, then to the deltas of a manifest that is being downloaded. The archive
        # gets what remains.
        free_bytes = self.budget_bytes - count_delta_bytes(self.records.tail.values())
        free_bytes -= self.staging.trim(free_bytes)

        # Apart from the archive, only the blobs of the current state and of that download stay.
        required = self._list_kept()
        required.update(self.staging.list_blobs())
        self.index.forget_other_pages(required)
        self.archive.consider_deleting(candidates)
        self.archive.update(self.manifest, free_bytes, required, remove or self.store.blobs.delete)

    def find_strays(self) -> set[bytes]:
        """Return the *strays*, which are blobs that nothing refers to, as candidates for `collect_garbage`.

        Listing all blobs is slow, so this may run while the ledger changes. `collect_garbage` checks each one again.
        """
        return self.archive.find_strays(self._list_kept())

    def _list_kept(self) -> set[bytes]:
        """Return the blobs to keep, besides those of the archive and of a download."""
        return {self.genesis.init_hash, *list_required(self.stored_records)}

    def _start_archive(self) -> None:
        """Create the archive of the current manifest, and look for its newest deltas."""
        self.archive = Archive(self.store.blobs, self.manifest)
        self.collect_garbage()
        self.archive.count_further_back(NUM_WATCHED_DELTAS)

    def _remove_strays(self, remove: Callable[[bytes], None]) -> None:
        if self.is_damaged:
            return
        self.staging.find_stored_deltas(self.manifest)  # The deltas of an interrupted download are no strays.
        self.collect_garbage(self.find_strays(), remove)
        self.archive.count_further_back(MAX_BLOBS_AT_START)
