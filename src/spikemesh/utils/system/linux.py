"""Access to the C library and `/proc` of Linux. On other systems, both look empty."""

from __future__ import annotations

import ctypes
import sys
from functools import cache
from pathlib import Path
from typing import Any


@cache
def find_libc_function(name: str) -> Any:
    """Return a function of the Linux C library, or None if it is missing or this is another system."""
    return getattr(ctypes.CDLL(None, use_errno=True), name, None) if sys.platform == "linux" else None


def read_proc(name: str) -> str:
    """Return the contents of `/proc/<name>`, or an empty string on a system without it."""
    if sys.platform != "linux":
        return ""
    try:
        return Path("/proc", name).read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
