"""List the files that a node's *ledger* (its copy of the run) depends on, and rebuild them or a lost database.

The database holds the admin's decisions (the *roster*), the manifest and the records of the tail. Everything large is a
*blob*, a file that is named by its hash: the deltas, and the manifest's history (in *pages*), its sum (in *chunks*) and
its *buffers* (tensors that are averaged instead of summed). The ledger also stores a *copy* of the database's content
as blobs, so either side can be rebuilt:

- `rebuild_blobs` writes lost blobs again from what the node has in memory.
- `rebuild_database` finds the copies among the blobs. They are signed, so they can be told from all other blobs without
  trusting anything else on the disk.

See docs/design/store.md.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection
from functools import lru_cache

from blake3 import blake3

from spikemesh.errors import BlobMissing, InvalidData, StoreCorrupt
from spikemesh.swarm.codec import decode_manifest, decode_record, max_buffer_bytes, read_delta
from spikemesh.swarm.codec.decisions import MAX_ROSTER_BYTES, decode_decision, encode_roster, split_roster
from spikemesh.swarm.codec.manifests import MAX_MANIFEST_BYTES
from spikemesh.swarm.crdt import Decision, Genesis, Manifest, Record, RecordSet, Roster, SignedManifest
from spikemesh.swarm.crdt.history import pack_records
from spikemesh.swarm.ledger.store_protocol import MANIFEST_KEY, ROSTER_KEY, RUN_KEY, BlobStorage, NodeStorage


def has_history(manifest: Manifest) -> bool:
    """Return False for a manifest that was loaded without its pages, because one is lost."""
    return len(manifest.history) == manifest.body.num_updates


def list_copies(records: RecordSet) -> dict[bytes, bytes]:
    """Return the blobs that repeat the content of the database, by hash."""
    copies = {record.id: record.wire for record in records.tail.values()}
    signed = records.manifest.signed
    if signed.wire:
        copies[signed.id] = signed.wire
    if records.roster.signed:
        copies.update(_copy_roster(records.roster))
    return copies


@lru_cache(maxsize=1)
def _copy_roster(roster: Roster) -> dict[bytes, bytes]:
    data = encode_roster(roster)
    return {blake3(data).digest(): data}


def list_required(records: RecordSet) -> dict[bytes, int]:
    """Return the size of each blob that these records depend on, by hash."""
    required = dict(records.manifest.signed.blobs)
    required |= {digest: len(data) for digest, data in list_copies(records).items()}
    required |= {record.body.delta_hash: record.body.delta_bytes for record in records.tail.values()}
    return required


def rebuild_blobs(
    blobs: BlobStorage,
    records: RecordSet,
    lost: Collection[bytes],
    store_sum: Callable[[Manifest], object],
    store_buffers: Callable[[Manifest], object],
) -> None:
    """Store as many of the `lost` blobs as possible without a download.

    Args:
        store_sum: Computes and stores the chunks of a manifest.
        store_buffers: Computes and stores the buffers of a manifest.
    """
    for digest, data in list_copies(records).items():
        if digest in lost:
            blobs.put_verified(digest, data)
    manifest = records.manifest
    if not has_history(manifest):
        return
    for number, page in enumerate(manifest.body.pages):
        if page.hash in lost:
            with contextlib.suppress(BlobMissing, StoreCorrupt):  # Only the pages in use are still in memory.
                blobs.put_verified(page.hash, pack_records(manifest.history.get_page(number)))
    if any(chunk.hash in lost for chunk in manifest.body.chunks):
        with contextlib.suppress(BlobMissing, StoreCorrupt):
            store_sum(manifest)  # Blobs are named by their hashes, so a wrong sum replaces nothing.
    if manifest.body.buffers is not None and manifest.body.buffers.hash in lost:
        with contextlib.suppress(BlobMissing, StoreCorrupt):
            store_buffers(manifest)


def rebuild_database(store: NodeStorage, genesis: Genesis, run_id: bytes) -> None:
    """Fill a new database with the decisions, the highest manifest and the tail among the blobs. A new node has none.

    Raises:
        StoreCorrupt: There are pages or chunks, but no manifest. Starting without it would delete them.
    """
    roster = Roster.initial(genesis, run_id)
    manifests = list[SignedManifest]()
    records = list[Record]()
    has_sealed_state = False

    # Sort the blobs by what they decode as. A blob above `max_bytes` can be neither a manifest nor a roster.
    max_bytes = max(MAX_MANIFEST_BYTES, 2 * MAX_ROSTER_BYTES)
    for digest in store.blobs.hashes():
        if digest == genesis.init_hash or store.blobs.size(digest) > max_bytes:
            continue
        try:
            blob = bytes(store.blobs.get(digest))
        except StoreCorrupt:
            continue
        match _identify(blob, genesis, run_id):
            case SignedManifest() as manifest:
                manifests.append(manifest)
            case Record() as record:
                records.append(record)
            case list() as decisions:
                roster = roster.insert(decisions)
            case None:  # An unsigned blob that is no delta is a page, a chunk or the buffers of some manifest.
                has_sealed_state |= not _is_delta(blob, genesis)

    # Choose the manifest that a node with this roster would have ended with. If all that are left are *void*
    # (signed by a sealer after its removal), take one anyway, because it keeps the model until a valid one arrives.
    signers = {roster.admin, *roster.named_sealers}
    usable = (signed for signed in manifests if signed.body.reset in roster.resets and signed.body.signer in signers)
    newest = max(usable, key=lambda signed: (not roster.is_void(signed.body), signed.rank), default=None)
    if newest is None and (has_sealed_state or manifests):
        raise StoreCorrupt(
            f"The database in {store.folder} is lost, and so is the copy of its manifest or of the admin's decisions. "
            "Nothing was deleted.",
            hint="Restore the folder from a backup, or use a new folder with `spikemesh join TICKET --folder FOLDER`.",
        )

    records.sort(key=lambda record: record.body.clock)  # The order of arrival is lost, so use the Lamport clock.
    values = {RUN_KEY: run_id, ROSTER_KEY: encode_roster(roster), MANIFEST_KEY: b"" if newest is None else newest.wire}
    store.replace_records((record.wire for record in records), values)


def _identify(blob: bytes, genesis: Genesis, run_id: bytes) -> SignedManifest | Record | list[Decision] | None:
    """Return the record, the manifest or the decisions that a blob holds with valid signatures, or else None."""
    with contextlib.suppress(InvalidData):
        return decode_record(blob, run_id=run_id)
    with contextlib.suppress(InvalidData):
        return decode_manifest(blob, genesis, run_id=run_id)
    with contextlib.suppress(InvalidData):
        return [decode_decision(wire, genesis, run_id=run_id) for wire in split_roster(blob)]
    return None


def _is_delta(blob: bytes, genesis: Genesis) -> bool:
    with contextlib.suppress(InvalidData):
        read_delta(blob, num_coordinates=genesis.num_coordinates, max_buffer_bytes=max_buffer_bytes(genesis.buffers))
        return True
    return False
