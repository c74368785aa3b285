"""Decide when training is paused: on request, outside the configured hours, or while the machine is busy.

A paused node keeps serving its peers. A requested pause is stored as `pause.json` in the node's folder, so any process
can request a pause at any time, and the pause survives restarts.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, assert_never

import msgspec
from msgspec import Meta

from spikemesh.advice import Remedy, Task
from spikemesh.run.config.parsing import MAX_DURATION_S, find_next_start, format_timestamp, parse_hours
from spikemesh.run.monitor import pause_reasons as pauses
from spikemesh.run.monitor.pause_reasons import PauseReason
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.os_errors import os_errors

if TYPE_CHECKING:
    from spikemesh.run.idle import IdleDetector

FILE_NAME = "pause.json"
YEAR_3000_S = 32_503_680_000

ROLE_PHRASES = {
    "follower": "because this node's ticket has no invite",
    "invited": "until this node receives the admin's confirmation of its invite",
    "revoked": "because the admin has revoked this node's invite",
    "banned": "because the admin has banned this node",
}


class Pause(msgspec.Struct, frozen=True):
    """A requested pause that starts at Unix time `since_s` and lasts `for_s` seconds, or until resumed if None."""

    since_s: Annotated[float, Meta(ge=0, lt=YEAR_3000_S)]
    for_s: float | None = None

    def __post_init__(self) -> None:
        if self.for_s is not None and not 0 < self.for_s <= MAX_DURATION_S:
            raise ValueError(f"expected a pause of more than 0 seconds and at most 366 days, got {self.for_s}")

    def is_expired(self, now_s: float) -> bool:
        """Return whether the pause is over.

        The pause is also over if the system clock was set back to at least `for_s` seconds before the pause began.
        Without this rule, setting the clock back by a year would prolong the pause by a year.
        """
        return self.for_s is not None and abs(now_s - self.since_s) >= self.for_s

    def describe(self, now_s: float) -> str:
        """Return a phrase that follows the word "paused", such as `since 14:02 until 16:02`."""
        until = "" if self.for_s is None else f" until {format_timestamp(self.since_s + self.for_s, now_s)}"
        return f"since {format_timestamp(self.since_s, now_s)}{until}"


def read_pause(folder: Path, now_s: float) -> Pause | None:
    """Return the pause that is in effect for the node in `folder`, or None."""
    with contextlib.suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):
        pause = msgspec.json.decode((folder / FILE_NAME).read_bytes(), type=Pause)
        return None if pause.is_expired(now_s) else pause
    return None


def write_pause(folder: Path, pause: Pause | None) -> None:
    """Save a pause for the node in `folder`, or end the current one if `pause` is None."""
    path = folder / FILE_NAME
    if pause is not None:
        write_file_atomic(path, msgspec.json.encode(pause))
        return
    with os_errors("removing", path):
        path.unlink(missing_ok=True)


class PausePolicy:
    """Pauses training on the user's request, outside `hours` (such as "22-7"), or while `idle` finds the CPU busy."""

    def __init__(
        self, folder: Path, hours: str = "", idle: IdleDetector | None = None, now_s: Callable[[], float] = time.time
    ) -> None:
        self._folder = folder
        self._hours = parse_hours(hours) if hours else ()
        self._idle = idle
        self._now_s = now_s

    def get_reason(self) -> PauseReason | None:
        """Return why training is paused, or None if it may run. Call this between steps."""
        now_s = self._now_s()
        if (pause := read_pause(self._folder, now_s)) is not None:
            return pauses.Requested(pause.since_s, pause.for_s)
        if self._hours and (start := find_next_start(self._hours, now_s)) is not None:
            return pauses.OutsideHours(start)
        if self._idle is not None and self._idle.is_busy():
            return pauses.MachineBusy()
        return None


def describe_pause(reason: PauseReason, now_s: float) -> str:
    """Return a phrase that follows the word "paused", such as `until 22:00`."""
    match reason:
        case pauses.Requested():
            return Pause(reason.since_s, reason.for_s).describe(now_s)
        case pauses.OutsideHours():
            return f"until {reason.next_start}"
        case pauses.MachineBusy():
            return "while the machine is busy"
        case pauses.NotMember():
            return ROLE_PHRASES[reason.role]
        case pauses.BudgetFull():
            return "because this node's disk budget is full of updates that no sealer has sealed yet"
        case pauses.AwaitingVerdict():
            phrase = "until a sealer validates the last update"
            detail = reason.answer if reason.is_sealer_reachable else "none is reachable"
            return f"{phrase} ({detail})" if detail else phrase
        case _:
            assert_never(reason)


def get_pause_remedies(reason: PauseReason, folder: str | Path) -> list[Remedy]:
    """Return what the user can do to end a pause of the node in `folder`."""
    match reason:
        case pauses.Requested():
            return [Remedy("continue", Task.RESUME, path=folder)]
        case pauses.NotMember(role="follower" | "revoked"):
            return [Remedy("ask the run's admin for a new ticket with an invite")]
        case pauses.NotMember(role="banned"):
            return [Remedy("get a new ticket and replace the node's key", Task.NEW_IDENTITY, path=folder)]
        case pauses.BudgetFull():
            return [Remedy("wait until a sealer is back"), Remedy("raise the budget", keep_gb=...)]
    return []
