"""Draft the manifest that seals the tail, and correct the shares of branches that were sealed earlier.

A sealer that is cut off seals its own branch in full, because it knows of no other. When a rival branch arrives, only a
new manifest can lower those shares (see `branches`), and the rival *waits* with the share 0 until then. The new
manifest also seals the rival, so it has the longer history and outranks the old one.

A *draft* has its final history, but still the old sum and buffers, because computing the new ones needs the deltas.
See docs/design/partitions.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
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
"""A waiting branch is not averaged once more than this many updates, and more than it has, were trained without it."""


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
    """Return a draft that seals the tail, and gives the waiting updates and their sealed rivals their proper shares.

    The waiting ones keep the share 0 instead if a rival's delta is missing, or if much was trained without them.
    """
    draft = append_tail(records, signer)
    if not records.waiting:
        return draft
    fork = _find_fork(records.manifest, _list_waiting(records), has_delta)
    if not fork.is_reached:
        return draft
    entries = _list_sealed(draft, fork.position)
    shares = dict.fromkeys(records.waiting, FULL_SHARE) | compute_shares(entry.record for entry in entries)

    # Some workers have trained on the model as it is now. The more they did, the more a change would harm.
    contested = [entry.record for entry in entries if entry.record.id in shares]
    revived = [record for record in contested if record.share == 0 and shares[record.id] > 0]
    dropped = [record for record in contested if record.share > 0 and shares[record.id] == 0]
    changed_ids = {record.id for record in (*revived, *dropped)}
    counting = (record for _, record, _ in entries if record.share > 0 and record.id not in changed_ids)
    later = _list_later(counting, revived)
    if dropped and revived:  # The other branch takes over, and their updates would not fit it.
        shares.update((record.id, 0) for record in later)
        is_worthwhile = len(revived) >= len(dropped) + len(later)
    else:
        is_worthwhile = len(later) <= max(len(revived), MAX_LATER_UPDATES)
    return _with_shares(draft, entries, shares) if is_worthwhile else draft


def needs_other_sealer(records: RecordSet, has_delta: HasDelta) -> bool:
    """Return whether `seal` would give up the waiting updates, but a sealer with more deltas still might not."""
    waiting = _list_waiting(records)
    others = (record for record in records.unsealed.values() if record.id not in records.waiting)
    if not waiting or len(_list_later(others, waiting)) > max(len(waiting), MAX_LATER_UPDATES):
        return False
    return not _find_fork(records.manifest, waiting, has_delta).is_reached


def restore_rivals(before: Manifest, after: Manifest, has_delta: HasDelta) -> Manifest:
    """Return the draft `after`, in which the admin removes updates of `before`, with new shares for their rivals."""
    fork = _find_fork(before, before.iter_gained(after), has_delta)
    entries = _list_sealed(after, fork.position)
    old_shares = compute_shares(entry.record for entry in _list_sealed(before, fork.position))
    new_shares = compute_shares(entry.record for entry in entries)
    shares = {}
    for _, record, _ in entries:
        if record.id not in old_shares:
            continue
        share = new_shares.get(record.id)
        if share is None:  # It has no rivals left.
            shares[record.id] = FULL_SHARE
        elif share != old_shares[record.id] and 0 < share < FULL_SHARE and 0 < record.share < FULL_SHARE:
            # Only an average is adjusted. Retracting one update must not let another branch take over.
            shares[record.id] = share
    return _with_shares(after, entries, shares)


def _list_sealed(manifest: Manifest, start: int) -> list[Entry]:
    return [entry for entry in manifest.iter_entries(start) if entry.removal is None]


def _with_shares(draft: Manifest, entries: Iterable[Entry], shares: Mapping[bytes, int]) -> Manifest:
    """Return a draft in which those of `entries` whose ids are in `shares` have these shares."""
    changes = {entry.position: shares[entry.record.id] for entry in entries if entry.record.id in shares}
    return make_manifest(draft.body.with_shares(changes), draft.history)


def _list_later(records: Iterable[Record], branch: Iterable[Record]) -> list[Record]:
    """Return those of `records` whose workers had received a part of `branch`."""
    firsts = _list_firsts(branch)
    return [record for record in records if has_merged(record.body, firsts)]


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
