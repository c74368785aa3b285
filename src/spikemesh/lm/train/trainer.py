"""The built-in trainer, which trains one worker's copy of the model as in DiLoCo.

`Trainer.run` is an ordinary training loop. It takes steps with AdamW on this worker's part of the dataset, and calls
the step hook after each. The hook ends the rounds and applies the updates of other workers. On a GPU, it does so in
the background on a `Mirror`, and the loop waits only for copies (decision 062).

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
import numpy.typing as npt

from spikemesh.diloco.hook import StepHook
from spikemesh.diloco.loop_calls import LoopCalls
from spikemesh.diloco.mirror import Mirror
from spikemesh.diloco.outer.config import OuterConfig
from spikemesh.diloco.outer.layout import ParameterVector
from spikemesh.diloco.outer.optimizer import LrMultiplier, OuterOptimizer, State, check_state
from spikemesh.diloco.outer.result import Participation, RoundResult
from spikemesh.diloco.ranks import Ranks
from spikemesh.lm.data.corpus import take_eval_sequences
from spikemesh.lm.data.documents import Text
from spikemesh.lm.model import ModelConfig, SpikeMeter, SpikingLM
from spikemesh.lm.train.accumulation import GradientAccumulator, explain_out_of_memory
from spikemesh.lm.train.adamw import AdamW
from spikemesh.lm.train.config import TrainConfig
from spikemesh.lm.train.data_parallel import DataParallelRunner
from spikemesh.lm.train.device import DevicePlan
from spikemesh.lm.train.device_weights import DeviceWeights
from spikemesh.lm.train.evaluation import evaluate_loss
from spikemesh.lm.train.memory import tune_allocator
from spikemesh.lm.train.tbptt import TBPTTRunner
from spikemesh.swarm.codec import LazyTensor
from spikemesh.utils.coordinates import Vector

MIN_FLOOR_TOPK = 0.25
"""With sparser updates, the head's second moments get no floor. At top 1/64, it raised the loss even on equal data."""

FOREGROUND_DEVICES = ("cpu", "mps")
"""These devices train in main memory, where the copies for background jobs would crowd out the model."""

Result = TypeVar("Result")
SavedState = dict[str, npt.NDArray[Any] | LazyTensor]


@dataclass(frozen=True, kw_only=True)
class StepStatistics:
    """The metrics of one inner step.

    Attributes:
        step: The number of steps that this worker has taken, including this one.
        loss: The training loss in nats per byte.
        spike_rate: The fraction of the neurons that fire per token.
        learning_rate: The learning rate before per-tensor multipliers.
        num_tokens: The number of tokens in the batch.
    """

    step: int
    loss: float
    spike_rate: float
    learning_rate: float
    num_tokens: int

    @property
    def metrics(self) -> dict[str, float]:
        return {"spike_rate": self.spike_rate}


class Trainer:
    """Trains one worker's copy of a run's model.

    It is a `Learner`. Use it only in the thread that has created it, which is the loop's thread. If `in_background`
    is true, another thread may run the hook's jobs during `run`.

    Args:
        config: The model's architecture.
        train_config: Hyperparameters of the inner loop.
        outer_config: Hyperparameters of the outer optimizer.
        initial_weights: The run's initial weights [A].
        text: The part of the training text that this worker trains on.
        seed: This worker's seed for sampling batches.
        held_out: Text for `evaluate`, which no worker trains on.
        fixed_point_exponent: Every value in an update is an integer multiple of `2 ** fixed_point_exponent`.
        plan: The device, precision and micro-batch size (see `plan_training`). None runs whole batches on the CPU in
            float32.
        on_shrink: Called with the smaller plan that the trainer switches to after running out of memory.
        ranks: The processes that share each batch. This one must be rank 0, and have called `send_setup`.
        scratch_folder: Where large temporary files go (see `Scratch`).
        in_background: Whether the outer optimizer works on a copy of the weights in main memory, instead of on the
            model itself. By default it does if the device has memory of its own.

    Raises:
        InvalidData: If `initial_weights` does not match `config`.
        InsufficientMemory: If the model does not fit on the device.
    """

    def __init__(
        self,
        config: ModelConfig,
        train_config: TrainConfig,
        outer_config: OuterConfig,
        initial_weights: Vector,
        text: Text,
        *,
        seed: int,
        held_out: Text | None = None,
        fixed_point_exponent: int = -26,
        plan: DevicePlan | None = None,
        on_shrink: Callable[[DevicePlan], None] | None = None,
        ranks: Ranks | None = None,
        scratch_folder: Path | None = None,
        in_background: bool | None = None,
    ) -> None:
        tune_allocator(config.layout)
        plan = plan or DevicePlan(micro_batch=train_config.batch_size)
        self.train_config = train_config
        self._accumulator = GradientAccumulator(plan, on_shrink)
        with explain_out_of_memory():
            self.model = SpikingLM.from_flat(config, initial_weights).to(plan.device)
            self._optimizer = AdamW(self.model, train_config)
        self._held_out = held_out
        live = ParameterVector(self.model)
        if in_background is None:
            in_background = plan.device not in FOREGROUND_DEVICES
        self._mirror: Mirror | None = None
        if in_background:
            self._mirror = Mirror(DeviceWeights(self.model), {}, initial_weights)
            self._mirror.overwrite_model()
        self._loop_thread = threading.current_thread()
        self._calls = LoopCalls()
        self._round_end_state: SavedState | None = None  # From `make_update` until `state` takes it.
        multipliers = self._optimizer.lr_multipliers
        self.outer_optimizer = OuterOptimizer(
            live if self._mirror is None else self._mirror.values,
            outer_config,
            fixed_point_exponent=fixed_point_exponent,
            lr_multipliers=[LrMultiplier(live.spans[name], factor) for name, factor in multipliers.items()],
            evaluate=None if held_out is None else partial(self._call_in_loop, self._compute_loss, held_out),
            merged=initial_weights,
            scratch_folder=scratch_folder,
        )
        make_runner = TBPTTRunner if ranks is None else partial(DataParallelRunner, ranks)
        self._runner = make_runner(text, train_config, seed=seed, accumulator=self._accumulator)
        self._step = 0
        self._round_steps = 0
        self._round_lr = 0.0  # The sum of the learning rates of this round's steps.
        # AdamW can use a different beta1 when other workers train too (`in_swarm`), which matters most in the first
        # round. We learn only after that round whether other workers exist, so assume that they do.
        self._optimizer.in_swarm = True

    @property
    def plan(self) -> DevicePlan:
        """The current plan. Its micro-batch shrinks if the device runs out of memory."""
        return self._accumulator.plan

    @property
    def in_background(self) -> bool:
        """Whether the hook's jobs may run in another thread."""
        return self._mirror is not None

    @property
    def step(self) -> int:
        """The number of inner steps that this worker has taken."""
        return self._step

    @property
    def round_steps(self) -> int:
        """The number of inner steps since the last `make_update`."""
        return self._round_steps

    @property
    def is_round_over(self) -> bool:
        return self._round_steps >= self.train_config.inner_steps

    # --- In the loop's thread

    def run(self, hook: StepHook) -> None:
        """Train as a worker of a run, until the run is complete or the node stops."""
        try:
            hook.start()
            while not hook.is_done:
                if hook.must_wait:
                    assert isinstance(hook.job, Future)
                    self._calls.wait(hook.job)
                    self._calls.answer()
                    hook.sync()
                else:
                    report = self.train_step(hook.progress)
                    self._calls.answer()
                    hook.after_step(report)
        except BaseException:
            self._calls.close()
            raise

    def train(self, num_steps: int, progress: float) -> list[StepStatistics]:
        """Take `num_steps` steps without a node. `progress` is that of the first step."""
        return [self.train_step(progress + index / self.train_config.num_steps) for index in range(num_steps)]

    def train_step(self, progress: float) -> StepStatistics:
        """Take one step. `progress` is the completed fraction of the run, from 0 to 1, and sets the learning rate."""
        train_config = self.train_config
        lr = train_config.lr_at(progress, self._optimizer.num_steps / train_config.num_steps)
        with SpikeMeter(self.model) as meter:
            result = self._runner.train_step(self.model, self._optimizer, self._step, lr)
        self._step += 1
        self._round_steps += 1
        self._round_lr += lr
        return StepStatistics(
            step=self._step,
            loss=result.loss,
            spike_rate=meter.mean_rate,
            learning_rate=lr,
            num_tokens=result.num_tokens,
        )

    def end_round(self) -> None:
        """Do nothing. `make_update` ends the round, because AdamW's next state depends on who has taken part."""

    def update_model(self) -> None:
        """Exchange the changes of the model and of the mirror, if there is one."""
        if self._mirror is not None:
            self._mirror.exchange()

    # --- In jobs. Each method is followed by the part of it that needs the loop's thread.

    def _call_in_loop(self, work: Callable[..., Result], *args: object) -> Result:
        """Return `work(*args)`. A job in the background waits until the loop has made the call between two steps."""
        if self._mirror is None or threading.current_thread() is self._loop_thread:
            return work(*args)
        return self._calls.submit(partial(work, *args)).result()

    def make_update(self, participation: Participation, records: object = None) -> RoundResult:
        """End the round, and return its update. `records` is not needed.

        Raises:
            ValueError: If no step was taken in this round.
            UpdateWithheld: If the update fails the self-check.
        """
        self._call_in_loop(self._close_round, participation.num_workers)
        return self.outer_optimizer.compute_update(participation.num_workers, participation.staleness)

    def _close_round(self, num_workers: int) -> None:
        """Tell the outer optimizer about this round, and prepare AdamW for the next."""
        if self._round_steps == 0:
            raise ValueError("there is no update to publish: call train() first")
        config = self.train_config
        self.outer_optimizer.max_change = config.compute_max_change(self._round_lr)
        self.outer_optimizer.num_tokens = self._round_steps * config.batch_size * config.seq_len
        self._round_steps = 0
        self._round_lr = 0.0
        self._optimizer.in_swarm = num_workers > 1
        if self._optimizer.in_swarm and self.outer_optimizer.config.topk_fraction >= MIN_FLOOR_TOPK:
            self._optimizer.floor_head_moments()
        if self.in_background:
            self._round_end_state = self._hand_over_state()

    def evaluate(self, theta: Vector | None = None, /) -> float | None:
        """Return the loss on one held-out batch in nats per byte, or None if it is not finite.

        Args:
            theta: The weights [A] to measure. The default is the merged weights.
        """
        if self._held_out is None:
            return None
        with self.outer_optimizer.use_merged_weights(theta):
            loss = self._call_in_loop(self._compute_loss, self._held_out)
        return loss if math.isfinite(loss) else None

    def _compute_loss(self, text: Text) -> float:
        """Return the loss of the outer optimizer's live weights."""
        seq_len = self.train_config.seq_len
        num_bytes = seq_len * self.train_config.batch_size
        sequences = take_eval_sequences(text, num_bytes=num_bytes, seq_len=seq_len)

        def compute_loss(plan: DevicePlan) -> float:
            with self._lend_mirror(), plan.autocast():
                return evaluate_loss(plan.prepare(self.model), sequences, batch_size=plan.micro_batch)

        return self._accumulator.run_within_memory(self.model, compute_loss)

    def _lend_mirror(self) -> AbstractContextManager[None]:
        return nullcontext() if self._mirror is None else self._mirror.lend(self._mirror.values)

    def reset_training_state(self) -> None:
        """Restart AdamW and the round, like a worker that has just joined, but with new batches."""
        self._round_end_state = None
        self._call_in_loop(self._reset)

    def _reset(self) -> None:
        if self._mirror is not None:
            self._mirror.overwrite_model()
        self._optimizer.reset()
        self._runner.reset()
        self._round_steps = 0
        self._round_lr = 0.0

    def state(self) -> SavedState:
        """Return the step counters and the states of the outer optimizer and AdamW. The arrays need not be copies.

        The first call after `make_update` leaves out the steps that the loop has taken during that job.
        """
        inner_state = self._round_end_state or self._call_in_loop(self._hand_over_state)
        self._round_end_state = None
        return {**self.outer_optimizer.state(), **inner_state}

    def _hand_over_state(self) -> SavedState:
        """Bring the mirror up to date, and return the counters and AdamW's state at the same moment."""
        self.update_model()
        return {
            **self._optimizer.state(copy=self.in_background),
            "steps": np.array([self._step, self._round_steps], np.int64),
            "round_lr": np.array([self._round_lr], np.float64),
        }

    def load_state(self, state: State) -> None:
        """Resume from `state()`, on top of the current merged weights.

        Raises:
            InvalidData: If the state is damaged or belongs to a different model.
        """
        self.outer_optimizer.load_state(state)
        self._call_in_loop(self._load_inner_state, state)

    def _load_inner_state(self, state: State) -> None:
        if self._mirror is not None:
            self._mirror.overwrite_model()
        self._optimizer.load_state(state)
        check_state(state, {"steps": ((2,), np.int64), "round_lr": ((1,), np.float64)})
        self._step, self._round_steps = state["steps"][0:2].tolist()
        self._round_lr = state["round_lr"][0:1].item()
