"""Measure the wall time, CPU time and private memory of a command, including its child processes.

Private memory is anonymous plus shared-memory pages, sampled from /proc every 20 ms. Mapped files do not count, because
the kernel can drop their pages at any time.

A virtual machine may return idle memory to its host after a few seconds, and touching that memory again is many times
slower than any merge. `warm_memory` therefore touches free memory right before each timed command.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import psutil

SAMPLE_EVERY_S = 0.02
DROP_CACHES = Path("/proc/sys/vm/drop_caches")


@dataclass(frozen=True, kw_only=True)
class Run:
    """The cost of one command. `error` describes its failure, or is None if it exited with 0."""

    wall_s: float
    cpu_s: float
    peak_bytes: int
    error: str | None = None


def measure(
    command: Sequence[str | Path],
    *,
    limit_s: float = 600,
    limit_bytes: int | None = None,
    environment: Mapping[str, str] | None = None,
    until: Callable[[], bool] = lambda: False,
) -> Run:
    """Run a command until it exits, exceeds a limit, or `until` holds. The default memory limit leaves 1 GiB free."""
    limit_bytes = limit_bytes or psutil.virtual_memory().available - (1 << 30)
    with tempfile.TemporaryFile() as errors:
        start_s = time.perf_counter()
        process = subprocess.Popen(
            [str(argument) for argument in command],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=errors,
            env=None if environment is None else {**os.environ, **environment},
            start_new_session=True,
        )
        try:
            peak_bytes, stop_reason = _watch(process.pid, start_s + limit_s, limit_bytes, until)
            is_done = until()
            children_cpu_s = _read_children_cpu_s(process.pid)
        finally:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
        _, status, usage = os.wait4(process.pid, 0)
        wall_s = time.perf_counter() - start_s
        process.returncode = os.waitstatus_to_exitcode(status)
        error = None
        if stop_reason is not None or (process.returncode != 0 and not is_done):
            error = stop_reason or f"exit code {process.returncode}: {_read_last_line(errors)}"
    cpu_s = usage.ru_utime + usage.ru_stime + children_cpu_s
    return Run(wall_s=wall_s, cpu_s=cpu_s, peak_bytes=peak_bytes, error=error)


def compute_median(runs: Sequence[Run]) -> Run:
    """Return the median of each cost over the successful runs, or the first run if all failed."""
    successful = [run for run in runs if run.error is None]
    if not successful:
        return runs[0]
    return Run(
        wall_s=statistics.median(run.wall_s for run in successful),
        cpu_s=statistics.median(run.cpu_s for run in successful),
        peak_bytes=int(statistics.median(run.peak_bytes for run in successful)),
    )


def alternate(
    jobs: Mapping[str, Callable[[], Run]],
    rounds: int,
    prepare: Callable[[], None],
    *,
    may_fail: Collection[str] = (),
) -> dict[str, list[Run]]:
    """Run the jobs in alternation for `rounds` rounds, calling `prepare` before each run.

    A failed job raises `RuntimeError`, unless it is listed in `may_fail`, in which case it is not run again.
    """
    runs: dict[str, list[Run]] = {name: [] for name in jobs}
    for round_index in range(rounds):
        for name, job in jobs.items():
            if any(run.error for run in runs[name]):
                continue
            prepare()
            run = job()
            runs[name].append(run)
            outcome = run.error or f"{run.wall_s:.2f} s, {run.cpu_s:.2f} CPU-s, {run.peak_bytes / 1e6:.0f} MB"
            log(f"{name}, {round_index + 1} of {rounds}: {outcome}")
            if run.error and name not in may_fail:
                raise RuntimeError(f"{name}: {run.error}")
    return runs


def warm_memory(num_bytes: int) -> None:
    """Flush pending writes, then touch up to `num_bytes` of free memory."""
    os.sync()
    num_bytes = min(num_bytes, psutil.virtual_memory().free - (1 << 29))
    if num_bytes > 0:
        touch = "import sys; bytes([1]) * int(sys.argv[1])"
        subprocess.run([sys.executable, "-c", touch, str(num_bytes)], check=False)


def drop_caches() -> bool:
    """Drop the page cache if this process is allowed to. Return whether it was dropped."""
    os.sync()
    try:
        DROP_CACHES.write_text("3\n")
    except OSError:
        return False
    return True


def warm_page_cache(*paths: Path) -> None:
    """Bring files into the page cache."""
    buffer = bytearray(1 << 22)
    for path in paths:
        with path.open("rb", buffering=0) as file:
            while file.readinto(buffer):
                pass


def log(text: str) -> None:
    """Print a progress message with a timestamp to stderr."""
    print(f"{time.strftime('%H:%M:%S')} {text}", file=sys.stderr, flush=True)


def _watch(pid: int, deadline_s: float, limit_bytes: int, until: Callable[[], bool]) -> tuple[int, str | None]:
    """Wait for the end of `measure`. Return the process's peak private memory and the exceeded limit."""
    peak_bytes = 0
    handle = os.pidfd_open(pid)
    try:
        poll = select.poll()
        poll.register(handle, select.POLLIN)
        while not poll.poll(SAMPLE_EVERY_S * 1000) and not until():
            peak_bytes = max(peak_bytes, _read_private_bytes(pid))
            if peak_bytes > limit_bytes:
                return peak_bytes, f"stopped: more than {limit_bytes / 1e9:.1f} GB of private memory"
            if time.perf_counter() > deadline_s:
                return peak_bytes, "stopped: time limit exceeded"
    finally:
        os.close(handle)
    return peak_bytes, None


def _read_children_cpu_s(pid: int) -> float:
    """Return the CPU time of the descendants that still run, which `os.wait4` leaves out."""
    total_s = 0.0
    for child in psutil.Process(pid).children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            total_s += sum(child.cpu_times()[:4])  # its own, and that of its finished children
    return total_s


def _read_private_bytes(pid: int) -> int:
    """Return the private memory of a process and its descendants, or 0 if it has just exited."""
    total = 0
    try:
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith(("RssAnon:", "RssShmem:")):
                total += int(line.split()[1]) * 1024
        for task in Path(f"/proc/{pid}/task").iterdir():
            total += sum(_read_private_bytes(int(child)) for child in (task / "children").read_text().split())
    except (FileNotFoundError, ProcessLookupError):
        pass
    return total


def _read_last_line(errors: IO[bytes]) -> str:
    errors.seek(0)
    lines = errors.read().decode(errors="replace").replace("\r", "\n").strip().splitlines()
    return lines[-1][:300] if lines else "no message"
