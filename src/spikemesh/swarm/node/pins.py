"""Decide whether a new manifest changes the model in a way that this node cannot check or cannot undo.

A node adopts such a manifest anyway, because refusing would split it from newcomers for good. It first pins its old
model as a restore point. See docs/design/restore-points.md.
"""

from __future__ import annotations

from collections.abc import Callable

from spikemesh.errors import BlobMissing, InvalidData, StoreCorrupt
from spikemesh.swarm.crdt import Accumulator, RecordSet, Replica, find_terms
from spikemesh.swarm.crdt.replica import DeltaLoader
from spikemesh.swarm.node.statistics import PinReason

MAX_IN_FLIGHT_SHARE = 0.01
"""A ban or a rollback also drops the updates that were still on their way. So few of them are not worth the pin."""


def find_pin_reason(
    old: Replica, new: Replica, has_blob: Callable[[bytes], bool], load_delta: DeltaLoader
) -> PinReason | None:
    """Return why the model of `old` must be kept when `new` replaces it, or None if the change is routine."""
    expected = _recompute(old, new.records, has_blob, load_delta)
    if expected is not None and expected != new.accumulator:
        return PinReason.WRONG_SUM
    if _discards_updates(old.records, new.records, has_blob):
        return PinReason.DISCARDED_UPDATES
    if expected is None:
        return PinReason.CAUGHT_UP
    return None


def _recompute(
    old: Replica, new: RecordSet, has_blob: Callable[[bytes], bool], load_delta: DeltaLoader
) -> Accumulator | None:
    """Return the sum that `new` must have, or None if this node lacks one of the deltas that lead there."""
    terms = find_terms(old.records.visible, new.visible)
    if not all(has_blob(update.delta_hash) for update, _ in terms):
        return None
    try:
        return old.accumulator.accumulate((load_delta(update), weight) for update, weight in terms)
    except (BlobMissing, StoreCorrupt, InvalidData):
        return None


def _discards_updates(old: RecordSet, new: RecordSet, has_blob: Callable[[bytes], bool]) -> bool:
    """Return whether updates leave the model that this node could not add again, or most updates have left it."""
    lost = old.visible.keys() - new.visible.keys()
    if not lost:
        return False
    # Removed updates count here too, so that many small removals add up. Their deltas will soon leave the archive.
    num_known = max(old.num_visible, len(new))
    if 2 * new.num_visible < num_known:
        return True
    # The archive keeps a delta only while its update is in the history.
    irreversible = [key for key in lost if key not in new or not has_blob(old.visible[key].delta_hash)]
    if any(key in old.manifest.sealed for key in irreversible):
        return True
    return len(irreversible) > MAX_IN_FLIGHT_SHARE * old.num_visible
