"""Helpers for tests that need special capabilities. Without one, a test is skipped locally and fails in CI."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

import pytest

REQUIRE_VARIABLE = "SPIKEMESH_REQUIRE_CHAOS"
FAULTS_SOURCE = Path(__file__).parent / "swarm" / "store" / "faults.c"


def skip_unsupported(reason: str) -> NoReturn:
    """Skip the test, or fail it in CI. `reason` completes a sentence that starts with "this machine"."""
    if os.environ.get(REQUIRE_VARIABLE):
        pytest.fail(f"{REQUIRE_VARIABLE} is set, and this machine {reason}")
    pytest.skip(f"this machine {reason}")


@contextmanager
def small_disk(mount_point: Path, size: str = "3m") -> Iterator[Path]:
    """Mount a small tmpfs, for tests of a full disk."""
    command = ["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", mount_point]
    if shutil.which("mount") is None or subprocess.run(command, capture_output=True).returncode:
        skip_unsupported("may not mount a tmpfs")
    try:
        yield mount_point
    finally:
        subprocess.run(["umount", "-l", mount_point], check=True)


def make_read_only(disk: Path) -> None:
    subprocess.run(["mount", "-o", "remount,ro", disk], check=True)


def faults_library(folder: Path) -> Path:
    """Compile `faults.c` into `folder` and return the library, for use with LD_PRELOAD."""
    compiler = shutil.which("gcc") or shutil.which("cc")
    if compiler is None or sys.platform != "linux":
        skip_unsupported("needs Linux and a C compiler for faults")
    library = folder / "faults.so"
    subprocess.run([compiler, "-shared", "-fPIC", "-o", library, FAULTS_SOURCE, "-ldl"], check=True)
    return library
