"""Read a run's settings, and find the target of a rollback to a point of the validation curve."""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

from spikemesh.errors import ModerationError, StoreCorrupt
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_records
from spikemesh.run.monitor.statistics import SettingsChange
from spikemesh.run.monitor.steering import list_changes
from spikemesh.run.restore.file import read_point_records
from spikemesh.run.restore.points import list_points
from spikemesh.swarm.crdt import Genesis, RecordSet, Update
from spikemesh.swarm.crdt.aggregates import compute_round_s
from spikemesh.swarm.crdt.moderation import Rollback, decide
from spikemesh.swarm.store import get_blob_path


class RunSettings(msgspec.Struct, frozen=True, kw_only=True):
    """A run's progress and current settings.

    A run that is trained with `attach` has no settings, so they are None.

    Attributes:
        num_tokens: The number of tokens that count toward the budget, as far as this node knows.
        budget_tokens: The number at which all workers stop.
        learning_rate: The peak of the schedule.
        round_s: The length of a guest's round in seconds. None in a private run.
        round_steps: The number of steps in a member's round.
        is_closed: Whether a new guest needs an approval, because the run is not open to an unlimited number.
        apply_at: Where volunteers should post their codes, or "".
        changes: What the admin has changed, oldest first.
    """

    num_tokens: int
    budget_tokens: int | None
    learning_rate: float | None
    round_s: float | None
    round_steps: int | None
    is_closed: bool
    apply_at: str
    changes: tuple[SettingsChange, ...]


def read_settings(folder: RunFolder) -> RunSettings:
    records = read_records(folder.path)
    roster = records.roster
    settings = roster.settings
    round_tokens = settings.round_tokens
    return RunSettings(
        num_tokens=records.num_tokens,
        budget_tokens=settings.budget_tokens,
        learning_rate=settings.learning_rate,
        round_s=compute_round_s(roster) if roster.genesis.is_public else None,
        round_steps=None if round_tokens is None else round_tokens // count_step_tokens(roster.genesis),
        is_closed=roster.genesis.is_public and not roster.guest_list.door.admits_all,
        apply_at=settings.apply_at or "",
        changes=list_changes(roster),
    )


def count_step_tokens(genesis: Genesis) -> int:
    """Return the number of tokens in one step, or 1 if the run does not say."""
    num_steps = genesis.train.get("inner_steps")
    if genesis.round_tokens is None or not isinstance(num_steps, int) or not 0 < num_steps <= genesis.round_tokens:
        return 1
    return genesis.round_tokens // num_steps


def find_rollback_target(folder: RunFolder, num_tokens: int) -> str | Path:
    """Return the id of the first update beyond `num_tokens`, or a restore point if this node cannot subtract that far.

    Raises:
        ModerationError: If the model has no more tokens than that, or if this node cannot return so far at all.
    """
    records = read_records(folder.path)
    remaining_tokens = records.num_merged_tokens
    if remaining_tokens <= num_tokens:
        raise ModerationError(f"the model has only {remaining_tokens:,} tokens, so there is nothing to roll back.")

    def has_delta(update: Update) -> bool:
        return get_blob_path(folder.path / "blobs", update.delta_hash).exists()

    for record in records.iter_newest(len(records)):
        if not record.share:
            continue
        if not has_delta(record.body):
            break
        remaining_tokens -= record.body.num_tokens
        if remaining_tokens <= num_tokens:
            # The rollback also removes the earlier aggregates of the rounds that it reaches.
            removed = records.iter_gained(decide(records, Rollback(record.id)).records)
            if all(has_delta(other.body) for other in removed if other.share):
                return record.id.hex()
            break
    return _find_restore_point(folder, records, num_tokens)


def _find_restore_point(folder: RunFolder, records: RecordSet, num_tokens: int) -> Path:
    for point in reversed(list_points(folder.path)):
        with contextlib.suppress(ModerationError, StoreCorrupt):
            saved = read_point_records(point.path, records.roster.genesis)
            # A point from before an earlier removal would bring the removed updates back.
            if saved.num_merged_tokens <= num_tokens and not any(saved.iter_gained(records)):
                return point.path
    raise ModerationError(
        f"this node has neither the deltas nor a restore point to return to {num_tokens:,} tokens.",
        hint="Ask a worker for a restore point, which `spikemesh status` lists, and pass that file.",
    )
