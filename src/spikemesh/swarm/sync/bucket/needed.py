"""List the objects that a bucket (shared storage) must have, so that a newcomer can get the model from it alone.

A newcomer builds the current model in these steps, and the list has the objects of each:

1. It reads the *genesis*, which defines the run, the initial weights and the admin's decisions.
2. It loads the newest *snapshot*: a manifest that was uploaded together with its sum, in pieces called *chunks*.
3. It moves on to the newest manifest, by adding the deltas that were sealed or reweighted after the snapshot.
4. It adds the tail, for which it needs the records and their deltas.

In steps 2 and 3, it also reads the manifest's *buffers* (tensors that are averaged instead of summed) and its *pages*,
which hold the history, 256 records each. Chunks, buffers, pages and deltas are *blobs*, and are named by their hashes.

`BucketRepair` uses the list to look up the objects that other nodes have requested (`find`), and to pick objects for
spot checks (`choose`). `BucketManifests` uses it to tell which failed downloads mean that the bucket is damaged.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain

from spikemesh.swarm.codec import encode_genesis
from spikemesh.swarm.crdt import BlobRef, Decision, Genesis, Manifest, ManifestBody, Record, SignedManifest
from spikemesh.swarm.sync.bucket.layout import GENESIS, Folder, name_by_hash, name_by_rank


@dataclass(frozen=True)
class NeededObject:
    """An object that a bucket must have.

    Attributes:
        name: Its name in the bucket.
        ref: The hash and size of its content.
        content: The bytes to upload. None for a blob, which is read from the node's store when it is needed.
        is_replaceable: Whether a snapshot of the newest manifest would make the object unnecessary. A node that no
            longer has the object can then repair the bucket by uploading such a snapshot.
    """

    name: str
    ref: BlobRef
    content: bytes | None = None
    is_replaceable: bool = False


@dataclass(frozen=True, kw_only=True)
class NeededObjects:
    """The objects that a bucket must have, as far as one node knows.

    They do not include older manifests and snapshots, or the deltas that are already in the sum of `snapshot`.

    Attributes:
        genesis: The run's genesis. None leaves it and the initial weights off the list, as for a node that does not
            store these weights.
        newest: The bucket's highest-ranking manifest.
        snapshot: The bucket's highest-ranking snapshot.
        manifest: `newest` together with its history. If the node lacks that history, this is None, and the sealed
            deltas cannot be listed.
        decisions: The decisions that the bucket lists.
        tail: The records of the node's tail that the bucket lists.
    """

    genesis: Genesis | None = None
    newest: SignedManifest | None
    snapshot: SignedManifest | None
    manifest: Manifest | None
    decisions: tuple[Decision, ...] = ()
    tail: tuple[Record, ...] = ()

    def __iter__(self) -> Iterator[NeededObject]:
        return chain.from_iterable(list_kind() for list_kind in self._get_kinds())

    def find(self, digests: Iterable[bytes]) -> dict[bytes, list[NeededObject]]:
        """Return the objects with these hashes, by hash. A manifest in both `manifests/` and `snapshots/` gives two."""
        wanted = set(digests)
        found: dict[bytes, list[NeededObject]] = {}
        for needed in self:
            if needed.ref.hash in wanted:
                found.setdefault(needed.ref.hash, []).append(needed)
        return found

    def choose(self, turn: int, rng: random.Random) -> NeededObject | None:
        """Return a random object of one kind, or None if there is none of that kind.

        The caller increments `turn` with each call, so the kinds take turns. In a uniform sample, thousands of deltas
        would crowd out the one genesis.
        """
        kinds = self._get_kinds()
        list_kind = kinds[turn % len(kinds)]
        objects = list_kind()
        return rng.choice(objects) if objects else None

    def _get_kinds(self) -> list[Callable[[], list[NeededObject]]]:
        return [
            self._list_genesis,
            self._list_initial_weights,
            self._list_decisions,
            self._list_manifests,
            self._list_pages_and_buffers,
            self._list_chunks,
            self._list_sealed_deltas,
            self._list_records,
            self._list_tail_deltas,
        ]

    def _list_genesis(self) -> list[NeededObject]:
        return [] if self.genesis is None else [_describe_content(GENESIS, encode_genesis(self.genesis))]

    def _list_initial_weights(self) -> list[NeededObject]:
        if self.genesis is None:
            return []
        return [_describe_blob(BlobRef(self.genesis.init_hash, self.genesis.init_bytes))]

    def _list_decisions(self) -> list[NeededObject]:
        refs = ((BlobRef.describe(decision.wire), decision.wire) for decision in self.decisions)
        return [NeededObject(name_by_hash(Folder.DECISIONS, ref.hash), ref, wire) for ref, wire in refs]

    def _list_manifests(self) -> list[NeededObject]:
        by_folder = {Folder.MANIFESTS: self.newest, Folder.SNAPSHOTS: self.snapshot}
        return [
            _describe_content(name_by_rank(folder, signed.rank), signed.wire)
            for folder, signed in by_folder.items()
            if signed is not None
        ]

    def _list_pages_and_buffers(self) -> list[NeededObject]:
        current = () if self.newest is None else self.newest.body.pages_and_buffers
        of_snapshot = () if self.snapshot is None else self.snapshot.body.pages_and_buffers
        # The snapshot's last page may have been filled further since, and its buffers may have changed. The newest
        # manifest then lists other hashes, but loading the snapshot still takes these *outgrown* versions.
        outgrown = sorted(set(of_snapshot) - set(current), key=lambda page: page.hash)
        return [*map(_describe_blob, current), *(_describe_blob(page, is_replaceable=True) for page in outgrown)]

    def _list_chunks(self) -> list[NeededObject]:
        chunks = () if self.snapshot is None else self.snapshot.body.chunks
        # A chunk of zeros is encoded in 0 bytes, and has no object.
        return [_describe_blob(chunk, is_replaceable=True) for chunk in chunks if chunk.num_bytes]

    def _list_sealed_deltas(self) -> list[NeededObject]:
        if self.manifest is None:
            return []
        if self.snapshot is None:
            records = list_sealed_since(self.manifest, 0)
        else:
            records = list_changed_since(self.manifest, self.snapshot.body)
        return [_describe_blob(_get_delta(record), is_replaceable=True) for record in records]

    def _list_records(self) -> list[NeededObject]:
        return [_describe_content(name_by_hash(Folder.UPDATES, record.id), record.wire) for record in self.tail]

    def _list_tail_deltas(self) -> list[NeededObject]:
        return [_describe_blob(_get_delta(record)) for record in self.tail]


def list_sealed_since(manifest: Manifest, start: int) -> list[Record]:
    """Return the updates from position `start` of the history on, except those that the admin has removed."""
    return [entry.record for entry in manifest.iter_entries(start) if entry.removal is None]


def list_changed_since(manifest: Manifest, previous: ManifestBody) -> list[Record]:
    """Return the updates that `manifest` has sealed since `previous`, or has given another share."""
    num_common = min(previous.num_updates, manifest.body.num_updates)
    entries = map(manifest.get_entry, manifest.body.find_changed_shares(previous, num_common))
    with_new_share = [entry.record for entry in entries if entry.removal is None]
    return with_new_share + list_sealed_since(manifest, previous.num_updates)


def only_seals(previous: ManifestBody, manifest: Manifest) -> bool:
    """Return whether the sum of `manifest` is that of `previous` plus the deltas of `list_changed_since`.

    If so, a node that has `previous` can follow by adding deltas. If not, the bucket needs a snapshot of `manifest`.
    """
    body = manifest.body
    # The admin must not have undone any updates. A return to a restore point (a saved older model) may keep the list of
    # removed updates and yet change the sum, but like any rollback, it changes the rollback id.
    if previous.rollback_id != body.rollback_id or previous.removals != body.removals:
        return False
    if previous.num_updates == body.num_updates and previous.chunks != body.chunks:
        return False
    if previous.num_updates > body.num_updates:
        return False
    # The old history must be a prefix of the new one, so that prefix must pack into the same pages.
    return previous.pages == manifest.history.describe_pages(previous.num_updates)


def _get_delta(record: Record) -> BlobRef:
    return BlobRef(record.body.delta_hash, record.body.delta_bytes)


def _describe_blob(ref: BlobRef, *, is_replaceable: bool = False) -> NeededObject:
    return NeededObject(name_by_hash(Folder.BLOBS, ref.hash), ref, is_replaceable=is_replaceable)


def _describe_content(name: str, content: bytes) -> NeededObject:
    return NeededObject(name, BlobRef.describe(content), content)
