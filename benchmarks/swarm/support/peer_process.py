"""Control peer processes through JSON lines."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any


class Peer:
    """A process that answers each JSON line with one JSON line. Its methods raise `EOFError` if it has died.

    `hello` is the line that the process prints when it is ready.
    """

    def __init__(self, command: Sequence[str | Path]) -> None:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        self._process = subprocess.Popen(  # type: ignore[call-overload]
            list(map(str, command)), text=True, start_new_session=True, **pipes
        )
        self.hello = self.receive()

    def send(self, **fields: object) -> None:
        try:
            print(json.dumps(fields), file=self._process.stdin, flush=True)
        except BrokenPipeError as error:
            raise EOFError from error

    def receive(self) -> dict[str, Any]:
        line = self._process.stdout.readline()
        if not line:
            raise EOFError
        reply: dict[str, Any] = json.loads(line)
        return reply

    def kill(self) -> None:
        """Kill the process and all its children."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
