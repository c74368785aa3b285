"""Decide when training is paused: on request, outside the configured hours, on battery, or while the machine is busy.

The reason for a pause is a `Notice`. It is a warning, so that a training script which stands still says why.

A paused node keeps serving its peers. A requested pause is stored as `pause.json` in the node's folder, so any process
can request a pause at any time, and the pause survives restarts.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
from msgspec import Meta

from spikemesh.notices import Code, Notice
from spikemesh.run.config.parsing import MAX_DURATION_S, find_next_start, format_timestamp
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import read_file, remove_file
from spikemesh.utils.system.power import is_on_battery
from spikemesh.utils.typed_values import parse_hours
from spikemesh.utils.units import quote_path

if TYPE_CHECKING:
    from spikemesh.run.idle import IdleDetector

FILE_NAME = "pause.json"
YEAR_3000_S = 32_503_680_000

PUBLIC_BAN_HINT = "If you think that this is a mistake, ask the run's organizer."

BATTERY_PERIOD_S = 5.0
"""How often to ask for the battery's state, which can take longer than a small model's step."""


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

    def describe(self, folder: Path, now_s: float) -> Notice:
        """Return the notice that the node in `folder` is paused, as in `training is paused since 14:02 until 16:02`."""
        until = "" if self.for_s is None else f" until {format_timestamp(self.since_s + self.for_s, now_s)}"
        return Notice.warning(
            Code.PAUSED_ON_REQUEST,
            f"training is paused since {format_timestamp(self.since_s, now_s)}{until}",
            hint=f"To continue, run `spikemesh resume {quote_path(folder)}`.",
            since_s=self.since_s,
            for_s=self.for_s,
        )


def read_pause(folder: Path, now_s: float) -> Pause | None:
    """Return the pause that is in effect for the node in `folder`, or None."""
    with contextlib.suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):
        pause = msgspec.json.decode(read_file(folder / FILE_NAME), type=Pause)
        return None if pause.is_expired(now_s) else pause
    return None


def write_pause(folder: Path, pause: Pause | None) -> None:
    """Save a pause for the node in `folder`, or end the current one if `pause` is None."""
    path = folder / FILE_NAME
    if pause is not None:
        write_file_atomic(path, msgspec.json.encode(pause))
        return
    with os_errors("removing", path):
        remove_file(path, missing_ok=True)


class PausePolicy:
    """Pauses training on the user's request, outside `hours` (such as "22-7"), on battery, or on a busy machine."""

    def __init__(
        self,
        folder: Path,
        hours: str = "",
        idle: IdleDetector | None = None,
        now_s: Callable[[], float] = time.time,
        *,
        pause_on_battery: bool = False,
    ) -> None:
        self._folder = folder
        self._hours = parse_hours(hours) if hours else ()
        self._idle = idle
        self._now_s = now_s
        self._pause_on_battery = pause_on_battery
        self._battery_read_at_s = -math.inf
        self._was_on_battery = False

    def get_reason(self) -> Notice | None:
        """Return why training is paused, or None if it may run. Call this between steps."""
        now_s = self._now_s()
        if (pause := read_pause(self._folder, now_s)) is not None:
            return pause.describe(self._folder.absolute(), now_s)
        if self._hours and (start := find_next_start(self._hours, now_s)) is not None:
            return Notice.warning(Code.PAUSED_OUTSIDE_HOURS, f"training is paused until {start}", next_start=start)
        if self._pause_on_battery and self._is_on_battery(now_s):
            hint = "Plug it in, or start the node with --set pause-on-battery=false."
            return Notice.warning(
                Code.PAUSED_ON_BATTERY, "training is paused while the machine is on battery", hint=hint
            )
        if self._idle is not None and (part := self._idle.find_busy_part()):
            text = f"training is paused while another program uses the {part}"
            hint = "It resumes a minute after that has ended."
            if part == "GPU":
                hint += " To train regardless, start the node with --set yield-gpu=false."
            return Notice.warning(Code.PAUSED_WHILE_BUSY, text, hint=hint, part=part)
        return None

    def _is_on_battery(self, now_s: float) -> bool:
        if abs(now_s - self._battery_read_at_s) >= BATTERY_PERIOD_S:  # The clock may have been set back.
            self._was_on_battery = is_on_battery()
            self._battery_read_at_s = now_s
        return self._was_on_battery


def find_role_pause(role: str, folder: Path, *, is_public: bool) -> Notice | None:
    """Return why the node in `folder` cannot train with this role, or None if it can."""
    hint = "Ask the run's admin for a new ticket with an invite."
    match role:
        case "follower":
            cause = "because this node's ticket has no invite"
        case "revoked":
            cause = "because the admin has revoked this node's invite"
        case "invited":
            cause = "until this node receives the admin's confirmation of its invite"
            hint = ""
        case "banned":
            cause = "because the admin has banned this node"
            command = f"spikemesh config {quote_path(folder)} --new-identity"
            hint = PUBLIC_BAN_HINT if is_public else f"Get a new ticket, and replace the node's key with `{command}`."
        case _:
            return None
    return Notice.warning(Code.PAUSED_NOT_MEMBER, f"training is paused {cause}", hint=hint, role=role)
