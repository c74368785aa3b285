"""Control peer processes through JSON lines, and create a minimal run for them to join."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from blake3 import blake3

from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import save_admin_key
from spikemesh.swarm.codec import write_tensors
from spikemesh.swarm.crdt import DEFAULT_INVITE, Genesis
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.store import Store
from spikemesh.utils.coordinates import TensorSpec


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
        reply: dict[str, Any] = json.loads(self._process.stdout.readline() or _raise_eof())
        return reply

    def request(self, **fields: object) -> dict[str, Any]:
        self.send(**fields)
        return self.receive()

    def __enter__(self) -> Peer:
        return self

    def __exit__(self, *error: object) -> None:
        self.kill()

    def kill(self) -> None:
        """Kill the process and all its children."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()


def _raise_eof() -> str:
    raise EOFError


def create_vector_run(folder: Path, num_values: int) -> None:
    """Create the founder's folder of a run whose model is a single vector of zeros."""
    initial_weights = write_tensors({"theta0": np.zeros(num_values, np.float32)})
    folder.mkdir(parents=True)
    with Store.open(folder) as store:
        store.blobs.put(initial_weights)
        identity = Identity.load_or_create(folder)
    admin = Identity.generate()
    save_admin_key(admin)
    invite = admin.derive_invite(DEFAULT_INVITE)
    RunFolder(folder).write_invite(invite)
    RunFolder(folder).write_genesis(
        Genesis(
            name="one vector",
            admin=admin.id,
            founder=identity.id,
            default_invite=invite.id,
            model={},
            train={},
            outer={},
            tensors=(TensorSpec("values", (num_values,), num_values, False),),
            init_hash=blake3(initial_weights).digest(),
            init_bytes=len(initial_weights),
        )
    )
