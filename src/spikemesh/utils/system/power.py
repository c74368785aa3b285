"""Whether the machine runs on its battery, and how to keep it from going to sleep."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

POWER_VARIABLE = "SPIKEMESH_POWER"
"""If this is "mains" or "battery", it replaces what the system reports."""

POWER_SUPPLIES = Path("/sys/class/power_supply")
POLL_S = 1.0


def is_on_battery() -> bool:
    """Return whether the machine is certainly not on mains power."""
    if os.environ.get(POWER_VARIABLE) in ("mains", "battery"):
        return os.environ[POWER_VARIABLE] == "battery"
    import psutil

    try:
        if sys.platform == "linux" and not _has_own_battery():
            return False
        battery = psutil.sensors_battery()
    except (OSError, ValueError, RuntimeError):
        return False
    return battery is not None and battery.power_plugged is False  # None means unknown.


def _has_own_battery() -> bool:
    """Return whether Linux lists a battery of the machine itself. psutil would also take that of a wireless mouse."""
    for supply in POWER_SUPPLIES.iterdir():
        scope = supply / "scope"
        is_peripheral = scope.exists() and scope.read_bytes().strip() == b"Device"
        if (supply / "type").read_bytes().strip() == b"Battery" and not is_peripheral:
            return True
    return False


@contextlib.contextmanager
def keep_awake(is_needed: Callable[[], bool]) -> Iterator[None]:
    """During the block, keep the machine from sleeping whenever `is_needed()`, which another thread polls.

    The screen may still turn off. Where this is impossible, as on Linux without a desktop, nothing happens.
    """
    has_ended = threading.Event()

    def watch() -> None:
        while not has_ended.wait(POLL_S):
            if is_needed():
                import wakepy

                # It raises RuntimeError if the desktop that it has asked to stay awake is gone by the end.
                with contextlib.suppress(RuntimeError), wakepy.keep.running(on_fail="pass"):
                    while not has_ended.wait(POLL_S) and is_needed():
                        pass

    # wakepy can block for seconds, and must be entered and left by the same thread.
    threading.Thread(target=watch, name="keep awake", daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()
