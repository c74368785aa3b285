"""The training loop of a node: train for a round, publish the update, and repeat until the run is complete.

The same loop drives the built-in trainer (`spikemesh.lm.train.Trainer`) and the user's own training loop
(`spikemesh.attach`).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from spikemesh.swarm.codec.records import MAX_ROUNDS
from spikemesh.swarm.node.clock import Clock, Offload
from spikemesh.swarm.node.node import Node
from spikemesh.swarm.node.regressions import RegressionDetector
from spikemesh.swarm.node.rounds import OuterOptimizer, RoundManager, never_pause
from spikemesh.swarm.node.statistics import (
    DatasetStatistics,
    LossPoint,
    ThroughputMeter,
    VolunteerStatistics,
    downsample_losses,
)
from spikemesh.utils.coordinates import Vector


class Trainer(OuterOptimizer, Protocol):
    """An outer optimizer that also owns a dataset and an inner optimizer. One thread uses it at a time."""

    @property
    def round_steps(self) -> int:
        """Number of inner steps since the last `compute_update`."""

    def evaluate(self) -> float | None:
        """Return the held-out loss in nats per byte, or None without held-out data. This is called between rounds."""

    def train(
        self, num_steps: int, progress: float, poll: Callable[[], Vector | None], on_step: Callable[[StepReport], None]
    ) -> None:
        """Run `num_steps` inner steps. The round is complete when this method returns.

        Args:
            num_steps: The steps that remain in this round.
            progress: Completed fraction of the run at the first step, from 0 to 1.
            poll: Call this between steps. If it returns new merged weights instead of None, pass them to `rebase`.
            on_step: Call this with the metrics of each step.
        """


class StepReport(Protocol):
    """The metrics of one inner step."""

    @property
    def loss(self) -> float: ...
    @property
    def num_tokens(self) -> int: ...
    @property
    def spike_rate(self) -> float | None: ...


@dataclass(frozen=True, kw_only=True)
class TrainingPlan:
    """The length of a run: its number of rounds (None for no fixed end), and the number of inner steps per round."""

    num_rounds: int | None
    inner_steps: int


class Volunteer:
    """Runs the training loop of one node, and collects training statistics.

    Args:
        folder: The node's folder, where the optimizer state is saved.
        training_offload: Runs the inner steps outside the event loop. The default is `node.offload`.
        dataset: The dataset statistics from the node's previous sessions.
        get_pause_reason: Returns a human-readable reason while training should pause, and "" otherwise.
    """

    def __init__(
        self,
        *,
        node: Node,
        trainer: Trainer,
        plan: TrainingPlan,
        folder: Path,
        clock: Clock,
        training_offload: Offload | None = None,
        dataset: DatasetStatistics | None = None,
        get_pause_reason: Callable[[], str] = never_pause,
    ) -> None:
        self._node, self._trainer, self._plan, self._clock = node, trainer, plan, clock
        self._rounds = RoundManager(
            node=node,
            optimizer=trainer,
            num_rounds=plan.num_rounds or MAX_ROUNDS,
            folder=folder,
            get_pause_reason=get_pause_reason,
        )
        self._training_offload = training_offload or node.offload
        self._state, self._step, self._num_tokens = "starting", 0, 0
        self._throughput = ThroughputMeter()
        self._loss: float | None = None
        self._is_loss_finite = True
        self._spike_rate: float | None = None
        self._evaluated_round: tuple[int, int] | None = None  # An epoch, and the number of rounds completed in it.
        self._detector = RegressionDetector(node.events, is_attached=node.ledger.genesis.is_attached)
        self._dataset, self._losses = dataset, tuple[LossPoint, ...]()

    async def run(self) -> None:
        """Train until the run is complete. Call this again after `wait_for_rollback`.

        If canceled, finish the current inner step and save the optimizer state.
        """
        rounds = self._rounds
        if self._state == "starting":
            await self._node.offload(rounds.start)
        while await rounds.wait_until_ready():
            self._state = "training"
            await rounds.train(self._node.offload, rounds.rebase)
            if rounds.is_finished:  # A rollback has left all of this node's updates in place.
                break
            await self._evaluate()
            if await rounds.train(self._training_offload, self._train, rounds.progress):
                await rounds.publish()
        self._state = "done"

    async def wait_for_rollback(self) -> None:
        """Wait until the admin rolls the run back, which may leave rounds to train again."""
        await self._node.admission.wait_for(lambda: self._rounds.is_rolled_back)

    @property
    def is_blocked(self) -> bool:
        """Whether the loop is finished, paused or waiting for another node, instead of doing local work."""
        rounds = self._rounds
        return rounds.is_finished or self._node.ledger.submission is not None or bool(rounds.get_pause_reason())

    def statistics(self) -> VolunteerStatistics:
        remaining_steps = (self._rounds.num_rounds - self._rounds.num_completed) * self._plan.inner_steps
        return VolunteerStatistics(
            state="paused" if self._rounds.pause_reason else self._state,
            pause_reason=self._rounds.pause_reason,
            round=self._rounds.num_completed,
            num_rounds=self._plan.num_rounds,
            step=self._step,
            num_tokens=self._num_tokens,
            tokens_per_s=self._throughput.tokens_per_s,
            loss_nats=self._loss,
            merged_loss_nats=self._losses[-1].loss_nats if self._losses else None,
            eta_s=self._throughput.estimate_remaining_s(remaining_steps) if self._plan.num_rounds else None,
            spike_rate=self._spike_rate,
            progress=self._rounds.progress,
            regressions=tuple(self._detector.regressions),
            num_unpublished=self._rounds.num_unpublished,
            unpublished_reason=self._rounds.unpublished_reason,
            has_recent_unpublished=self._rounds.unpublished_round >= max(1, self._rounds.num_completed - 1),
            is_loss_finite=self._is_loss_finite,
        )

    @property
    def dataset(self) -> DatasetStatistics | None:
        """The constructor's `dataset` statistics plus this session's progress, or None if `dataset` was None."""
        return self._dataset and self._dataset.add_progress(self._step, self._num_tokens, self._losses)

    async def _evaluate(self) -> None:
        """At the start of a round, measure the merged model's held-out loss. Emit an event if the loss has risen."""
        if (start := (self._rounds.records.head.manifest.epoch, self._rounds.num_completed)) != self._evaluated_round:
            records, self._evaluated_round = self._rounds.records, start
            if (loss := await self._training_offload(self._trainer.evaluate)) is not None:
                self._detector.record_loss(loss, records)
                self._losses = downsample_losses((*self._losses, LossPoint(records.num_visible, loss)))

    def _train(self, progress: float) -> None:
        start_s, tokens_before = self._clock.monotonic_s(), self._num_tokens
        num_steps = self._plan.inner_steps - self._trainer.round_steps
        # After a pause, the round is already partly complete.
        progress += self._trainer.round_steps / (self._plan.inner_steps * self._rounds.num_rounds)
        self._trainer.train(num_steps, progress, self._rounds.poll, self._on_step)
        self._throughput.record_round(num_steps, self._num_tokens - tokens_before, self._clock.monotonic_s() - start_s)

    def _on_step(self, report: StepReport) -> None:
        self._step += 1
        self._num_tokens += report.num_tokens
        self._spike_rate = report.spike_rate
        self._is_loss_finite = math.isfinite(report.loss)
        if self._is_loss_finite:  # The trainer discards such a step, and one NaN would stay in the average.
            self._loss = report.loss if self._loss is None else 0.9 * self._loss + 0.1 * report.loss
