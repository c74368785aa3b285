"""Describe the admin's changes to a run's settings, and say what to do after a spike in the validation loss."""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache

from spikemesh.notices import Code, Notice
from spikemesh.run.monitor.statistics import NodeStatistics, SettingsChange
from spikemesh.swarm.crdt import Roster, Settings
from spikemesh.utils.units import format_tokens

MAX_LISTED_CHANGES = 100

SPIKE_RATIO = 1.05
"""A validation loss of this many times the best one is a spike."""
GOOD_RATIO = 1.01
"""A rollback returns to the last point within this ratio of the best one, which on a plateau may be far older."""
LR_DIVISOR = 3


def iter_changes(old: Settings, new: Settings) -> Iterator[str]:
    """Yield a phrase such as `learning rate 0.01` for each setting that differs."""
    if new.budget_tokens is not None and new.budget_tokens != old.budget_tokens:
        yield f"budget {format_tokens(new.budget_tokens)} tokens"
    if new.learning_rate is not None and new.learning_rate != old.learning_rate:
        yield f"learning rate {new.learning_rate:g}"
    if new.round_s is not None and new.round_s != old.round_s:
        yield f"rounds of {new.round_s:g} s"
    if new.round_tokens is not None and new.round_tokens != old.round_tokens:
        yield f"members' rounds of {format_tokens(new.round_tokens)} tokens"
    if new.dataset != old.dataset:
        yield "new dataset"


@lru_cache(maxsize=1)  # A node asks twice a second.
def list_changes(roster: Roster) -> tuple[SettingsChange, ...]:
    """Return the newest changes of the settings, oldest first, each with its place on the validation curve."""
    resets = [body for body in roster.iter_bodies() if body.reset is not None]
    old = Settings.initial(roster.genesis)
    changes = []
    for body, steering in roster.steerings:
        new = old.apply(steering.changes)
        # A later rollback keeps the settings, which then apply from the point that it has returned to.
        later_tokens = [reset.num_tokens for reset in resets if reset.seq > body.seq]
        change = SettingsChange(
            number=steering.number,
            num_tokens=min([body.num_tokens, *later_tokens]),
            text=", ".join(iter_changes(old, new)),
            old_learning_rate=None if new.learning_rate == old.learning_rate else old.learning_rate,
            has_new_dataset=new.dataset != old.dataset,
        )
        if new != old:
            changes.append(change)
        old = new
    return tuple(changes[-MAX_LISTED_CHANGES:])


def find_spike(stats: NodeStatistics) -> Notice | None:
    """Return the commands that undo a spike in the validation loss, if the curve ends in one."""
    # The validation set is from the first dataset, so another one can raise its loss without any fault.
    start_tokens = max((change.num_tokens for change in stats.changes if change.has_new_dataset), default=0)
    points = [point for point in stats.validation_curve if point.num_tokens > start_tokens]
    if not points:
        return None
    best = min(point.bits_per_byte for point in points)
    latest = points[-1].bits_per_byte
    if latest <= SPIKE_RATIO * best:
        return None

    good = [point for point in points if point.bits_per_byte <= GOOD_RATIO * best][-1]
    hint = f"return to the better model with `spikemesh admin rollback FOLDER --to-tokens {good.num_tokens}`."
    learning_rate = suggest_learning_rate(stats, good.num_tokens)
    if learning_rate is not None:  # In the other order, the workers would repeat the spike between the two commands.
        hint = f"lower the learning rate with `spikemesh admin steer FOLDER --lr {learning_rate:g}`, and then {hint}"
    return Notice.warning(
        Code.VALIDATION_LOSS_SPIKED,
        f"the validation loss has risen to {latest:.3f} bpb, from {good.bits_per_byte:.3f} bpb after "
        f"{format_tokens(good.num_tokens)} tokens",
        hint=f"The admin can {hint}",
        to_tokens=good.num_tokens,
        learning_rate=learning_rate,
    )


def suggest_learning_rate(stats: NodeStatistics, good_tokens: int) -> float | None:
    """Return a lower rate for a run that was last well after `good_tokens`, or None if it has been lowered since."""
    current = stats.learning_rate
    if not current:
        return None
    for change in reversed(stats.changes):
        if change.old_learning_rate is None:
            continue
        if 0 < change.old_learning_rate < current:
            return change.old_learning_rate
        if change.num_tokens > good_tokens:
            return None
        break
    return float(f"{current / LR_DIVISOR:.2g}")
