"""When a volunteer's node does not train: it was told to pause, its hours are over, or others use the machine.

It goes on serving others. What it was told is a file in its folder, which any program may write at any time, and which
is there when the node comes back.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
from msgspec import Meta

from spikemesh.files import write_file_atomic
from spikemesh.files.os_errors import os_errors
from spikemesh.run.config.parsing import MAX_DURATION_S, find_next_start, format_timestamp, parse_hours

if TYPE_CHECKING:
    from spikemesh.run.idle import IdleDetector

FILE_NAME = "pause.json"
YEAR_3000_S = 32_503_680_000


class Pause(msgspec.Struct, frozen=True):
    """Since when, in seconds since 1970, and for how long; None is until somebody says otherwise."""

    since_s: Annotated[float, Meta(ge=0, lt=YEAR_3000_S)]
    for_s: Annotated[float, Meta(gt=0, le=MAX_DURATION_S)] | None = None

    def is_expired(self, now_s: float) -> bool:
        """A clock that was set back by years must not make it last for years: it is over when nobody can tell."""
        return self.for_s is not None and abs(now_s - self.since_s) >= self.for_s

    def describe(self, now_s: float) -> str:
        """As it goes on after "paused"."""
        until = "" if self.for_s is None else f" until {format_timestamp(self.since_s + self.for_s, now_s)}"
        return f"since {format_timestamp(self.since_s, now_s)}{until}"


def read_pause(folder: Path, now_s: float) -> Pause | None:
    """What the node of this folder was told; None if it may train."""
    with contextlib.suppress(OSError, msgspec.DecodeError):
        pause = msgspec.json.decode((folder / FILE_NAME).read_bytes(), type=Pause)
        return None if pause.is_expired(now_s) else pause
    return None


def write_pause(folder: Path, pause: Pause | None) -> None:
    """None ends it."""
    path = folder / FILE_NAME
    if pause is not None:
        write_file_atomic(path, msgspec.json.encode(pause))
        return
    with os_errors("removing", path):
        path.unlink(missing_ok=True)


class PausePolicy:
    """All reasons of one node."""

    def __init__(
        self, folder: Path, hours: str = "", idle: IdleDetector | None = None, now_s: Callable[[], float] = time.time
    ) -> None:
        self._folder, self._hours, self._idle, self._now_s = folder, parse_hours(hours) if hours else (), idle, now_s

    def get_reason(self) -> str:
        """Why training pauses now, as it goes on after "paused"; empty while it does not. To be asked between steps."""
        now_s = self._now_s()
        if (pause := read_pause(self._folder, now_s)) is not None:
            return pause.describe(now_s)
        if self._hours and (start := find_next_start(self._hours, now_s)) is not None:
            return f"until {start}"
        return "while others use this machine" if self._idle is not None and self._idle.is_busy() else ""
