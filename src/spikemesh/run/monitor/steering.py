"""Describe the admin's changes to a run's settings, for the log and for the marks on the validation curve."""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache

from spikemesh.run.monitor.statistics import SettingsChange
from spikemesh.swarm.crdt import Roster, Settings
from spikemesh.swarm.crdt.guest_list import Door
from spikemesh.utils.units import ID_DIGITS, format_count, format_tokens

MAX_LISTED_CHANGES = 100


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
    if new.door is not None and new.door != old.door:
        yield _describe_door(new.door)
    if new.apply_at != old.apply_at:
        yield "new place to apply at"
    for key in sorted(set(old.unlimited_guests or ()) ^ set(new.unlimited_guests or ())):
        verb = "lifted" if key in (new.unlimited_guests or ()) else "restored"
        yield f"limit of {key.hex()[:ID_DIGITS]} {verb}"


def _describe_door(door: Door) -> str:
    if not door.is_open:
        return "closed to new keys"
    text = "open to new keys" if door.max_guests is None else f"open to {format_count(door.max_guests, 'new key')}"
    return text if door.until_s is None else f"{text} for a limited time"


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
