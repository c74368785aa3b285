"""Keep a node's garbage collection from deleting the files of a manifest that the node is still downloading.

`CatchUp` fetches the manifest's pages first, and then its chunks, or the deltas from which it can compute them.

The ledger deletes every blob that its current state does not need. Downloading a large model takes long, and each
update that arrives in the meantime would delete what has been downloaded so far. The ledger therefore also keeps
whatever `Staging.list_blobs` yields.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from spikemesh.errors import BlobMissing, StoreCorrupt
from spikemesh.swarm.codec import decode_stored_manifest
from spikemesh.swarm.codec.pages import PageIndex
from spikemesh.swarm.crdt import Genesis, Manifest, Rank, SignedManifest, Update
from spikemesh.swarm.ledger.store_protocol import NodeStorage
from spikemesh.utils.files.scratch import Blob

STAGED_KEY = "staged manifest"


class Staging:
    """The downloads that belong to no adopted manifest yet. Like the ledger, it is changed under `Admission`'s lock.

    Attributes:
        manifest: The *staged* manifest, whose chunks are being downloaded. It is saved in the state file, so that the
            download resumes after a restart.
        incoming: The manifest that is about to be staged. The blobs of both are protected, because the node first
            downloads the pages of `incoming`, and then computes its chunks from those of `manifest` if it can.
    """

    def __init__(self, store: NodeStorage, genesis: Genesis, run_id: bytes, index: PageIndex) -> None:
        self._store = store
        self._delta_sizes: dict[bytes, int] = {}
        """The size of each delta that was downloaded for these manifests, by hash and oldest first."""
        self.incoming: SignedManifest | None = None
        self.manifest: Manifest | None = None
        wire = store.get_value(STAGED_KEY)
        if wire:
            with contextlib.suppress(BlobMissing, StoreCorrupt):
                self.manifest = decode_stored_manifest(wire, genesis, run_id, index)

    def stage(self, manifest: Manifest) -> None:
        """Keep the blobs of a manifest whose pages are stored, until another one is staged or adopted."""
        self._store.set_value(STAGED_KEY, manifest.signed.wire)
        self.manifest = manifest

    def add_delta(self, update: Update, blob: Blob) -> None:
        """Store a validated delta, which becomes one of the node's sealed deltas when its manifest is adopted."""
        self._store.blobs.put_verified(update.delta_hash, blob)
        self._delta_sizes[update.delta_hash] = update.delta_bytes

    def find_stored_deltas(self, current: Manifest) -> None:
        """After a restart, protect the stored deltas that lead from the `current` manifest to the staged one."""
        if self.manifest is None:
            return
        with contextlib.suppress(BlobMissing, StoreCorrupt):
            for record in self.manifest.iter_changed(current):
                if self._store.blobs.has(record.body.delta_hash):
                    self._delta_sizes[record.body.delta_hash] = record.body.delta_bytes

    def drop_up_to(self, rank: Rank) -> None:
        """Give up the manifests that could not replace one of this `rank`, because they rank no higher."""
        if self.incoming is not None and self.incoming.rank <= rank:
            self.incoming = None
        if self.manifest is not None and self.manifest.rank <= rank:
            self.manifest = None
        if self.manifest is None:
            self._delta_sizes.clear()

    def trim(self, budget_bytes: int) -> int:
        """Give up the oldest deltas until the others fit into `budget_bytes`, and return their total size."""
        num_bytes = sum(self._delta_sizes.values())
        while self._delta_sizes and num_bytes > budget_bytes:
            oldest = next(iter(self._delta_sizes))
            num_bytes -= self._delta_sizes.pop(oldest)
        return num_bytes

    def list_blobs(self) -> Iterator[bytes]:
        """Yield the hashes of the blobs that must not be deleted."""
        yield from self._delta_sizes
        if self.incoming is not None:
            yield from self.incoming.blobs
        if self.manifest is not None:
            yield from self.manifest.signed.blobs
