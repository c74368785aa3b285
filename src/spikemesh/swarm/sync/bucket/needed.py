"""Which objects a bucket must have, so that a newcomer can reach the run's current model through it alone."""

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
        content: The content, unless the object is a blob.
        is_replaceable: Whether a snapshot of the current manifest would make it unnecessary.
    """

    name: str
    ref: BlobRef
    content: bytes | None = None
    is_replaceable: bool = False


@dataclass(frozen=True, kw_only=True)
class NeededObjects:
    """The objects that a bucket must have, as far as one node knows.

    They do not include older manifests and snapshots, or the deltas that `snapshot` covers.

    Attributes:
        genesis: The run's genesis, or None if the node cannot upload the initial weights that must precede it.
        newest: The bucket's highest-ranking manifest.
        snapshot: The bucket's highest-ranking snapshot.
        manifest: `newest` with its history, if the node has that.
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
        """Return the objects that have one of these hashes, by hash. A manifest and its snapshot have the same."""
        wanted = set(digests)
        found: dict[bytes, list[NeededObject]] = {}
        for needed in self:
            if needed.ref.hash in wanted:
                found.setdefault(needed.ref.hash, []).append(needed)
        return found

    def choose(self, turn: int, rng: random.Random) -> NeededObject | None:
        """Return a random object of the kind whose turn it is. Kinds take turns, so that none crowds out the others."""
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
        outgrown = sorted(set(of_snapshot) - set(current), key=lambda page: page.hash)
        return [*map(_describe_blob, current), *(_describe_blob(page, is_replaceable=True) for page in outgrown)]

    def _list_chunks(self) -> list[NeededObject]:
        chunks = () if self.snapshot is None else self.snapshot.body.chunks
        return [_describe_blob(chunk, is_replaceable=True) for chunk in chunks if chunk.num_bytes]

    def _list_sealed_deltas(self) -> list[NeededObject]:
        if self.manifest is None:
            return []
        num_covered = 0 if self.snapshot is None else self.snapshot.body.num_updates
        records = list_sealed_since(self.manifest, num_covered)
        return [_describe_blob(_get_delta(record), is_replaceable=True) for record in records]

    def _list_records(self) -> list[NeededObject]:
        return [_describe_content(name_by_hash(Folder.UPDATES, record.id), record.wire) for record in self.tail]

    def _list_tail_deltas(self) -> list[NeededObject]:
        return [_describe_blob(_get_delta(record)) for record in self.tail]


def list_sealed_since(manifest: Manifest, start: int) -> list[Record]:
    """Return the sealed updates from position `start` on."""
    return [entry.record for entry in manifest.iter_entries(start) if entry.removal is None]


def only_seals(previous: ManifestBody, manifest: Manifest) -> bool:
    """Return whether the sum of `manifest` is that of `previous` plus the deltas that it has sealed since."""
    body = manifest.body
    # A return to a restore point may keep the removals and yet change the sum. Like any rollback, it has a new id.
    if previous.rollback_id != body.rollback_id or previous.removals != body.removals:
        return False
    if previous.num_updates == body.num_updates and previous.chunks != body.chunks:
        return False
    if previous.num_updates > body.num_updates:
        return False
    return previous.pages == manifest.history.describe_pages(previous.num_updates)


def _get_delta(record: Record) -> BlobRef:
    return BlobRef(record.body.delta_hash, record.body.delta_bytes)


def _describe_blob(ref: BlobRef, *, is_replaceable: bool = False) -> NeededObject:
    return NeededObject(name_by_hash(Folder.BLOBS, ref.hash), ref, is_replaceable=is_replaceable)


def _describe_content(name: str, content: bytes) -> NeededObject:
    return NeededObject(name, BlobRef.describe(content), content)
