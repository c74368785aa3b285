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
from collections.abc import Callable, Mapping, Sequence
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


class Worker:
    """A worker process, which exits at the end of a `with` block."""

    def __init__(self, command: Sequence[str | Path], environment: Mapping[str, str] | None = None) -> None:
        self._process = subprocess.Popen(
            [str(argument) for argument in command],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=ROOT,
            env={**os.environ, **KEEP_MEMORY, **(environment or {})},
        )
        self._read_reply()  # Wait until the worker is ready.

    def step(self) -> dict[str, Any]:
        assert self._process.stdin is not None
        print(file=self._process.stdin, flush=True)
        return self._read_reply()

    def take_turn(self) -> list[dict[str, Any]]:
        """Run a warm-up step and a timed step, and return both replies."""
        return [self.step() | {"timed": False}, self.step() | {"timed": True}]

    def __enter__(self) -> Worker:
        return self

    def __exit__(self, *_error: object) -> None:
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.close()
        self._process.wait()
        self._process.stdout.close()

    def _read_reply(self) -> dict[str, Any]:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise RuntimeError(
                f"{self._process.args!s:.300} exited with code {self._process.wait()}; see its errors above"
            )
        reply: dict[str, Any] = json.loads(line)
        return reply


def run_in_turns(
    factories: Mapping[str, Callable[[], Worker]], rounds: int, *, warm_up: int = 1
) -> dict[str, list[dict[str, Any]]]:
    """Start the workers and return their replies for `rounds` turns, after `warm_up` discarded turns."""
    with ExitStack() as stack:
        workers = {name: stack.enter_context(make()) for name, make in factories.items()}
        for worker in [*workers.values()] * warm_up:
            worker.take_turn()
        replies: dict[str, list[dict[str, Any]]] = {name: [] for name in workers}
        start_s = time.monotonic()
        for round_index in range(rounds):
            for name, worker in workers.items():
                replies[name] += worker.take_turn()
            elapsed_s = time.monotonic() - start_s
            print(
                format_progress("timing workers", round_index + 1, rounds, "rounds", elapsed_s),
                file=sys.stderr,
                flush=True,
            )
    return replies


def extract_seconds(replies: Mapping[str, Sequence[Mapping[str, Any]]]) -> dict[str, list[float]]:
    """Return the durations of each worker's timed steps."""
    return {name: [reply["seconds"] for reply in steps if reply["timed"]] for name, steps in replies.items()}
