"""Time several long-lived worker processes in alternation.

A worker prints one JSON line when it is ready. It then runs one step for each line that it reads, and replies with the
step's CPU time.

Workers take turns, so that background load affects all of them equally. A turn has two steps. Only the second is timed,
because the other workers have evicted the caches, and on some machines memory pages, since the last turn.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks import ROOT
from spikemesh.ui.display.progress import format_progress

KEEP_MEMORY = {"MALLOC_MMAP_THRESHOLD_": str(1 << 30), "MALLOC_TRIM_THRESHOLD_": str((1 << 31) - 1)}
"""Makes the C library keep freed memory. Otherwise page faults would penalize the worker that allocates more."""


def build_command(module: str, *arguments: str | Path, python: str | Path = sys.executable) -> list[str | Path]:
    """Return the command that runs a worker module of this package."""
    return [python, "-m", f"{__package__}.{module}", *arguments]


def run_in_turns(commands: Mapping[str, Sequence[str | Path]], rounds: int) -> dict[str, list[dict[str, Any]]]:
    """Start the workers, and return the replies to their timed steps in `rounds` turns, after one discarded turn."""
    with ExitStack() as stack:
        workers = {}
        for name, command in commands.items():
            worker = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                cwd=ROOT,
                env=os.environ | KEEP_MEMORY,
            )
            workers[name] = stack.enter_context(worker)  # A worker exits when its stdin is closed.
            _read_reply(worker)  # Wait until the worker is ready.
        for worker in workers.values():
            _take_turn(worker)

        replies: dict[str, list[dict[str, Any]]] = {name: [] for name in workers}
        start_s = time.monotonic()
        for round_index in range(rounds):
            for name, worker in workers.items():
                replies[name].append(_take_turn(worker))
            progress = format_progress("timing workers", round_index + 1, rounds, "rounds", time.monotonic() - start_s)
            print(progress, file=sys.stderr, flush=True)
    return replies


def _take_turn(worker: subprocess.Popen[str]) -> dict[str, Any]:
    """Run a warm-up step and a timed step, and return the reply to the latter."""
    for _ in range(2):
        print(file=worker.stdin, flush=True)
        reply = _read_reply(worker)
    return reply


def _read_reply(worker: subprocess.Popen[str]) -> dict[str, Any]:
    assert worker.stdout is not None
    line = worker.stdout.readline()
    if not line:
        raise RuntimeError(f"{worker.args!s:.300} exited with code {worker.wait()}; see its errors above")
    reply: dict[str, Any] = json.loads(line)
    return reply
