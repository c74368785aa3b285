"""Check the sum of each new manifest, and decide whether the node must keep its old model.

A sealer could sign a sum that is not the sum of the manifest's updates. Before decisions or a manifest take effect, the
ledger therefore calls `review_change`, which recomputes the new sum from the old one and the node's own deltas.

A node adopts even a wrong sum, because newcomers cannot check it, and refusing would split the node from them for good.
Instead, it remembers the signer and pins its old model, to which the admin can return the run. It also does so before
any other change that it could not undo (`Review.needs_pin`).

A `RecordSet` holds the decisions, the manifest and the tail, and a `Replica` adds their sum. See
docs/design/store.md.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import takewhile
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from spikemesh.errors import BlobMissing, InvalidData, StoreCorrupt
from spikemesh.swarm.crdt import WEIGHT_ONE, Accumulator, Rank, RecordSet, Replica, Roster, iter_terms
from spikemesh.swarm.crdt.replica import DeltaLoader, add_terms

MAX_IN_FLIGHT_SHARE = 0.01
"""The share of the visible updates that may vanish from the tail without a pin. Any ban or rollback can drop a few."""

MAX_SHRUNK_WEIGHT = 16 * WEIGHT_ONE
"""The total weight that updates may lose to lower shares without a pin. A brief partition takes less.

The aggregates of a round together count as one update.
"""


class WrongSum(msgspec.Struct, frozen=True):
    """The signer and the rank of a manifest whose sum did not follow from this node's previous model.

    If the node has skipped manifests, the signer may have built on the mistake of another sealer.
    """

    signer: bytes
    rank: Rank


class SumCheck(msgspec.Struct, frozen=True, kw_only=True):
    """What a node knows about whether the manifest's sum is right. It is saved across restarts.

    Attributes:
        wrong: The wrong sum that the model builds on.
        found: Every sum that `wrong` has ever named, oldest first, because a restore point may still hold it. It grows
            by at most one for each return to a restore point.
        num_unchecked: The length of the history when the node last adopted a sum that it could not recompute.
    """

    wrong: WrongSum | None = None
    found: tuple[WrongSum, ...] = ()
    num_unchecked: int = 0

    def find_wrong(self, roster: Roster, rank: Rank) -> WrongSum | None:
        """Return the first known wrong sum that the manifest with this rank may build on."""
        return next((wrong for wrong in self.found if roster.may_build_on(rank, wrong.rank)), None)


class Review(NamedTuple):
    """The result of checking a change of the model against this node's own deltas.

    Attributes:
        sum_check: What the node knows after the change.
        is_wrong_sum: The node has all deltas of the change, and the signed sum is not their sum.
        discards_updates: The change removes updates that the node could not add again, or most of the model's updates.
        shrinks_updates: The change lowers the shares of many updates, as after a long partition or by a forgery.
        drops_buffers: The change returns a sealed buffer to its initial values.
        is_unchecked: The node takes the new sum on trust, as it does when it lacks deltas after an absence.
    """

    sum_check: SumCheck
    is_wrong_sum: bool = False
    discards_updates: bool = False
    shrinks_updates: bool = False
    drops_buffers: bool = False
    is_unchecked: bool = False

    @property
    def needs_pin(self) -> bool:
        """Whether the old model must be kept, because the node could not compute it again after the change."""
        is_loss = self.discards_updates or self.shrinks_updates or self.drops_buffers
        return is_loss or self.is_wrong_sum or self.is_unchecked


def review_change(
    old: Replica, new: Replica, check: SumCheck, has_blob: Callable[[bytes], bool], load_delta: DeltaLoader
) -> Review:
    """Check that the sum of `new` is the sum of `old`, plus the added deltas and minus the removed ones.

    `check` is what the node knew before the change. `has_blob` says whether the delta with a given hash is stored.
    """
    manifest = new.records.manifest
    expected = _recompute(old, new.records, has_blob, load_delta)
    is_different = expected is not None and expected != new.accumulator
    is_restored = _is_restored(old.records, new.records)
    if is_restored:
        # The admin may not know of the forgeries that this node has found, and so return to a point that holds one.
        check = replace(check, wrong=check.find_wrong(new.records.roster, manifest.rank))
    if is_different and not is_restored:
        if check.wrong is None:
            wrong = WrongSum(manifest.body.signer, manifest.rank)
            check = replace(check, wrong=wrong, found=(*check.found, wrong))
        return Review(check, is_wrong_sum=True)

    # A return to a restore point may change the sum in any way, because it may be undoing a forgery.
    is_unchecked = expected is None or is_different
    if is_unchecked:
        check = replace(check, num_unchecked=manifest.body.num_updates)
    discards_updates = is_different or _discards_updates(old.records, new.records, has_blob)
    return Review(
        check,
        discards_updates=discards_updates,
        shrinks_updates=_shrinks_updates(old.records, new.records),
        drops_buffers=not old.fold.sealed.arrays.keys() <= new.buffers.arrays.keys(),
        is_unchecked=is_unchecked,
    )


def _recompute(
    old: Replica, new: RecordSet, has_blob: Callable[[bytes], bool], load_delta: DeltaLoader
) -> Accumulator | None:
    """Return the sum that `new` must have, or None if this node lacks one of the deltas that lead there."""
    if not all(has_blob(update.delta_hash) for update, _ in iter_terms(old.records, new)):
        return None
    try:
        return add_terms(old.accumulator, iter_terms(old.records, new), load_delta)
    except (BlobMissing, StoreCorrupt, InvalidData):
        return None


def _is_restored(old: RecordSet, new: RecordSet) -> bool:
    """Return whether the admin has returned to a restore point between the two sets."""
    # Each manifest builds on a history reset, and each reset on an earlier one. Walk back along that lineage from the
    # new manifest, until it joins the lineage of the old one.
    roster = new.roster
    known = set(roster.iter_lineage(old.manifest.body.reset))
    added = takewhile(lambda ref: ref not in known, roster.iter_lineage(new.manifest.body.reset))
    return any(roster.resets[ref].kind == "restore" for ref in added)


def _shrinks_updates(old: RecordSet, new: RecordSet) -> bool:
    """Return whether the updates that count in both sets lose much of their weight."""
    lost_weight = 0
    for record in old.iter_changed(new):
        now = new.find_visible(record.id)
        if now is not None:
            num_parts = 1 if record.body.aggregate is None else old.num_fragments
            lost_weight += max(0, record.weight - now.weight) // num_parts
    return lost_weight > MAX_SHRUNK_WEIGHT


def _discards_updates(old: RecordSet, new: RecordSet, has_blob: Callable[[bytes], bool]) -> bool:
    """Return whether updates leave the model that this node could not add again, or most updates have left it."""
    # `len(new)` includes the updates that were removed earlier, so that many small removals add up. The node will soon
    # delete their deltas.
    has_lost_most = 2 * new.num_visible < max(old.num_visible, len(new))
    num_irreversible = 0
    for record in old.iter_gained(new):  # These are visible in `old`, but not in `new`.
        if has_lost_most:
            return True
        # The node keeps a delta only while an update in the record set has it.
        delta_hash = record.body.delta_hash
        is_listed = record.id in new or new.find_by_delta(delta_hash) is not None
        if is_listed and has_blob(delta_hash):
            continue
        if record.id not in old.unsealed:  # A sealed update is lost. Only losses from the tail are tolerated.
            return True
        num_irreversible += 1
    return num_irreversible > MAX_IN_FLIGHT_SHARE * old.num_visible
