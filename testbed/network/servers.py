"""Start a relay or a web server on a lab host."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from testbed.network.lab import Host
from testbed.volunteers.processes import ROOT

PORT = 3340


class RelayProcess:
    """A relay process on a lab host."""

    def __init__(self, host: Host, *distances: str) -> None:
        address = f"{host.public}:{PORT}"
        self._command = [*host.prefix, sys.executable, "-m", "testbed.network.relay", address, *distances]

    def start(self) -> None:
        self._process = subprocess.Popen(self._command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
        assert self._process.stdout is not None
        self.url = self._process.stdout.readline().strip()
        assert self.url, "the relay exited before it was listening"

    def kill(self) -> None:
        with self._process:  # This closes its pipe, and waits for it.
            self._process.kill()


def serve_on_loopback(stack: ExitStack, host: Host, folder: Path) -> str:
    command = [*host.prefix, sys.executable, "-u", "-m", "http.server", "--bind", "127.0.0.1", "-d", folder, "8000"]
    server = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
    stack.callback(server.kill)
    assert server.stdout is not None and server.stdout.readline()
    return "http://127.0.0.1:8000/"
