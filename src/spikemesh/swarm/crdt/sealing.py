"""Draft the manifest that seals the tail, and correct the shares of branches that were sealed earlier.

A sealer that is cut off seals its own branch in full, because it knows of no other. When a rival branch arrives, only a
new manifest can lower those shares (see `branches`), and the rival *waits* with the share 0 until then. The new
manifest also seals the rival, so it has the longer history and outranks the old one.

A *draft* has its final history, but still the old sum and buffers, because computing the new ones needs the deltas.
See docs/design/membership.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from msgspec.structs import replace

from spikemesh.swarm.crdt.branches import (
    MAX_SEQ,
    MAX_WORKERS,
    VersionVector,
    compute_shares,
    count_updates,
    find_conflicts,
    select_connected,
)
from spikemesh.swarm.crdt.history import History
from spikemesh.swarm.crdt.manifest import Manifest, ManifestBody, SignedManifest
from spikemesh.swarm.crdt.record_set import RecordSet
from spikemesh.swarm.crdt.records import FULL_SHARE, Record, Update
from spikemesh.swarm.crdt.tallies import Entry
from spikemesh.swarm.crdt.timelines import choose_histories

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
    waiting = [records.tail[record_id] for record_id in sorted(records.waiting)]
    fork = _find_fork(records.manifest, waiting)
    entries = _drop_superseded(_list_sealed(draft, fork), draft.with_tallies_from(records.manifest))
    window = [entry.record for entry in entries]

    # Other partitions within the window keep their outcome. A waiting update without any conflict was a false alarm.
    conflicts = find_conflicts(window, records.num_fragments)
    contested = compute_shares(select_connected(conflicts, records.waiting))
    cleared = dict.fromkeys(records.waiting.difference(contested), FULL_SHARE)
    changes = _decide_changes(window, contested)

    # A branch must not lose only that part of its updates which lies within reach.
    is_cut_off = fork > 0 and fork <= len(records.manifest.history) - MAX_CORRECTED
    lowered = [record for record in window if changes.get(record.id, FULL_SHARE) < record.share]
    has_deltas = all(has_delta(record.body.delta_hash) for record in window if record.id in changes)
    if not has_deltas or (lowered and is_cut_off):
        changes = {}
    return _with_shares(draft, entries, changes | cleared)


def _decide_changes(window: Sequence[Record], shares: Mapping[bytes, int]) -> dict[bytes, int]:
    """Return the changes that give updates of `window` these `shares`, or none if it is too late for that."""
    changes = {record.id: shares[record.id] for record in window if shares.get(record.id, record.share) != record.share}
    raised = [record for record in window if changes.get(record.id, 0) > record.share]
    dropped = [record for record in window if changes.get(record.id) == 0]

    # These workers had received the raised updates, and so have trained on a model in which those counted too little.
    unchanged = (record for record in window if record.share > 0 and record.id not in changes)
    trained_meanwhile = _select_receivers(unchanged, raised)
    if not (raised and dropped):
        is_too_late = count_updates(trained_meanwhile) > max(count_updates(raised), MAX_LATER_UPDATES)
        return {} if is_too_late else changes

    # The other branch takes over. What was trained on the dropped one would not fit it, and must go too.
    misfits = _select_receivers(trained_meanwhile, dropped)
    if count_updates(raised) < count_updates(dropped) + count_updates(misfits):
        return {}
    return changes | {record.id: 0 for record in misfits}


def restore_rivals(before: Manifest, after: Manifest, has_delta: HasDelta, num_fragments: int) -> Manifest:
    """Return the draft `after`, in which the admin removes updates of `before`, with new shares for their rivals.

    `before` should know its tallies, because computing them would read the whole history.
    """
    removed = list(before.iter_gained(after))
    fork = _find_fork(before, removed)
    old_entries = _drop_superseded(_list_sealed(before, fork), before)
    old_conflicts = find_conflicts((entry.record for entry in old_entries), num_fragments)
    old_shares = compute_shares(select_connected(old_conflicts, (record.id for record in removed)))
    entries = [entry for entry in _list_sealed(after, fork) if entry.record.id in old_shares]
    new_shares = compute_shares(find_conflicts((entry.record for entry in entries), num_fragments))

    changes = {}
    for _, record, _ in entries:
        share = new_shares.get(record.id)
        if share is None:  # It has no rivals left.
            changes[record.id] = FULL_SHARE
        elif share != old_shares[record.id] and 0 < share < FULL_SHARE and 0 < record.share < FULL_SHARE:
            # Only an average is adjusted. Retracting one update must not let another branch take over.
            changes[record.id] = share
    changed = (record for _, record, _ in entries if changes.get(record.id, record.share) != record.share)
    has_deltas = all(has_delta(record.body.delta_hash) for record in changed)
    return _with_shares(after, entries, changes) if has_deltas else after


def copy_shares(draft: Manifest, source: Manifest) -> Manifest:
    """Return `draft` with the shares of `source` for the updates that both of them seal."""
    changes = {}
    for position, record, removal in draft.iter_differences(source):
        original = source.find_visible(record.id)
        if removal is None and original is not None and original.share != record.share:
            changes[position] = original.share
    return make_manifest(draft.body.with_shares(changes), draft.history)


def _list_sealed(manifest: Manifest, start: int) -> list[Entry]:
    return [entry for entry in manifest.iter_entries(start) if entry.removal is None]


def _drop_superseded(entries: Sequence[Entry], manifest: Manifest) -> list[Entry]:
    """Leave out the losing sides of forks. They are on no branch, and must never get a share."""
    superseded = choose_histories([entry.record for entry in entries], manifest.tips).superseded
    return [entry for entry in entries if entry.record.share or entry.record.id not in superseded]


def _with_shares(draft: Manifest, entries: Iterable[Entry], shares: Mapping[bytes, int]) -> Manifest:
    """Return a draft in which those of `entries` whose ids are in `shares` have these shares."""
    changes = {entry.position: shares[entry.record.id] for entry in entries if entry.record.id in shares}
    return make_manifest(draft.body.with_shares(changes), draft.history)


def _select_receivers(records: Iterable[Record], branch: Iterable[Record]) -> list[Record]:
    """Return those of `records` whose workers had received a part of `branch`, or have trained it themselves."""
    firsts = _list_firsts(branch)

    def has_received(update: Update) -> bool:
        vector = VersionVector(update)
        for first in firsts:
            newest_seq = update.seq if first.worker == update.worker else vector.get_seq(first.worker)
            if first.seq <= newest_seq:
                return True
        return False

    return [record for record in records if has_received(record.body)]


def _list_firsts(branch: Iterable[Record]) -> list[Update]:
    """Return each worker's first update on a branch."""
    newest_first = sorted((record.body for record in branch), key=lambda update: update.seq, reverse=True)
    firsts = {update.worker: update for update in newest_first if update.version_vector is not None}
    return list(firsts.values())[:MAX_WORKERS]


def _find_fork(manifest: Manifest, branch: Iterable[Record]) -> int:
    """Return the position from which the history has all rivals of `branch`, and any sealed part of that branch."""
    # The rivals are among the updates that the branch had not received. In turn, the first rivals had not received any
    # part of the branch, so a second walk from there finds that.
    position, first_rivals = _walk_back(manifest, _list_firsts(branch))
    own_position, _ = _walk_back(manifest, first_rivals)
    return min(position, own_position)


def _walk_back(manifest: Manifest, updates: Sequence[Update]) -> tuple[int, list[Update]]:
    """Find each worker's oldest sealed update that one of `updates` had not received, and where the first one is."""
    vectors = {update.worker: VersionVector(update) for update in updates}
    wanted_seqs = {}
    for key, tally in manifest.tallies.workers.items():
        received_seqs = (vector.get_seq(key) for worker, vector in vectors.items() if worker != key)
        received_seq = min(received_seqs, default=MAX_SEQ)
        if tally.num_updates and tally.latest.version_vector is not None and received_seq < tally.latest.seq:
            wanted_seqs[key] = received_seq + 1

    position = len(manifest.history)
    found = []
    for entry in manifest.iter_backward(max(0, position - MAX_CORRECTED)):
        if not wanted_seqs:
            break
        position = entry.position
        update = entry.record.body
        if update.seq <= wanted_seqs.get(update.worker, 0):
            del wanted_seqs[update.worker]
            found.append(update)
    return position, found
