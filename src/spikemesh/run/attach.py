"""A training loop that is not ours: it has the model, an optimiser and data of its own; the run has the rounds."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from spikemesh.node import Pace, Rounds, SystemClock, VolunteerStatistics, giving_way
from spikemesh.run.model_file import build_model
from spikemesh.run.open import OpenNode
from spikemesh.run.pause import Pauses

if TYPE_CHECKING:
    from spikemesh.models import SpikingLM
    from spikemesh.outer import OuterOptimizer


class Attached:
    """What a loop sees of its run. Use it in the thread in which the loop was called."""

    def __init__(
        self,
        model: SpikingLM,
        author: OuterOptimizer,
        rounds: Rounds,
        publish: Callable[[], bool],
        go_on: Callable[[], bool],
    ) -> None:
        self.author = author
        """Add to its `num_tokens` how many bytes you trained on."""
        self._model, self._rounds, self._publish, self._go_on = model, rounds, publish, go_on
        self.num_tokens = 0
        """In all rounds that were published."""

    @property
    def model(self) -> SpikingLM:
        """With the weights that you train, a torch module: `model(tokens [B, L])` gives (logits [B, L, 256], state)."""
        return self._model

    def rounds(self) -> Iterator[float]:
        """One turn for each round that is left, with how far the run is, 0..1. What happened to the weights in a turn
        is published at its end; they are the merged ones again then."""
        while not self._rounds.are_over:
            self.rebase()
            yield self._rounds.progress
            self.num_tokens += self.author.num_tokens
            if not self._publish():
                return

    def rebase(self) -> None:
        """Take in what others published meanwhile, on top of which your steps stay. Call it between two steps.

        While training pauses (`spikemesh pause`), it waits. When the node leaves, this ends the loop with an exception,
        to be let through; the round goes on at its return.
        """
        if self._rounds.why_paused():
            self._go_on()
        self._rounds.rebase()


Loop = Callable[[Attached], None]


class AttachedVolunteer:
    """Runs a loop in a thread that gives way to the node's own work."""

    text = None
    """The loop's own, and nothing is known of it."""

    def __init__(self, opened: OpenNode, loop: Loop, *, pauses: Pauses, niceness: int) -> None:
        from spikemesh.outer import OuterOptimizer
        from spikemesh.train import TrainConfig

        genesis = opened.node.ledger.genesis
        recipe = TrainConfig.from_dict(genesis.recipe)
        model = build_model(genesis, opened.start)
        author = OuterOptimizer(model, recipe, grid_exponent=genesis.grid_exponent)
        self._rounds = Rounds(
            node=opened.node,
            signer=opened.signer,
            author=author,
            num_rounds=recipe.num_rounds,
            folder=opened.folder.path,
            why_paused=pauses.why,
        )
        self._attached, self._loop = Attached(model, author, self._rounds, self._publish, self._go_on), loop
        self._training = giving_way(niceness)
        self._clock, self._pace, self._state = SystemClock(), Pace(), "starting"
        self._begun_s, self._num_paced = 0.0, 0

    async def run(self) -> None:
        """Until the loop returns."""
        self._rounds.begin()
        self._nodes_loop = asyncio.get_running_loop()
        self._state, self._begun_s = "training", self._clock.monotonic_s()
        await self._rounds.train(self._training, self._loop, self._attached)
        self._state = self._rounds.outcome

    def statistics(self) -> VolunteerStatistics:
        num_tokens = self._attached.num_tokens
        return VolunteerStatistics(
            state="paused" if self._rounds.paused else self._state,
            paused=self._rounds.paused,
            round=self._rounds.num_ended,
            num_rounds=self._rounds.num_rounds,
            num_tokens=num_tokens,
            tokens_per_s=self._pace.tokens_per_s,
            progress=self._rounds.progress,
            left_s=self._pace.left_s(self._rounds.num_rounds - self._rounds.num_ended),
        )

    def _go_on(self) -> bool:
        """Called where training pauses, by the loop's thread."""
        return asyncio.run_coroutine_threadsafe(self._rounds.go_on(), self._nodes_loop).result()

    def _publish(self) -> bool:
        """Called at the end of each round, by the loop's thread."""
        now_s, num_tokens = self._clock.monotonic_s(), self._attached.num_tokens
        self._pace.ended(num_tokens - self._num_paced, now_s - self._begun_s)
        self._begun_s, self._num_paced = now_s, num_tokens
        return asyncio.run_coroutine_threadsafe(self._rounds.publish(), self._nodes_loop).result()
