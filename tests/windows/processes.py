"""The processes of a test that runs nodes on both systems."""

from __future__ import annotations

import os
import stat
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from testbed.hang import HANG_S

TIMEOUT_S = 3 * HANG_S
"""Under Wine, each system call waits for another process. On a busy machine, importing torch thus takes minutes."""


class Processes:
    """A context manager that starts named processes, notices if one fails, and kills those that are left."""

    def __init__(self, log_folder: Path) -> None:
        self._log_folder = log_folder
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Processes:
        return self

    def __exit__(self, *_: object) -> None:
        for name in list(self._running):
            self.kill(name)

    def start(self, name: str, command: Sequence[str | Path]) -> None:
        """Start a process whose output is appended to that of earlier ones with this name."""
        environment = os.environ | {"OMP_NUM_THREADS": "1"}
        with (self._log_folder / f"{name}.log").open("ab") as log:
            # With this umask, a file is private only if the program asks for that.
            self._running[name] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment, umask=0o022
            )

    def read_output(self, name: str) -> str:
        return (self._log_folder / f"{name}.log").read_text("utf-8", errors="replace")

    def kill(self, name: str) -> None:
        process = self._running.pop(name)
        process.kill()
        process.wait()

    def wait_for_exit(self, name: str) -> None:
        """Wait until a process has ended with success."""
        self.wait_until(lambda: self._running[name].poll() == 0)
        del self._running[name]

    def wait_until(self, condition: Callable[[], object], poll_s: float = 0.25) -> None:
        """Wait for `condition`, and fail as soon as a process does."""
        deadline_s = time.monotonic() + TIMEOUT_S
        while not condition():
            for name, process in self._running.items():
                assert not process.poll(), f"{name} exited with code {process.returncode}: {self._describe()}"
            assert time.monotonic() < deadline_s, f"did not happen within {TIMEOUT_S:.0f} s: {self._describe()}"
            time.sleep(poll_s)

    def _describe(self) -> str:
        names = sorted(path.stem for path in self._log_folder.glob("*.log"))
        return "".join(f"\n== {name}\n{self.read_output(name)[-3000:]}" for name in names)


def is_private(path: Path) -> bool:
    """Return whether a file that Windows has created is closed to other users.

    Wine turns an access control list into mode bits. It gives the user's own rights to the user's group too, so the
    group's bits say nothing.
    """
    return not path.stat().st_mode & stat.S_IRWXO
