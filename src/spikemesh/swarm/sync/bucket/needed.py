"""List the blobs that a newcomer downloads from a bucket to reach its newest manifest.

The newcomer loads the newest snapshot, and then adds the deltas that were sealed or reweighted after it. It also reads
the pages and the buffers of both manifests.
"""

from __future__ import annotations

from spikemesh.swarm.crdt import BlobRef, Manifest, ManifestBody, Record


def list_needed_blobs(snapshot: ManifestBody, newest: ManifestBody, manifest: Manifest | None) -> list[BlobRef]:
    """Return the blobs that lead to `newest` by way of `snapshot`.

    Args:
        manifest: `newest` together with its history. If the node lacks that history, the deltas are left out.
    """
    # The snapshot's last page may have been filled further since, and its buffers may have changed.
    blobs = [*snapshot.pages_and_buffers, *newest.pages_and_buffers]
    blobs += [chunk for chunk in snapshot.chunks if chunk.num_bytes]  # A chunk of zeros has no object.
    if manifest is not None:
        for record in list_changed_since(manifest, snapshot):
            blobs.append(BlobRef(record.body.delta_hash, record.body.delta_bytes))
    return blobs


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
