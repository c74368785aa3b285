"""Support for `spikemesh.join(train=function)`, which replaces the built-in training loop with the user's.

The user's loop supplies the optimizer and the data. The node supplies the model. After each *round* of local steps, the
node publishes the change in the weights to its peers. The *merged weights* combine the published updates of all nodes.
See `examples/custom_loop.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from spikemesh.node import RoundManager, SystemClock, VolunteerStatistics, make_low_priority_offload
from spikemesh.node.statistics import ThroughputMeter
from spikemesh.run.model_file import build_model
from spikemesh.run.pause import PausePolicy
from spikemesh.run.session import NodeSession

if TYPE_CHECKING:
    from spikemesh.models import SpikingLM
    from spikemesh.outer import OuterOptimizer


class TrainingContext:
    """The argument of a custom training loop. It gives the loop the model and an iterator over the run's rounds.

    Use this object only in the thread that runs the loop.

    Example:
        ```python
        def train(run: spikemesh.TrainingContext) -> None:
            optimizer = torch.optim.SGD(run.model.parameters(), lr=0.2)
            for _ in run.rounds():
                for tokens in next_batches():
                    run.rebase()
                    take_step(run.model, optimizer, tokens)
                    run.outer_optimizer.num_tokens += tokens.numel()
        ```
    """

    def __init__(
        self,
        model: SpikingLM,
        outer_optimizer: OuterOptimizer,
        rounds: RoundManager,
        publish: Callable[[], None],
        wait_for_resume: Callable[[], bool],
    ) -> None:
        self.outer_optimizer = outer_optimizer
        """Computes each round's update. After each step, add the batch's token count to its `num_tokens`."""
        self._model, self._rounds, self._publish, self._wait_for_resume = model, rounds, publish, wait_for_resume
        self.num_tokens = 0
        """The total number of tokens in all published rounds."""

    @property
    def model(self) -> SpikingLM:
        """The torch module. It maps tokens [batch, length] to (logits [batch, length, 256], new recurrent state)."""
        return self._model

    def rounds(self) -> Iterator[float]:
        """Iterate over the remaining rounds, yielding the completed fraction of the run (0 to 1).

        Train for one round in each iteration. When the iteration ends, the node publishes the largest changes in the
        model's weights. To evaluate the merged weights, use `outer_optimizer.use_merged_weights()`.
        """
        while not self._rounds.is_finished:
            self.rebase()
            yield self._rounds.progress
            self.num_tokens += self.outer_optimizer.num_tokens
            self._publish()
            self._wait_for_resume()  # A guest waits here for the verdict on its update.

    def rebase(self) -> None:
        """Apply the updates that other nodes have published, keeping your local changes. Call this between steps.

        The call blocks while training is paused. If the node is stopping, the call raises an exception that your loop
        must not catch. The interrupted round continues when the node is started again.
        """
        if self._rounds.get_pause_reason():
            self._wait_for_resume()
        self._rounds.rebase()


TrainingLoop = Callable[[TrainingContext], None]


class CustomLoopVolunteer:
    """Runs a custom training loop in a low-priority thread, so that the node stays responsive."""

    dataset = None
    """A custom loop loads its own data, so there are no dataset statistics."""

    def __init__(self, session: NodeSession, loop: TrainingLoop, *, pauses: PausePolicy, niceness: int) -> None:
        from spikemesh.outer import OuterConfig, OuterOptimizer
        from spikemesh.train import TrainConfig

        genesis = session.node.ledger.genesis
        train_config = TrainConfig.from_dict(genesis.train)
        model = build_model(genesis, session.initial_weights)
        outer_optimizer = OuterOptimizer(
            model,
            OuterConfig.from_dict(genesis.outer),
            fixed_point_exponent=genesis.fixed_point_exponent,
            # A custom loop has its own schedule, so the limit assumes the peak learning rate in every round.
            max_change=train_config.compute_max_change(train_config.learning_rate * train_config.inner_steps),
        )
        self._rounds = RoundManager(
            node=session.node,
            optimizer=outer_optimizer,
            num_rounds=train_config.num_rounds,
            folder=session.folder.path,
            get_pause_reason=pauses.get_reason,
        )
        self._context = TrainingContext(model, outer_optimizer, self._rounds, self._publish, self._wait_for_resume)
        self._loop = loop
        self._executor = make_low_priority_offload(niceness)
        self._clock, self._throughput, self._state = SystemClock(), ThroughputMeter(), "starting"
        self._round_start_s, self._tokens_before_round = 0.0, 0

    async def run(self) -> None:
        """Run the custom loop until it returns."""
        self._rounds.start()
        self._event_loop = asyncio.get_running_loop()
        self._state, self._round_start_s = "training", self._clock.monotonic_s()
        await self._rounds.train(self._executor, self._loop, self._context)
        self._state = "done"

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
            num_unpublished=self._rounds.num_unpublished,
            unpublished_reason=self._rounds.unpublished_reason,
        )

    def _wait_for_resume(self) -> bool:
        """Block the training thread until the pause ends."""
        return asyncio.run_coroutine_threadsafe(self._rounds.wait_until_ready(), self._event_loop).result()

    def _publish(self) -> None:
        """Publish the finished round from the training thread."""
        now_s, num_tokens = self._clock.monotonic_s(), self._context.num_tokens
        self._throughput.record_round(num_tokens - self._tokens_before_round, now_s - self._round_start_s)
        self._round_start_s, self._tokens_before_round = now_s, num_tokens
        asyncio.run_coroutine_threadsafe(self._rounds.publish(), self._event_loop).result()
