"""The side of an attached model that the node's threads call. It never touches the model.

A node expects to start a training loop, but with `attach` the user's thread runs the loop. `AttachedTraining` stands in
for it: when the node is ready to train, it leaves a `Service` in an attribute, and then only waits. The user's thread
(`AttachedNode`) polls that attribute, and trains through the service.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Literal, NamedTuple

from spikemesh.diloco.attached_model import AttachConfig, ModelDescription
from spikemesh.diloco.job_thread import JobThread
from spikemesh.diloco.learner import Learner
from spikemesh.diloco.round_length import RoundLength
from spikemesh.diloco.rounds.harm import HarmCheck
from spikemesh.diloco.rounds.manager import LoopState
from spikemesh.diloco.rounds.worker import Worker
from spikemesh.notices import Notice
from spikemesh.run.costs.capacity import STATE_COPIES, WEIGHT_BYTES
from spikemesh.run.pause import PausePolicy
from spikemesh.run.session import NodeSession
from spikemesh.swarm.crdt import Genesis, Settings

STOP_POLL_S = 0.05

TEMPORARY_COPIES = 2
"""The drift correction keeps two vectors as large as the weights on disk."""


class Service(NamedTuple):
    """What a node offers to the user's loop until it stops or restarts. `jobs` publishes rounds in the background."""

    session: NodeSession
    worker: Worker
    jobs: JobThread

    @property
    def is_open(self) -> bool:
        return self.jobs.error is None and self.worker.rounds.state is not LoopState.STOPPING

    @property
    def is_blocked(self) -> bool:
        """Whether training is finished or paused, instead of waiting for local work."""
        return self.worker.rounds.state in (LoopState.FINISHED, LoopState.BLOCKED, LoopState.PAUSED)


class AttachedTraining:
    """A `run.join.Training` for the user's own loop.

    Attributes:
        learner: Set by the user's thread, once the model has the run's weights.
        service: Set by the node's thread, once it has caught up with the run. The node replaces it if it restarts with
            a new key, because a copy of its folder is using the old one.
    """

    def __init__(self, description: ModelDescription, sync_every: int | Literal["auto"]) -> None:
        self.description = description
        self._sync_every = sync_every
        self.learner: Learner | None = None
        self.service: Service | None = None

    @property
    def state_bytes(self) -> int:
        """No training state is saved. The temporary files take the space that a node plans for its saved states."""
        num_parameters = sum(spec.num_coordinates for spec in self.description.tensors)
        return TEMPORARY_COPIES * WEIGHT_BYTES * num_parameters // STATE_COPIES

    def estimate_usage(self, genesis: Genesis, settings: Settings) -> None:
        """Only the user knows what the loop needs."""

    def accept_run(self, genesis: Genesis, settings: Settings) -> AttachedTraining:
        self.description.check_matches(genesis)
        return self

    def make_round_length(self, genesis: Genesis) -> RoundLength:
        """Interpret the argument `sync_every` of `attach`."""
        if self._sync_every != "auto":
            return RoundLength(self._sync_every)
        config = AttachConfig.from_run(genesis.train)
        return RoundLength(config.sync_every, is_fixed=config.is_fixed)

    async def make_worker(self, session: NodeSession) -> Worker:
        pauses = PausePolicy(session.folder.path)

        def get_pause_reason() -> Notice | None:
            is_finishing = self.learner is not None and self.learner.is_finishing
            return None if is_finishing else pauses.get_reason()

        async def serve_loop(worker: Worker) -> None:
            # The user's thread runs the loop, so the node only waits until it stops itself, or until a job fails.
            service = Service(session, worker, JobThread(ThreadPoolExecutor(1, thread_name_prefix="outer step")))
            self.service = service
            while service.is_open:
                await asyncio.sleep(STOP_POLL_S)
            worker.rounds.stop()
            await service.jobs.close()

        # Without the run's own validation set and metrics, this check finds only a forged model.
        harm = HarmCheck(session.node.ledger, has_similar_data=False) if session.config.pause_on_harm else None
        return Worker(
            node=session.node,
            loop=serve_loop,
            folder=session.folder.path,
            get_pause_reason=get_pause_reason,
            harm=harm,
            restart_hint="Start your training script again to continue.",
        )
