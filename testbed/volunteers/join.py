"""Run `spikemesh join` with hooks that let a test control and observe it.

If the first arguments are `--cheap SECONDS`, a fake trainer without torch takes that long per step. The hooks use these
files in the node's folder:

    gate           Created by the test. While it exists, the volunteer waits before its next round. If it
                   contains a number, the process first runs that many rounds in total.
    waiting        Exists while the volunteer waits at the gate.
    acknowledged   The 32-byte id of each update for which `publish` has returned True.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import psutil
from blake3 import blake3

from spikemesh.diloco.hook import StepHook
from spikemesh.diloco.rounds.held_out_loss import Evaluate
from spikemesh.diloco.rounds.manager import LoopState
from spikemesh.diloco.rounds.worker import Worker
from spikemesh.lm import worker as training_side
from spikemesh.lm.dataset import STANDARD_LIBRARY, RunDataset, encode_run_dataset
from spikemesh.lm.registry import DEFAULT_FAMILY
from spikemesh.lm.worker import TrainingSetup
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import save_admin_key
from spikemesh.run.session import NodeSession
from spikemesh.swarm.codec import write_tensors
from spikemesh.swarm.crdt import DEFAULT_INVITE, Genesis, Record
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.roles import sealer
from spikemesh.swarm.store import Store
from spikemesh.ui.cli import main
from spikemesh.utils.coordinates import TensorSpec, Vector
from testbed.simulator.cluster import NumpyTrainer
from testbed.simulator.fixtures import THETA0
from testbed.simulator.guests import make_policy

GATE = "gate"
WAITING = "waiting"
ACKNOWLEDGED = "acknowledged"
POLL_S = 0.02


class Gate:
    """Holds the training loop before each round, unless the node is shutting down."""

    def __init__(self, folder: Path, volunteer: Worker) -> None:
        self._gate = folder / GATE
        self._waiting = folder / WAITING
        self._num_rounds = 0
        self._last_round: tuple[bytes, int] | None = None
        self._parent = psutil.Process().ppid()  # `os.getppid` crashes under Wine.
        self._rounds = volunteer.rounds
        self._start_round = volunteer.start_round

    def start_round(self, evaluate: Evaluate, theta: Vector) -> None:
        self._start_round(evaluate, theta)
        this_round = (self._rounds.records.manifest.body.rollback_id, self._rounds.num_completed)
        if this_round == self._last_round:  # Training continues after a pause.
            return
        self._last_round = this_round
        while self._is_held() and self._rounds.state is not LoopState.STOPPING:
            self._waiting.touch()
            time.sleep(POLL_S)
        self._waiting.unlink(missing_ok=True)
        self._num_rounds += 1

    def _is_held(self) -> bool:
        """Return whether the gate is closed. It opens when the test process exits, to avoid waiting forever."""
        with suppress(FileNotFoundError):
            has_parent = psutil.Process().ppid() == self._parent
            return has_parent and self._num_rounds >= int(self._gate.read_text() or 0)
        return False


class FakeTrainer(NumpyTrainer):
    """A `NumpyTrainer` that takes `step_s` seconds per step."""

    step_s = 0.005

    def run(self, hook: StepHook) -> None:
        hook.start()
        while not hook.is_done:
            time.sleep(self.step_s)
            hook.after_step(self.train_step(hook.progress))


def create_fake_run(path: Path, theta0: npt.NDArray[np.float32] = THETA0, **fields: Any) -> RunFolder:
    """Create the founder's folder for a run with `FakeTrainer` volunteers, like `spikemesh init`.

    `fields` are further fields of the genesis, or replace its architecture and its dataset.
    """
    folder = RunFolder(path)
    admin = Identity.generate()
    invite = admin.derive_invite(DEFAULT_INVITE)
    initial_weights = write_tensors({"theta0": theta0})
    with Store.open(path) as store:
        store.blobs.put(initial_weights)
        founder = Identity.load_or_create(path).id
    save_admin_key(admin)
    folder.write_invite(invite)
    folder.write_config(NodeConfig())
    defaults = {"architecture": DEFAULT_FAMILY, "dataset": encode_run_dataset(RunDataset(source=STANDARD_LIBRARY))}
    folder.write_genesis(
        Genesis(
            name="cheap",
            admin=admin.id,
            founder=founder,
            default_invite=invite.id,
            model={},
            train={},
            outer={},
            tensors=(TensorSpec("w", theta0.shape, theta0.size, False),),
            init_hash=blake3(initial_weights).digest(),
            init_bytes=len(initial_weights),
            **defaults | fields,
        )
    )
    return folder


async def _make_fake_volunteer(session: NodeSession, _: TrainingSetup | None = None) -> Worker:
    trainer = FakeTrainer(session.config.seed or 0)
    return Worker(
        node=session.node,
        loop=lambda volunteer: asyncio.to_thread(trainer.run, StepHook(trainer.learner, volunteer)),
        policy=make_policy(session.node),
        folder=session.folder.path,
    )


VolunteerFactory = Callable[[NodeSession, TrainingSetup], Awaitable[Worker]]


def _add_hooks(make: VolunteerFactory) -> VolunteerFactory:
    async def volunteer(session: NodeSession, training: TrainingSetup) -> Worker:
        instance = await make(session, training)
        instance.start_round = Gate(session.folder.path, instance).start_round  # type: ignore[method-assign]
        publish = session.node.publish
        log = os.open(session.folder.path / ACKNOWLEDGED, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        os.ftruncate(log, os.fstat(log).st_size // 32 * 32)  # A kill may have truncated the last id.

        async def publish_and_log(record: Record, delta: bytes) -> bool:
            if is_published := await publish(record, delta):
                os.write(log, record.id)
            return is_published

        session.node.publish = publish_and_log  # type: ignore[method-assign]
        return instance

    return volunteer


def seal_often() -> None:
    """Make a sealer in this process seal after every few updates."""
    sealer.SEAL_RECORDS = 3
    sealer.POLL_S = 0.01
    sealer.MIN_INTERVAL_S = 0.1


def instrument(*, cheap: bool) -> None:
    """Install the test hooks in this process."""
    if cheap:
        training_side.try_placement = lambda *_: None
    training_side.make_worker = _add_hooks(_make_fake_volunteer if cheap else training_side.make_worker)


if __name__ == "__main__":
    cheap = sys.argv[1] == "--cheap"
    instrument(cheap=cheap)
    if cheap:
        FakeTrainer.step_s = float(sys.argv[2])
        del sys.argv[1:3]
    main()
