"""Helpers for tests that need special capabilities. Without one, a test is skipped locally and fails in CI.

On Windows, a test may be skipped only for a POSIX feature that it names, with `needs_posix` or `require_posix`.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NoReturn

import pytest

REQUIRE_VARIABLE = "SPIKEMESH_REQUIRE_CHAOS"
FAULTS_SOURCE = Path(__file__).parent / "faults.c"

IS_WINDOWS = sys.platform == "win32"
ODD_LETTER = "ü" if IS_WINDOWS else "\udcff"
"""For a file's name: a byte that is not UTF-8, where the system allows that."""

POSIX_SKIP_PREFIX = "needs POSIX: "
POSIX_FEATURES = {
    "/proc",
    "LD_PRELOAD",
    "Unix build tools",
    "a POSIX shell",
    "device files",
    "direct I/O",
    "fcntl",
    "file names of arbitrary bytes",
    "fork",
    "glibc",
    "hard links",
    "mounts",
    "named pipes",
    "namespaces",
    "permission bits",
    "pseudo-terminals",
    "renaming open folders",
    "resource limits",
    "signals",
    "symbolic links",
}


def needs_posix(feature: str) -> pytest.MarkDecorator:
    """Return a mark that skips a test on Windows, which lacks `feature`, one of `POSIX_FEATURES`."""
    assert feature in POSIX_FEATURES, f"{feature!r} is not in POSIX_FEATURES"
    return pytest.mark.skipif(IS_WINDOWS, reason=POSIX_SKIP_PREFIX + feature)


def require_posix(feature: str) -> None:
    """Skip like `needs_posix`, from a fixture or a helper, or before an import that fails on Windows."""
    __tracebackhide__ = True  # The skip is reported at the caller's line.
    assert feature in POSIX_FEATURES, f"{feature!r} is not in POSIX_FEATURES"
    if IS_WINDOWS:
        pytest.skip(POSIX_SKIP_PREFIX + feature, allow_module_level=True)


def skip_unsupported(reason: str) -> NoReturn:
    """Skip the test, or fail it in CI. `reason` completes a sentence that starts with "this machine"."""
    if os.environ.get(REQUIRE_VARIABLE):
        pytest.fail(f"{REQUIRE_VARIABLE} is set, and this machine {reason}")
    pytest.skip(f"this machine {reason}")


def count_open_files() -> int:
    """Count this process's file descriptors, among the first few hundred. psutil cannot do that on Windows."""
    count = 0
    for fd in range(512):
        with suppress(OSError):
            os.fstat(fd)
            count += 1
    return count


@contextmanager
def small_disk(mount_point: Path, size: str = "3m") -> Iterator[Path]:
    """Mount a small tmpfs, for tests of a full disk."""
    require_posix("mounts")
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
    require_posix("LD_PRELOAD")
    compiler = shutil.which("gcc") or shutil.which("cc")
    if compiler is None or sys.platform != "linux":
        skip_unsupported("needs Linux and a C compiler for faults")
    library = folder / "faults.so"
    subprocess.run([compiler, "-shared", "-fPIC", "-o", library, FAULTS_SOURCE, "-ldl"], check=True)
    return library
