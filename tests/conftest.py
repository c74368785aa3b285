"""Shared test settings. Hypothesis draws the same examples on every run and prints how to reproduce a failure."""

from __future__ import annotations

import atexit
import ctypes
import gc
import os
import shutil
import signal
import stat
import sys
import tempfile
import threading
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import TypeVar

import pytest
from hypothesis import HealthCheck, settings

from testbed.machine import IS_WINDOWS, POSIX_SKIP_PREFIX

collect_ignore = ["windows"]  # These tests need Wine. `make test-windows` names them, which overrides this.

Report = TypeVar("Report", pytest.TestReport, pytest.CollectReport)

settings.register_profile(
    "spikemesh",
    derandomize=True,
    deadline=None,
    print_blob=True,
    database=None,
    max_examples=60,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)
settings.load_profile("spikemesh")

# A shell starts background jobs with SIGINT ignored, and every process that a test starts would inherit that.
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN and threading.current_thread() is threading.main_thread():
    signal.signal(signal.SIGINT, signal.default_int_handler)

if IS_WINDOWS:
    import _winapi

    del _winapi.CopyFile2  # Wine 8 aborts in this call. Without it, `shutil.copytree` copies the bytes itself.

# Wine starts its desktop process when a program first needs it, as iroh does. If that program is a subprocess, the
# desktop inherits its pipes, and a test would wait forever for the end of the output.
if IS_WINDOWS:
    ctypes.WinDLL("user32").GetDesktopWindow()


def fsync_only_special_files(fd: int, fsync: Callable[[int], None] = os.fsync) -> None:
    """Do nothing for a file or a folder. Pipes, devices and closed files fail as they do with `os.fsync`."""
    if stat.S_IFMT(os.fstat(fd).st_mode) not in (stat.S_IFREG, stat.S_IFDIR):
        fsync(fd)


# Only a power cut could tell the difference, and the tests of power cuts record the calls of their own processes.
# On Windows, the call also fails for a file that is not open for writing, so it must stay.
if not IS_WINDOWS:
    os.fsync = fsync_only_special_files

# Tests must neither find the developer's admin keys, nodes and model files, nor leave their own in the home folder.
for variable in ("SPIKEMESH_ADMIN_KEYS", "SPIKEMESH_NODES", "SPIKEMESH_FAMILIES", "SPIKEMESH_CACHE", "XDG_CONFIG_HOME"):
    os.environ[variable] = tempfile.mkdtemp(prefix="spikemesh-")
    atexit.register(shutil.rmtree, os.environ[variable], ignore_errors=True)

os.environ["BROWSER"] = "none"  # The first `join` on a desktop would open its dashboard.

# No test may contact the public relays. The processes that a test starts inherit this.
os.environ["SPIKEMESH_PUBLIC_RELAYS"] = "none"

# Nodes would pause on a laptop that is unplugged.
os.environ["SPIKEMESH_POWER"] = "mains"

# The pytest-xdist workers already use all cores. This must be set before torch is imported, also in subprocesses.
if "PYTEST_XDIST_WORKER" in os.environ:
    os.environ.setdefault("OMP_NUM_THREADS", "1")


@pytest.fixture
def emulated_t4() -> Iterator[None]:
    """Let the fused operations take CPU tensors. Their kernels are compiled for a T4 and run in the PTX emulator."""
    from tests.support.ptx import emulate  # It imports torch, which most tests do not need.

    with emulate(75):
        yield


def is_long_file(path: Path) -> bool:
    """Return whether a test file has the line that marks all of its tests as long."""
    return path.match("test_*.py") and "pytestmark = pytest.mark.long" in path.read_text("utf-8").splitlines()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep `make test` from importing a file whose tests are all long, because its imports can take many seconds."""
    if config.getoption("markexpr") == "not long" and is_long_file(collection_path):
        return True
    return None  # Let pytest decide.


def pytest_pycollect_makemodule(module_path: Path, parent: pytest.Collector) -> pytest.Module:
    """Mark every file that `make test` ignores, so that `make test-long` runs it even if it reassigns `pytestmark`."""
    module = pytest.Module.from_parent(parent, path=module_path)
    if is_long_file(module_path):
        module.add_marker("long")
    return module


def reject_unexplained_skip(report: Report) -> Report:
    """On Windows, turn a skip into a failure unless it names a POSIX feature."""
    if IS_WINDOWS and report.skipped and POSIX_SKIP_PREFIX not in str(report.longrepr):
        report.outcome = "failed"
        report.longrepr = f"On Windows, skip only with needs_posix or require_posix: {report.longrepr}"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return reject_unexplained_skip((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return reject_unexplained_skip((yield))


def pytest_sessionstart() -> None:
    """Keep a finalizer that has no stack left from failing a test.

    Tests of deeply nested input reach the recursion limit. The garbage collector may run just then, and finalize what
    other tests have left. pytest's hook for such errors has no stack left either, and would fail the running test.
    """
    report = sys.unraisablehook

    def report_unless_too_deep(unraisable: sys.UnraisableHookArgs) -> None:
        if unraisable.exc_type is not RecursionError:
            report(unraisable)

    sys.unraisablehook = report_unless_too_deep


def pytest_collection() -> None:
    """Pause garbage collection, which finds next to nothing during imports and makes them a quarter slower."""
    gc.disable()


def pytest_collection_finish() -> None:
    """Exclude torch and the collected tests, which live until exit, from garbage collection."""
    gc.freeze()
    gc.set_threshold(50_000)  # The tests allocate many short-lived objects, and few of them form cycles.
    gc.enable()
