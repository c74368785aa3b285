"""The side of an attached model that the node's threads call. It never touches the model."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, NamedTuple

from spikemesh.diloco.attached.background import JobThread
from spikemesh.diloco.attached.learner import AttachedLearner
from spikemesh.diloco.attached.losses import LossRequests
from spikemesh.diloco.attached.round_length import RoundLength
from spikemesh.diloco.attached_model import ModelDescription
from spikemesh.diloco.outer.disagreement import DRIFT_BYTES
from spikemesh.diloco.outer.step import Floats
from spikemesh.diloco.rounds.worker import TrainingPlan, Worker
from spikemesh.notices import Notice
from spikemesh.run.pause import PausePolicy
from spikemesh.run.session import NodeSession
from spikemesh.swarm.crdt import Genesis


class Service(NamedTuple):
    """What a node offers to the user's loop, until it stops or restarts."""

    session: NodeSession
    jobs: JobThread


class AttachedTraining:
    """A `run.join.Training` for the user's own loop.

    Attributes:
        learner: Set by the user's thread, once the model has the run's weights.
        service: Set by the node's thread, once it has caught up with the run. The node replaces it if it restarts with
            a new key, because a copy of its folder is using the old one.
    """

    def __init__(self, description: ModelDescription, losses: LossRequests, sync_every: int | Literal["auto"]) -> None:
        self.description = description
        self._losses = losses
        self._sync_every = sync_every
        self.learner: AttachedLearner | None = None
        self.service: Service | None = None

    @property
    def evaluator(self) -> Callable[[Floats], float] | None:
        return self._evaluate if self._losses.may_evaluate else None

    def _evaluate(self, theta: Floats) -> float:
        loss = None if self.learner is None else self._losses.ask(theta)
        if loss is None:
            raise TimeoutError  # The guest then submits its update again.
        return loss

    @property
    def state_bytes(self) -> int:
        """An attached model saves no training state, but it may keep its drift on disk."""
        return DRIFT_BYTES * sum(spec.num_coordinates for spec in self.description.tensors)

    def accept_run(self, genesis: Genesis) -> AttachedTraining:
        self.description.check_matches(genesis)
        return self

    async def make_worker(self, session: NodeSession) -> Worker:
        pauses = PausePolicy(session.folder.path)
        round_length = RoundLength.for_run(session.node.ledger.genesis, self._sync_every)

        def get_pause_reason() -> Notice | None:
            is_finishing = self.learner is not None and self.learner.is_finishing
            return None if is_finishing else pauses.get_reason()

        async def serve_loop(worker: Worker) -> None:
            self.service = Service(session, JobThread(worker))
            await self.service.jobs.serve()

        return Worker(
            node=session.node,
            loop=serve_loop,
            plan=TrainingPlan(num_rounds=None, inner_steps=round_length.num_steps),
            folder=session.folder.path,
            get_pause_reason=get_pause_reason,
            restart_hint="Start your training script again to continue.",
        )
