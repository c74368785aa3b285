"""The folders in which each system expects a program's settings, data and temporary files."""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path

import platformdirs

CACHE_VARIABLE = "SPIKEMESH_CACHE"


def get_config_folder() -> Path:
    """Return the user's folder for spikemesh's settings, which may not exist yet. On Linux it is in `~/.config`."""
    return platformdirs.user_config_path("spikemesh", appauthor=False)


def get_data_folder() -> Path:
    """Return the user's folder for spikemesh's data, which may not exist yet. On Linux it is in `~/.local/share`."""
    return platformdirs.user_data_path("spikemesh", appauthor=False)


def get_cache_folder() -> Path:
    """Return the user's folder for results that can be computed again. On Linux it is in `~/.cache`."""
    return Path(os.environ.get(CACHE_VARIABLE) or platformdirs.user_cache_path("spikemesh", appauthor=False))


def get_temp_folder() -> Path:
    """Return a folder for large temporary files: `TMPDIR` if it is set, and otherwise one on a disk."""
    if os.environ.get("TMPDIR"):
        return Path(os.environ["TMPDIR"])
    if sys.platform == "linux" and os.access("/var/tmp", os.W_OK):  # /tmp is often backed by memory.
        return Path("/var/tmp")
    return Path(tempfile.gettempdir())
