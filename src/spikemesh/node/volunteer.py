"""A volunteer: a node that trains, round by round, and says how it goes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from spikemesh.node.clock import Clock, Offload
from spikemesh.node.node import Node
from spikemesh.node.regressions import Setbacks
from spikemesh.node.rounds import OuterOptimizer, Rounds, Theta, never
from spikemesh.node.signer import Signer
from spikemesh.node.statistics import Loss, Pace, TextStatistics, VolunteerStatistics, spread


class Trainer(OuterOptimizer, Protocol):
    """An author with a text and an optimiser. Called from one worker thread at a time."""

    @property
    def round_steps(self) -> int:
        """Steps taken since the last `extract`."""
        ...

    def evaluate(self) -> float | None:
        """Held-out loss of the merged weights, in nats per byte, before a round's first step; None without a text."""
        ...

    def train(
        self,
        num_steps: int,
        progress: float,
        poll: Callable[[], Theta | None],
        on_step: Callable[[StepReport], None],
    ) -> None:
        """Take inner steps from `progress` of the run (0..1) on, absorbing what `poll` gives between two of them."""
        ...


class StepReport(Protocol):
    @property
    def loss(self) -> float: ...
    @property
    def num_tokens(self) -> int: ...
    @property
    def spike_rate(self) -> float: ...


@dataclass(frozen=True, kw_only=True)
class Plan:
    """How long to train: so many rounds, of which a newcomer leaves out those that the run has behind it."""

    num_rounds: int
    steps_per_round: int


class Volunteer:
    """`training` runs the inner steps; without it, they run where the node's other work does."""

    def __init__(
        self,
        *,
        node: Node,
        signer: Signer,
        learner: Trainer,
        plan: Plan,
        folder: Path,
        clock: Clock,
        training: Offload | None = None,
        text: TextStatistics | None = None,
        why_paused: Callable[[], str] = never,
    ) -> None:
        """`text` is what the learner trains on, as the node's last start left it; `why_paused` is for `Rounds`."""
        self._node, self._learner, self._plan, self._clock = node, learner, plan, clock
        self._rounds = Rounds(
            node=node,
            signer=signer,
            author=learner,
            num_rounds=plan.num_rounds,
            folder=folder,
            why_paused=why_paused,
        )
        self._training = training or node.offload
        self._state, self._step, self._num_tokens = "starting", 0, 0
        self._pace = Pace()
        self._loss: float | None = None
        self._spike_rate: float | None = None
        self._setbacks = Setbacks(node.events)
        self._text, self._losses = text, tuple[Loss, ...]()

    async def run(self) -> None:
        """Train until the run is over, or another copy of this node trains. Cancelled, it leaves between two steps."""
        rounds = self._rounds
        rounds.begin()
        while await rounds.go_on():
            self._state = "training"
            rounds.rebase()
            await self._judge()
            await rounds.train(self._training, self._train, rounds.progress)
            if self._learner.round_steps >= self._plan.steps_per_round and not await rounds.publish():
                break
        self._state = rounds.outcome

    def statistics(self) -> VolunteerStatistics:
        return VolunteerStatistics(
            state="paused" if self._rounds.paused else self._state,
            paused=self._rounds.paused,
            round=self._rounds.num_ended,
            num_rounds=self._plan.num_rounds,
            step=self._step,
            num_tokens=self._num_tokens,
            tokens_per_s=self._pace.tokens_per_s,
            loss=self._loss,
            merged_loss=self._losses[-1].loss if self._losses else None,
            left_s=self._pace.left_s(self._plan.num_rounds - self._rounds.num_ended),
            spike_rate=self._spike_rate,
            progress=self._rounds.progress,
            setbacks=tuple(self._setbacks.found),
        )

    @property
    def text(self) -> TextStatistics | None:
        """None where nobody said what it is."""
        return self._text and self._text.read(self._step, self._num_tokens, self._losses)

    async def _judge(self) -> None:
        """See whether what others and this node added did the merged model good."""
        if self._learner.round_steps == 0:
            records = self._rounds.records
            if (loss := await self._training(self._learner.evaluate)) is not None:
                self._setbacks.judged(loss, records)
                self._losses = spread((*self._losses, Loss(len(records.visible), loss)))

    def _train(self, progress: float) -> None:
        start_s, before = self._clock.monotonic_s(), self._num_tokens
        num_steps = self._plan.steps_per_round - self._learner.round_steps
        progress += self._learner.round_steps / (self._plan.steps_per_round * self._rounds.num_rounds)  # after a pause
        self._learner.train(num_steps, progress, self._rounds.poll, self._on_step)
        self._pace.ended(self._num_tokens - before, self._clock.monotonic_s() - start_s)

    def _on_step(self, report: StepReport) -> None:
        self._step += 1
        self._num_tokens += report.num_tokens
        self._spike_rate = report.spike_rate
        self._loss = report.loss if self._loss is None else 0.9 * self._loss + 0.1 * report.loss
