"""Start, watch and stop the demo's workers, which are local `spikemesh join` subprocesses.

The demo never talks to a worker directly. It sends signals, and reads the ticket and the statistics that the worker
writes into its folder.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from spikemesh.errors import SpikemeshError
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.utils.system.files import read_file, remove_file
from spikemesh.utils.system.process import OWN_SESSION, kill_python

START_TIMEOUT_S = 300.0
STOP_TIMEOUT_S = 30.0
POLL_S = 0.25


class NodeProcess:
    """A `spikemesh join` subprocess and its folder. `program` is the part of the command line before `join`."""

    def __init__(
        self, folder: RunFolder, options: list[str], program: Sequence[str] = (sys.executable, "-m", "spikemesh")
    ) -> None:
        self.folder = folder
        self._options = options
        self._program = program
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def name(self) -> str:
        return self.folder.path.name

    @property
    def log_path(self) -> Path:
        return self.folder.path.with_suffix(".log")

    @property
    def pid(self) -> int | None:
        """The process ID, or None before `start` and after the process was stopped."""
        process = self._process
        return None if process is None else process.pid

    def start(self, run: str) -> None:
        """Start the process. `run` is a ticket (another node's invitation) or this worker's own folder.

        The process gets its own session, so that Ctrl-C in the terminal reaches the demo but not the worker.

        The worker never outlives the demo. Its stdin is a pipe from the demo. This pipe closes when the demo exits
        or crashes, and `--exit-on-eof` then stops the worker.
        """
        # A ticket file signals that the node is listening, so delete the one from an earlier start.
        remove_file(self.folder.ticket_path, missing_ok=True)
        command = [*self._program, "join", run, "--exit-on-eof", *self._options]
        if run != str(self.folder.path):
            command += ["--folder", str(self.folder.path)]
        with self.log_path.open("ab") as log:
            self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, **OWN_SESSION)

    def wait_for_ticket(self) -> str:
        """Wait until the node is listening and return its ticket."""
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline:
            self.check()
            if self.folder.ticket_path.exists():
                return read_file(self.folder.ticket_path).decode().strip()
            time.sleep(POLL_S)
        raise SpikemeshError(f"{self.name} did not start within {START_TIMEOUT_S:.0f} s; see {self.log_path}")

    def check(self) -> None:
        """Raise `SpikemeshError` with the last line of the log if the process has exited unexpectedly."""
        if self._process is not None and (code := self._process.poll()) is not None:
            lines = self.log_path.read_text("utf-8", errors="replace").strip().splitlines() or ["(no output)"]
            raise SpikemeshError(f"{self.name} exited with code {code}: {lines[-1]} (full log: {self.log_path})")

    def kill(self) -> None:
        """Kill the process, which gives it no chance to save its state."""
        if self._process is not None:
            kill_python(self._process)
            self._reap()

    def request_stop(self) -> None:
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.close()

    def wait_until_stopped(self) -> None:
        if self._process is None:
            return
        try:
            self._process.wait(STOP_TIMEOUT_S)
            self._reap()
        except subprocess.TimeoutExpired:
            self.kill()

    def _reap(self) -> None:
        if self._process is not None and self._process.stdin is not None:
            self._process.wait()
            self._process.stdin.close()
            self._process = None

    def statistics(self) -> NodeStatistics | None:
        return self.folder.read_statistics()


class LocalSwarm:
    """The workers of one demo. On exit from the `with` block, those still running are stopped."""

    def __init__(self, workers: list[NodeProcess]) -> None:
        self.workers = workers

    def __iter__(self) -> Iterator[NodeProcess]:
        return iter(self.workers)

    def __enter__(self) -> LocalSwarm:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        for worker in self.workers:
            worker.request_stop()
        for worker in self.workers:
            worker.wait_until_stopped()


def have_converged(statistics: list[NodeStatistics | None]) -> bool:
    """Return whether all workers have finished training, received the same updates and computed the same weights."""
    digests = set()
    for node in statistics:
        if node is None or node.worker is None or node.worker.state != "done" or node.is_about_to_average:
            return False
        # These are the hash of the node's updates, and the hash of its merged weights.
        digests.add((node.set_digest, node.digest))
    return len(digests) == 1
