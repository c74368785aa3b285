"""Serve files as a dataset, from a process of its own, so that it can run on a host of the emulated network.

python -m benchmarks.swarm.rehearsal_parts.data_server IP FILE...
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks import ROOT
from testbed.network.dataset_server import DatasetServer
from testbed.network.lab import Host

PORT = 8000


class DataServer:
    def __init__(self, host: Host, files: Sequence[Path]) -> None:
        self.urls = [f"http://{host.public}:{PORT}/files/{path.name}" for path in files]
        self._command = [*host.prefix, sys.executable, "-m", __name__, host.public, *files]

    def start(self) -> None:
        """Start the server, and wait until it listens."""
        variables = os.environ | {"PYTHONHASHSEED": "0"}  # The ETags are hashes, and must survive a restart.
        self._process = subprocess.Popen(self._command, cwd=ROOT, env=variables, stdout=subprocess.PIPE)
        with self._process.stdout as output:
            assert output.readline(), "the data server has exited"

    def stop(self) -> None:
        self._process.kill()
        self._process.wait()


if __name__ == "__main__":
    ip, *names = sys.argv[1:]
    server = DatasetServer({Path(name).name: Path(name).read_bytes() for name in names}, ip, PORT)
    print(server.url, flush=True)
    server.serve_forever()
