"""Notice that a run's learning rate is too high, and give the admin the commands that repair it."""

from __future__ import annotations

from spikemesh.notices import Code, Notice
from spikemesh.run.monitor.statistics import NodeStatistics

SPIKE_RATIO = 1.05
"""A validation loss of this many times the best one is a spike."""
GOOD_RATIO = 1.01
"""A rollback returns to the last point within this ratio of the best one, which on a plateau may be far older."""
LR_DIVISOR = 3

UPHILL_REASONS = frozenset({"scaled down", "low reputation", "harmful", "withheld"})
"""The values of `Rejection` for updates that raise the loss. That class is in `spikemesh.public`."""


def find_divergence(stats: NodeStatistics) -> Notice | None:
    """Return the commands that lower the rate and roll back, after a spike in the loss or a stall of screening."""
    # The validation set is from the first dataset, so another one can raise its loss without any fault.
    start_tokens = max((change.num_tokens for change in stats.changes if change.has_new_dataset), default=0)
    points = [point for point in stats.validation_curve if point.num_tokens > start_tokens]
    best = min((point.bits_per_byte for point in points), default=0.0)
    good_tokens = max((point.num_tokens for point in points if point.bits_per_byte <= GOOD_RATIO * best), default=0)
    lead_in = "The admin can"
    if points and points[-1].bits_per_byte > SPIKE_RATIO * best:
        text = f"the validation loss has risen from {best:.3f} to {points[-1].bits_per_byte:.3f} bpb"
        if any(change.has_new_dataset for change in stats.changes):
            text += ". That is normal if the new dataset is unlike the first, from which the validation set comes"
            lead_in = "If the workers' training loss keeps rising too, the admin can"
    elif _has_stalled(stats):
        text = "many of the guests' updates do not lower the loss, so the learning rate may be too high"
    else:
        return None

    # The rate comes first, or the workers would repeat the spike between the two commands.
    steps = []
    learning_rate = _suggest_learning_rate(stats, good_tokens)
    if learning_rate is not None:
        steps.append(f"lower the learning rate with `spikemesh admin steer FOLDER --lr {learning_rate:g}`")
    to_tokens = _suggest_rollback(stats, good_tokens)
    if to_tokens is not None:
        steps.append(f"undo the harm with `spikemesh admin rollback FOLDER --to-tokens {to_tokens}`")
    hint = f"{lead_in} {', and then '.join(steps)}." if steps else ""
    return Notice.warning(Code.TRAINING_DIVERGES, text, hint=hint, to_tokens=to_tokens, learning_rate=learning_rate)


def _has_stalled(stats: NodeStatistics) -> bool:
    """Return whether this aggregator rejects many updates for raising the loss, and the rate is a likely cause."""
    aggregator = stats.aggregator
    if aggregator is None or not aggregator.is_much_unused or aggregator.main_reason not in UPHILL_REASONS:
        return False
    # One of several aggregators may be at fault itself, while the others advance the run.
    _, old_rate = _find_last_rate_change(stats)
    return 0 < old_rate < (stats.learning_rate or 0.0) or len(stats.sealers) == 1


def _find_last_rate_change(stats: NodeStatistics) -> tuple[int, float]:
    """Return the tokens at which the rate last changed, and the rate before. Both are 0 if it never has."""
    for change in reversed(stats.changes):
        if change.old_learning_rate is not None:
            return change.num_tokens, change.old_learning_rate
    return 0, 0.0


def _suggest_learning_rate(stats: NodeStatistics, good_tokens: int) -> float | None:
    """Return a lower rate for a run that was last well after `good_tokens`, or None if it has been lowered since."""
    current_rate = stats.learning_rate or 0.0
    change_tokens, old_rate = _find_last_rate_change(stats)
    if 0 < old_rate < current_rate:
        return old_rate
    if not current_rate or change_tokens > good_tokens:
        return None
    return float(f"{current_rate / LR_DIVISOR:.2g}")


def _suggest_rollback(stats: NodeStatistics, good_tokens: int) -> int | None:
    """Return the tokens of the last good point or of a later rise of the rate. None if nothing has followed them."""
    change_tokens, old_rate = _find_last_rate_change(stats)
    was_raised = old_rate < (stats.learning_rate or 0.0)
    has_bad_point_before = any(good_tokens < point.num_tokens <= change_tokens for point in stats.validation_curve)
    if was_raised and not has_bad_point_before:
        good_tokens = max(good_tokens, change_tokens)
    return good_tokens if 0 < good_tokens < stats.num_tokens + stats.num_banned_tokens else None
