"""The ledger: a node's copy of the run's shared state, both in memory and on disk.

In memory, the state is a `Replica`: the roster, the current manifest, the tail, and the sum of all updates that count.
The first three form a `RecordSet`. See docs/design/membership.md.

On disk, the state file holds the record set. Everything large is a blob: the deltas, and the manifest's pages, chunks
and buffers. The sum that includes the tail is not stored, and is computed again at startup. As far as the disk budget
allows, the newest sealed deltas are kept too, as the archive with which the admin can undo updates.

Every change takes the same four steps, so that a crash leaves either the old state or the new one:

1. Store the new blobs. They have no effect while nothing refers to them.
2. Replace the state file.
3. Replace the replica. Peers see only the replica, so they never learn of anything that a crash could still undo.
4. Delete the blobs that are no longer needed.

See docs/design/store.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from pathlib import Path

from spikemesh.errors import BlobMissing, InvalidData, StoreCorrupt
from spikemesh.notices import Notice
from spikemesh.swarm.codec import decode_manifest, max_delta_bytes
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
from spikemesh.swarm.ledger.pending_manifest import Staging
from spikemesh.swarm.ledger.pins import Review, review_change
from spikemesh.swarm.ledger.recent_replicas import RecentReplicas
from spikemesh.swarm.ledger.saved import SavedLedger, encode_totals
from spikemesh.swarm.ledger.store_protocol import MANIFEST_KEY, ROSTER_KEY, NodeStorage
from spikemesh.swarm.ledger.sums import StoredSums
from spikemesh.swarm.store import get_blob_path
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.files.os_errors import make_damage_error
from spikemesh.utils.files.scratch import Blob

BUDGET_BYTES = 4 << 30
"""Default total size of the stored deltas."""

MIN_BUDGET_DELTAS = 16
"""A node's budget is raised if necessary, so that it holds this many deltas of the maximum size."""

PUBLIC_BUDGET_BYTES = 4_000_000_000
MIN_PUBLIC_BUDGET_DELTAS = 4
"""In a public run, it is raised above this size only for this many. Aggregates are far smaller than the maximum."""

MAX_BLOBS_AT_START = 16_384
"""A starting node cleans up its store only if that has at most this many blobs, so that it starts quickly.

`Housekeeping` cleans up a larger store while the node runs.
"""

NUM_COUNTED_AT_START = 1024
"""A starting node with a larger store looks for only this many of the archive's newest deltas."""


def compute_min_budget_bytes(delta_bytes: int, is_public: bool) -> int:
    """Return the smallest disk budget in a run whose largest delta has `delta_bytes`."""
    budget_bytes = MIN_BUDGET_DELTAS * delta_bytes
    if is_public:
        return min(budget_bytes, max(PUBLIC_BUDGET_BYTES, MIN_PUBLIC_BUDGET_DELTAS * delta_bytes))
    return budget_bytes


class Ledger:
    """A replica backed by a store on disk.

    It is not thread-safe. A running node changes it only through `Admission`, which holds a lock.

    If the delta of an update in the tail is lost, the update is dropped until a peer sends it again. A lost delta of
    the archive counts as pruned. The ledger cannot do without a blob of its manifest.

    Args:
        store: The node's storage.
        genesis: The run's immutable description.
        run_id: The hash of `genesis`.
        theta0: The initial weights, float32 with one entry per coordinate.
        budget_bytes: Total size of the deltas to keep.

    Attributes:
        before_change: Called just before decisions or a manifest take effect, with the old replica and the result of
            checking the new sum. The node uses it to save the old model as a restore point.
        sum_check: Which of the signed sums this node could not verify, or has found to be wrong.
        staging: Protects the blobs of a manifest that is still being downloaded from deletion.

    Raises:
        StateDamaged: The model cannot be loaded, because a blob of the manifest is lost.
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
        self.budget_bytes = max(budget_bytes, compute_min_budget_bytes(self.max_delta_bytes, genesis.is_public))
        self.index = PageIndex(run_id, lambda digest: store.blobs.get(digest), store.history_keys)
        self.before_change: Callable[[Replica, Review], None] = lambda old, review: None
        self.hold: Notice | None = None
        """Why the node takes only decisions for now, and neither records nor manifests. Normally it is None."""
        self.recent_replicas = RecentReplicas()
        self._lost_deltas: list[bytes] = []
        """The hashes of the tail's deltas that were found to be lost, until `take_lost_deltas` returns them."""

        saved = SavedLedger.read(store.get_value, store.records())
        self.sum_check = saved.decode_sum_check()
        try:
            manifest = saved.decode_manifest(genesis, run_id, self.index)
            self.replica: Replica = self._load_replica(saved.decode_records(genesis, run_id, manifest))
        except (BlobMissing, StoreCorrupt):
            self._require_blobs(decode_manifest(saved.manifest, genesis, run_id=run_id))
            raise
        self.recent_replicas.add(self.replica)
        self.staging = Staging(store, genesis, run_id, self.index)
        self.archive = Archive(store.blobs, self.manifest)

        # Delete the blobs that the disk budget has no room for, and those that a crash has left behind.
        self.collect_garbage()
        self.archive.count_further_back(NUM_COUNTED_AT_START)
        first_blobs = list(islice(store.blobs.hashes(), MAX_BLOBS_AT_START + 1))
        if len(first_blobs) <= MAX_BLOBS_AT_START:
            self.staging.find_stored_deltas(self.manifest)  # The deltas of an interrupted download are no strays.
            self.collect_garbage(self.find_strays())
            self.archive.count_further_back(MAX_BLOBS_AT_START)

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
        """Whether the ledger takes no records: it is on hold, or a delta could exceed the disk budget."""
        lacks_space = self.records.tail_bytes + self.max_delta_bytes > self.budget_bytes
        return self.hold is not None or lacks_space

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
        if not new:
            return []

        for record in new:
            self.store.blobs.put_verified(record.body.delta_hash, deltas[record.body.delta_hash])

        # Adding up a large model can fail on a full disk. Doing it first keeps the disk and the replica in step.
        replica = self.sums.extend_replica(self.replica, new, deltas)
        self.store.add_records(record.wire for record in new)
        self._set_replica(replica)
        self.collect_garbage()  # The tail has grown, which leaves less of the disk budget for the archive.
        return new

    def recompute(self) -> bool:
        """Rebuild the accumulator and the buffers from the stored blobs. Return whether that changed them.

        Raises:
            StateDamaged: A blob of the manifest is lost.
        """
        old = self.replica
        self.recent_replicas = RecentReplicas()  # Their digests may be wrong too.
        try:
            self._set_replica(self._load_replica(old.records))
        except (BlobMissing, StoreCorrupt):
            self._require_blobs(self.manifest.signed)
            raise
        return self.replica.digest != old.digest

    # --- Decisions and manifests

    def add_decisions(self, decisions: Iterable[Decision]) -> None:
        """Add verified decisions, and drop the tail's updates that they exclude.

        Raises:
            InvalidData: The roster would become too large. Nothing is changed.
        """
        records = self._with_decisions(decisions)
        if records is not self.records:
            self._switch_to(records)

    def _with_decisions(self, decisions: Iterable[Decision]) -> RecordSet:
        """Return the record set with these decisions. Nothing is saved yet."""
        records = self.records.with_decisions(decisions)
        if records is not self.records and count_roster_bytes(records.roster) > MAX_ROSTER_BYTES:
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

        It must outrank the current manifest, and not be *void*, which means signed by a sealer after its removal.
        """
        return self.hold is None and signed.rank > self.records.rank and not self.roster.is_void(signed.body)

    def seal(self, manifest: Manifest) -> tuple[BlobRef, ...]:
        """Store and return the chunks of the sum that `manifest` seals. Raise `BlobMissing` if a delta is missing."""
        chunks = self.sums.store_sealed_sum(self.replica, manifest)
        self.archive.consider_deleting(chunk.hash for chunk in chunks)  # In case the manifest is never adopted.
        return chunks

    def seal_buffers(self, manifest: Manifest, known: Buffers | None = None) -> BlobRef | None:
        """Store the buffers that `manifest` seals, and return their blob. Return None if all have initial values.

        Args:
            known: The buffers to store, such as those of a restore point. If None, they are computed.
        """
        buffers = self.sums.buffers
        ref = buffers.store(buffers.compute_sealed(self.replica, manifest) if known is None else known)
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

        self._switch_to(old.with_manifest(manifest.with_tallies_from(old.manifest), self.store.blobs.has))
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
        self.before_change(old, review)

        values = {MANIFEST_KEY: records.manifest.signed.wire, **encode_totals(records.manifest, review.sum_check)}
        if records.roster is not self.roster:
            values[ROSTER_KEY] = encode_roster(records.roster)
        self.store.replace_records((record.wire for record in records.tail.values()), values)
        self.sum_check = review.sum_check
        self._set_replica(replica)
        self.collect_garbage()

    # --- Lost blobs

    def check_blobs(self) -> list[bytes]:
        """Drop the tail's updates whose deltas are lost, and return the hashes of those lost since the last call.

        Raises:
            StateDamaged: A blob of the manifest is lost.
        """
        self._require_blobs(self.manifest.signed)
        if not all(self.store.blobs.has(record.body.delta_hash) for record in self.records.tail.values()):
            self.recompute()
        return self.take_lost_deltas()

    def take_lost_deltas(self) -> list[bytes]:
        """Return the hashes of the tail's deltas that are known to be lost, each only once. This does not block."""
        lost = self._lost_deltas
        self._lost_deltas = []
        return lost

    def name_blob(self, digest: bytes) -> str:
        """Return a blob's path, for messages."""
        folder = self.store.folder
        return digest.hex() if folder is None else str(get_blob_path(folder / "blobs", digest))

    def _require_blobs(self, signed: SignedManifest) -> None:
        for digest in signed.blobs:
            if not self.store.blobs.has(digest):
                raise make_damage_error(self.store.folder or Path(), self.name_blob(digest))

    def _load_replica(self, records: RecordSet) -> Replica:
        replica = self.sums.build_replica(records)
        for record in records.tail.values():
            if record.id not in replica.records.tail:
                self._lost_deltas.append(record.body.delta_hash)
        return replica

    # --- Freeing space

    def collect_garbage(self, candidates: Iterable[bytes] = ()) -> None:
        """Delete the blobs that the last change has made unnecessary.

        Args:
            candidates: The hashes of further blobs to delete unless they are needed.
        """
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
        self.archive.update(self.manifest, free_bytes, required)

    def find_strays(self) -> set[bytes]:
        """Return the *strays*, which are blobs that nothing refers to, as candidates for `collect_garbage`.

        Listing all blobs is slow, so this may run while the ledger changes. `collect_garbage` checks each one again.
        """
        return self.archive.find_strays(self._list_kept())

    def _list_kept(self) -> set[bytes]:
        """Return the blobs to keep, besides those of the archive and of a download."""
        kept = {self.genesis.init_hash, *self.manifest.signed.blobs}
        kept.update(record.body.delta_hash for record in self.records.tail.values())
        return kept
