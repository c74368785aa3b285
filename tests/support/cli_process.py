"""Run the command line in a subprocess that a test can interrupt, also on Windows.

There, only a console can send Ctrl-C, and it does so by raising the signal in a new thread of the process. A thread
that watches a file does the same here. `tests/windows/test_console.py` uses a real console.
"""

from __future__ import annotations

import secrets
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

from testbed.hang import POLL_S

ROOT = Path(__file__).parents[2]
IS_WINDOWS = sys.platform == "win32"  # Importing it from `testbed.machine` would make each subprocess import pytest.


class CliProcess(subprocess.Popen[str]):
    """A `spikemesh` process that first runs the Python source `code`. Its output is a pipe."""

    def __init__(self, *arguments: str | Path, code: str = "", **options: Any) -> None:
        self._mailbox = Path(tempfile.gettempdir(), f"spikemesh-signal-{secrets.token_hex(8)}")
        lines = [code, "from spikemesh.ui.cli import main", "main()"]
        if IS_WINDOWS:
            lines.insert(0, f"from {__name__} import start_relay; start_relay({str(self._mailbox)!r})")
        defaults = {"stdout": subprocess.PIPE, "cwd": ROOT, "encoding": "utf-8"}
        super().__init__([sys.executable, "-c", "\n".join(lines), *arguments], **(defaults | options))

    def send_signal(self, number: int) -> None:
        if IS_WINDOWS:
            self._mailbox.with_suffix(f".{number}").touch()
        else:
            super().send_signal(number)

    def read_until(self, words: str) -> str:
        """Return the next line of output that contains `words`."""
        assert self.stdout is not None
        while words not in (line := self.stdout.readline()):
            assert line, "the process exited early"
        return line


def start_relay(mailbox: str) -> None:
    """In the subprocess, raise each signal that `send_signal` asks for."""

    def relay() -> None:
        while True:
            time.sleep(POLL_S)
            for number in (signal.SIGINT, signal.SIGTERM):
                try:
                    Path(mailbox).with_suffix(f".{number}").unlink()
                except OSError:  # The file is missing, or still open.
                    continue
                signal.raise_signal(number)

    threading.Thread(target=relay, daemon=True).start()
