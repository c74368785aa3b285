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
    if sys.platform == "linux":
        return _is_linux_on_battery()
    import psutil

    try:
        battery = psutil.sensors_battery()
    except (OSError, RuntimeError):
        return False
    return battery is not None and battery.power_plugged is False  # None means unknown.


def _is_linux_on_battery() -> bool:
    """psutil would take a wireless mouse's battery for the machine's, and finds a charger only if it is named AC."""
    supplies = [supply for supply in POWER_SUPPLIES.glob("*") if _read_attribute(supply, "scope") != "Device"]
    batteries = [supply for supply in supplies if _read_attribute(supply, "type") == "Battery"]
    # Under full load, many laptops draw on the battery even while they are plugged in.
    is_plugged = any(_read_attribute(supply, "online") not in ("", "0") for supply in {*supplies} - {*batteries})
    return not is_plugged and any(_read_attribute(battery, "status") == "Discharging" for battery in batteries)


def _read_attribute(supply: Path, name: str) -> str:
    try:
        return (supply / name).read_text("ascii", errors="replace").strip()
    except OSError:
        return ""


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
