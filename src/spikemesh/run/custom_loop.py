"""A training loop that is not ours: it has the model, an optimiser and data of its own; the run has the rounds."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from spikemesh.node import RoundManager, SystemClock, ThroughputMeter, VolunteerStatistics, make_low_priority_offload
from spikemesh.run.model_file import build_model
from spikemesh.run.pause import PausePolicy
from spikemesh.run.session import NodeSession

if TYPE_CHECKING:
    from spikemesh.models import SpikingLM
    from spikemesh.outer import OuterOptimizer


class TrainingContext:
    """What a loop sees of its run. Use it in the thread in which the loop was called."""

    def __init__(
        self,
        model: SpikingLM,
        outer_optimizer: OuterOptimizer,
        rounds: RoundManager,
        publish: Callable[[], bool],
        wait_for_resume: Callable[[], bool],
    ) -> None:
        self.outer_optimizer = outer_optimizer
        """Add to its `num_tokens` how many bytes you trained on."""
        self._model, self._rounds, self._publish, self._wait_for_resume = model, rounds, publish, wait_for_resume
        self.num_tokens = 0
        """In all rounds that were published."""

    @property
    def model(self) -> SpikingLM:
        """With the weights that you train, a torch module: `model(tokens [B, L])` gives (logits [B, L, 256], state)."""
        return self._model

    def rounds(self) -> Iterator[float]:
        """One turn for each round that is left, with how far the run is, 0..1. What happened to the weights in a turn
        is published at its end; they are the merged ones again then."""
        while not self._rounds.is_finished:
            self.rebase()
            yield self._rounds.progress
            self.num_tokens += self.outer_optimizer.num_tokens
            if not self._publish():
                return

    def rebase(self) -> None:
        """Take in what others published meanwhile, on top of which your steps stay. Call it between two steps.

        While training pauses (`spikemesh pause`), it waits. When the node leaves, this ends the loop with an exception,
        to be let through; the round goes on at its return.
        """
        if self._rounds.get_pause_reason():
            self._wait_for_resume()
        self._rounds.rebase()


TrainingLoop = Callable[[TrainingContext], None]


class CustomLoopVolunteer:
    """Runs a loop in a thread that gives way to the node's own work."""

    text = None
    """The loop's own, and nothing is known of it."""

    def __init__(self, session: NodeSession, loop: TrainingLoop, *, pauses: PausePolicy, niceness: int) -> None:
        from spikemesh.outer import OuterOptimizer
        from spikemesh.train import TrainConfig

        genesis = session.node.ledger.genesis
        recipe = TrainConfig.from_dict(genesis.recipe)
        model = build_model(genesis, session.initial_weights)
        outer_optimizer = OuterOptimizer(model, recipe, fixed_point_exponent=genesis.fixed_point_exponent)
        self._rounds = RoundManager(
            node=session.node,
            signer=session.signer,
            optimizer=outer_optimizer,
            num_rounds=recipe.num_rounds,
            folder=session.folder.path,
            get_pause_reason=pauses.get_reason,
        )
        self._context, self._loop = (
            TrainingContext(model, outer_optimizer, self._rounds, self._publish, self._wait_for_resume),
            loop,
        )
        self._executor = make_low_priority_offload(niceness)
        self._clock, self._throughput, self._state = SystemClock(), ThroughputMeter(), "starting"
        self._round_start_s, self._tokens_before_round = 0.0, 0

    async def run(self) -> None:
        """Until the loop returns."""
        self._rounds.start()
        self._event_loop = asyncio.get_running_loop()
        self._state, self._round_start_s = "training", self._clock.monotonic_s()
        await self._rounds.train(self._executor, self._loop, self._context)
        self._state = self._rounds.outcome

    def statistics(self) -> VolunteerStatistics:
        num_tokens = self._context.num_tokens
        return VolunteerStatistics(
            state="paused" if self._rounds.pause_reason else self._state,
            pause_reason=self._rounds.pause_reason,
            round=self._rounds.num_completed,
            num_rounds=self._rounds.num_rounds,
            num_tokens=num_tokens,
            tokens_per_s=self._throughput.tokens_per_s,
            progress=self._rounds.progress,
            eta_s=self._throughput.estimate_remaining_s(self._rounds.num_rounds - self._rounds.num_completed),
        )

    def _wait_for_resume(self) -> bool:
        """Called where training pauses, by the loop's thread."""
        return asyncio.run_coroutine_threadsafe(self._rounds.wait_until_ready(), self._event_loop).result()

    def _publish(self) -> bool:
        """Called at the end of each round, by the loop's thread."""
        now_s, num_tokens = self._clock.monotonic_s(), self._context.num_tokens
        self._throughput.record_round(num_tokens - self._tokens_before_round, now_s - self._round_start_s)
        self._round_start_s, self._tokens_before_round = now_s, num_tokens
        return asyncio.run_coroutine_threadsafe(self._rounds.publish(), self._event_loop).result()
