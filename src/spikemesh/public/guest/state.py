"""The states of a guest. It applies for a slot, waits and trains.

    Idle -> Applying -> Training
               |           ^
               v           |
            Starting ------+

Only a newcomer passes through `Starting`. A guest returns to `Applying` if no aggregator answers.
It goes from any state to `Waiting` if there is an obstacle, and to `Idle` if it stops training.
`Guest._choose_state` has the rules. Each state is immutable, so the training loop's thread can read it at any time.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class Obstacle(StrEnum):
    """Why a guest may not train."""

    UNREACHABLE = "unreachable"
    """No aggregator answers."""
    OTHER_VERSION = "other version"
    """No aggregator answers, and one of them uses another minor version of spikemesh."""
    FULL = "full"
    """No aggregator has a free slot."""
    UNAPPROVED = "unapproved"
    """The admin has not approved this guest, or has withdrawn the approval."""
    BEHIND = "behind"
    """The guest lacks several aggregates. Pausing also slows a run down to what its aggregator can upload."""
    UNDELIVERED = "undelivered"
    """No aggregator has finished downloading the oldest fragment in the outbox."""
    UNUSED = "unused"
    """No aggregator uses the guest's updates."""


@dataclass(frozen=True)
class Idle:
    """The node does not train as a guest, and leaves its slot to others."""


@dataclass(frozen=True)
class Applying:
    """The guest asks for a slot, and has no answer yet. It may train meanwhile, but sends nothing new."""


@dataclass(frozen=True)
class Starting:
    """A newcomer has a slot, and keeps it while it downloads the model and starts its trainer."""


@dataclass(frozen=True)
class Waiting:
    """Training is paused, and resumes by itself once the obstacle is gone."""

    obstacle: Obstacle


@dataclass(frozen=True)
class Training:
    """The guest has a slot.

    Attributes:
        due_s: For each fragment, the `Clock.boottime_s` at which it is due. That is infinite while it is in the outbox.
    """

    due_s: tuple[float, ...]


State = Idle | Applying | Starting | Waiting | Training
