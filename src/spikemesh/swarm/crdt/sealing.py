"""Draft the manifest that seals the tail, and correct the shares of branches that were sealed earlier.

A sealer that is cut off seals its own branch in full, because it knows of no other. When a rival branch arrives, only a
new manifest can lower those shares (see `branches`), and the rival *waits* with the share 0 until then. The new
manifest also seals the rival, so it has the longer history and outranks the old one.

A *draft* has its final history, but still the old sum and buffers, because computing the new ones needs the deltas.
See docs/design/partitions.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from spikemesh.swarm.crdt.branches import MAX_SEQ, MAX_WORKERS, VersionVector, compute_shares, has_merged
from spikemesh.swarm.crdt.history import History
from spikemesh.swarm.crdt.manifest import Manifest, ManifestBody, SignedManifest
from spikemesh.swarm.crdt.record_set import RecordSet
from spikemesh.swarm.crdt.records import FULL_SHARE, Record, Update
from spikemesh.swarm.crdt.tallies import Entry

HasDelta = Callable[[bytes], bool]
"""A function that says whether the delta with a given hash is stored."""

MAX_CORRECTED = 16_384
"""Shares are corrected only among this many newest updates of the history, so that no seal reads all of it."""

MAX_LATER_UPDATES = 64
"""A waiting branch is given up once more than this many updates, and more than it has, were trained without it."""


def make_manifest(body: ManifestBody, history: History) -> Manifest:
    """Return the draft of a manifest that has this history, and is otherwise like `body`."""
    body = replace(body, num_updates=len(history), pages=history.describe_pages(len(history)))
    return Manifest(SignedManifest(b"", body, b""), history)


def append_tail(records: RecordSet, signer: bytes) -> Manifest:
    """Return a draft that appends the visible updates of the tail to the history, and so has exactly the same sum."""
    manifest = records.manifest
    history = manifest.history.extend(records.tail[record_id] for record_id in records.unsealed)
    numbered = enumerate(records.unsealed.values(), len(manifest.history))
    body = manifest.body.with_shares({position: record.share for position, record in numbered})
    return make_manifest(replace(body, signer=signer), history)


def seal(records: RecordSet, signer: bytes, has_delta: HasDelta = lambda _: True) -> Manifest:
    """Return a draft that seals the tail, and averages the waiting branches with their sealed rivals.

    They keep the share 0 instead if `is_too_late` holds, or if `can_reach_rivals` does not.
    """
    draft = append_tail(records, signer)
    if not records.waiting or is_too_late(records):
        return draft
    fork = _find_fork(records.manifest, _list_waiting(records), has_delta)
    return _correct_shares(records.manifest, draft, fork.position) if fork.is_reached else draft


def can_reach_rivals(records: RecordSet, has_delta: HasDelta) -> bool:
    """Return whether a node has the deltas of all sealed updates that the waiting ones had not merged."""
    return _find_fork(records.manifest, _list_waiting(records), has_delta).is_reached


def is_too_late(records: RecordSet) -> bool:
    """Return whether so much was trained without the waiting updates that changing the model now would be harmful."""
    firsts = _list_firsts(_list_waiting(records))
    others = (record.body for record in records.unsealed.values() if record.id not in records.waiting)
    num_later = sum(has_merged(update, firsts) for update in others)
    return num_later > max(len(records.waiting), MAX_LATER_UPDATES)


def restore_rivals(before: Manifest, after: Manifest, has_delta: HasDelta) -> Manifest:
    """Return the draft `after`, in which the admin removes updates of `before`, with new shares for their rivals."""
    fork = _find_fork(before, before.iter_gained(after), has_delta)
    return _correct_shares(before, after, fork.position)


def _list_waiting(records: RecordSet) -> list[Record]:
    return [records.tail[record_id] for record_id in sorted(records.waiting)]


def _list_firsts(branch: Iterable[Record]) -> list[Update]:
    """Return each worker's first update on a branch."""
    newest_first = sorted((record.body for record in branch), key=lambda update: update.seq, reverse=True)
    firsts = {update.signer: update for update in newest_first if update.version_vector is not None}
    return list(firsts.values())[:MAX_WORKERS]


class _Fork(NamedTuple):
    """How far back the history must be read for a branch.

    Attributes:
        position: The position of the oldest update that the branch had not merged, or of the oldest within reach.
        is_reached: Whether all such updates are within reach.
        rival_firsts: The oldest of those updates of each worker.
    """

    position: int
    is_reached: bool
    rival_firsts: list[Update]


def _find_fork(manifest: Manifest, branch: Iterable[Record], has_delta: HasDelta) -> _Fork:
    """Find the part of the history that has the rivals of `branch`, and any sealed part of that branch itself."""
    fork = _walk_back(manifest, _list_firsts(branch), has_delta)
    own_fork = _walk_back(manifest, fork.rival_firsts, has_delta)
    return fork._replace(position=min(fork.position, own_fork.position))


def _walk_back(manifest: Manifest, firsts: Sequence[Update], has_delta: HasDelta) -> _Fork:
    """Find the sealed updates that some of `firsts` had not merged, but stop at a missing delta."""
    vectors = {update.signer: VersionVector(update.version_vector or b"") for update in firsts}
    wanted_seqs = {}
    for key, tally in manifest.tallies.workers.items():
        merged_seq = min((vector.get_seq(key) for worker, vector in vectors.items() if worker != key), default=MAX_SEQ)
        if tally.num_updates and tally.latest.version_vector is not None and merged_seq < tally.latest.seq:
            wanted_seqs[key] = merged_seq + 1

    position = len(manifest.history)
    found = []
    for entry in manifest.iter_backward(max(0, position - MAX_CORRECTED)):
        update = entry.record.body
        is_missing = entry.removal is None and not has_delta(update.delta_hash)
        if is_missing or not wanted_seqs:
            break
        position = entry.position
        if update.seq <= wanted_seqs.get(update.worker, 0):
            del wanted_seqs[update.worker]
            found.append(update)
    return _Fork(position, position == 0 or not wanted_seqs, found)


def _correct_shares(before: Manifest, after: Manifest, fork: int) -> Manifest:
    """Return the draft `after` with new shares from position `fork` on, as far as its changes affect them."""
    entries = list(after.iter_entries(fork))
    old_shares = _compute_sealed_shares(list(before.iter_entries(fork)))
    new_shares = _compute_sealed_shares(entries)

    changes = {}
    for position, record, removal in entries:
        old_share = old_shares.get(record.id, FULL_SHARE)
        new_share = new_shares.get(record.id, FULL_SHARE)
        # Earlier conflicts keep their outcome. They may reach back beyond `fork`, or one side may have been given up.
        was_not_averaged = record.share in (0, FULL_SHARE) and record.share != old_share
        is_affected = removal is None and new_share != old_share and not was_not_averaged
        if is_affected or position >= len(before.history):
            changes[position] = new_share
    return make_manifest(after.body.with_shares(changes), after.history)


def _compute_sealed_shares(entries: Sequence[Entry]) -> dict[bytes, int]:
    return compute_shares(entry.record for entry in entries if entry.removal is None)
