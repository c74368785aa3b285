"""Build an expensive fixture once for all pytest-xdist workers, each of which would otherwise build its own."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from spikemesh.utils.system.files import try_lock
from testbed.hang import POLL_S


def build_once(tmp_path_factory: pytest.TempPathFactory, name: str, build: Callable[[Path], None]) -> Path:
    """Return a folder that `build` has filled. Tests must copy it before they change anything in it."""
    root = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        root = root.parent  # The workers' temporary folders are inside the session's.
    folder = root / name
    done = root / f"{name}.done"
    with (root / f"{name}.lock").open("w") as lock:
        while not try_lock(lock.fileno()):
            time.sleep(POLL_S)
        if not done.exists():
            shutil.rmtree(folder, ignore_errors=True)  # Another worker's attempt may have failed.
            folder.mkdir()
            build(folder)
            done.touch()
    return folder
