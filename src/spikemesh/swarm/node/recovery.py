"""List the blobs that a ledger depends on, and rebuild a lost database from them.

The ledger also stores its manifest and each record of its tail as a blob. They are signed, so they can be told from
all other blobs without trusting anything else on the disk. See docs/design/store.md.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping

from spikemesh.advice import Remedy, Task
from spikemesh.errors import InvalidData, StoreCorrupt
from spikemesh.swarm.codec import decode_manifest, decode_record, read_delta
from spikemesh.swarm.codec.manifests import MAX_MANIFEST_BYTES
from spikemesh.swarm.crdt import Genesis, Manifest, Record, SignedManifest
from spikemesh.swarm.node.storage import MANIFEST_KEY, RUN_KEY, NodeStorage


def has_history(manifest: Manifest) -> bool:
    """Return False for a manifest that was loaded without its pages, because one is lost."""
    return len(manifest.history) == manifest.body.num_updates


def list_sealed_blobs(manifest: Manifest) -> dict[bytes, int]:
    """Return the size of each page and each nonzero chunk, by hash."""
    return {blob.hash: blob.num_bytes for blob in (*manifest.body.pages, *manifest.body.chunks) if blob.num_bytes}


def list_copies(manifest: Manifest, tail: Mapping[bytes, Record]) -> dict[bytes, bytes]:
    """Return the blobs that repeat the content of the database, by hash."""
    copies = {record.id: record.wire for record in tail.values()}
    if manifest.signed.wire:
        copies[manifest.signed.id] = manifest.signed.wire
    return copies


def rebuild_database(store: NodeStorage, genesis: Genesis, run_id: bytes) -> None:
    """Fill a new database with the highest manifest and all records among the blobs. A new node has none.

    Raises:
        StoreCorrupt: There are pages or chunks, but no manifest. Starting without it would delete them.
    """
    manifests = list[SignedManifest]()
    records = list[Record]()
    has_sealed_state = False
    for blob in _iter_small_blobs(store, genesis):
        match _identify(blob, genesis, run_id):
            case SignedManifest() as manifest:
                manifests.append(manifest)
            case Record() as record:
                records.append(record)
            case None:
                has_sealed_state |= not _is_delta(blob, genesis)
    if has_sealed_state and not manifests:
        raise StoreCorrupt(
            f"The database in {store.folder} is lost, and so is the copy of its manifest. Nothing was deleted.",
            Remedy("restore the folder from a backup"),
            Remedy("use a new folder", Task.JOIN),
        )
    newest = max(manifests, key=lambda manifest: manifest.rank, default=None)
    records.sort(key=lambda record: record.body.clock)
    values = {RUN_KEY: run_id, MANIFEST_KEY: b"" if newest is None else newest.wire}
    store.replace_records((record.wire for record in records), values)


def _iter_small_blobs(store: NodeStorage, genesis: Genesis) -> Iterator[bytes]:
    """Yield the intact blobs that are small enough to be a manifest."""
    for digest in store.blobs.hashes():
        if digest != genesis.init_hash and store.blobs.size(digest) <= MAX_MANIFEST_BYTES:
            with contextlib.suppress(StoreCorrupt):
                yield bytes(store.blobs.get(digest))


def _identify(blob: bytes, genesis: Genesis, run_id: bytes) -> SignedManifest | Record | None:
    with contextlib.suppress(InvalidData):
        return decode_record(blob, run_id=run_id)
    with contextlib.suppress(InvalidData):
        return decode_manifest(blob, genesis, run_id=run_id)
    return None


def _is_delta(blob: bytes, genesis: Genesis) -> bool:
    with contextlib.suppress(InvalidData):
        read_delta(blob, num_coordinates=genesis.num_coordinates)
        return True
    return False
