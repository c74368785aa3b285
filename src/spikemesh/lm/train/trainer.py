"""The built-in trainer: a model, its optimizer and an ordinary training loop.

`Trainer.run` takes steps on this worker's batches, and calls the step hook after each. The hook decides
when a round ends or other workers' updates are due. The `Learner` then does that work with the *outer optimizer*, which
turns the change of the weights into an update. On a GPU, it works in the background on a `Mirror`, a copy of
the weights in main memory.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from spikemesh.diloco.hook import StepHook
from spikemesh.diloco.learner import Learner, LocalModel, RoundSummary
from spikemesh.diloco.mirror import Mirror
from spikemesh.diloco.outer.config import OuterConfig
from spikemesh.diloco.outer.layout import ParameterVector
from spikemesh.diloco.outer.optimizer import OuterOptimizer, State, check_state
from spikemesh.diloco.outer.result import StepReport
from spikemesh.diloco.outer.step import Floats
from spikemesh.diloco.ranks import Ranks
from spikemesh.diloco.round_length import RoundLength
from spikemesh.diloco.staging import download, upload
from spikemesh.errors import InsufficientMemory
from spikemesh.lm.data.batches import TokenizedText, take_eval_sequences
from spikemesh.lm.data.documents import ConcatenatedText, Text
from spikemesh.lm.data.stream import BatchStream, Pieces, Position, SpanStream, TextPieces
from spikemesh.lm.family import Family, list_lr_multipliers, load_module
from spikemesh.lm.tokenizer import TextTokenizer
from spikemesh.lm.train.config import DevicePlan, TrainConfig
from spikemesh.lm.train.data_parallel import DataParallelStep
from spikemesh.lm.train.evaluation import evaluate_loss
from spikemesh.lm.train.failures import explain_out_of_memory
from spikemesh.lm.train.gpu.sharing import DeviceSharing, SharingOptions
from spikemesh.lm.train.memory import tune_allocator
from spikemesh.lm.train.modules import seeded_step
from spikemesh.lm.train.step import DeviceModel, TrainingStep
from spikemesh.notices import Notice
from spikemesh.swarm.codec import Tensors
from spikemesh.utils.coordinates import Vector

MIN_FLOOR_TOPK = 0.25
"""The fraction of the weights that an update must send for `InnerOptimizer.floor_second_moments` to be used.

That floor keeps workers whose text lacks a token from outvoting those that need it. But with updates of 1/64 of the
weights, it raised the loss even when all workers had the same data.
"""

DATA_POLL_S = 0.5

FOREGROUND_DEVICES = ("cpu", "mps")
"""These devices train in main memory, where a `Mirror` would crowd out the model. They do without one."""


def stream_batches(
    text: Text | Pieces,
    tokenizer: TextTokenizer,
    config: TrainConfig,
    *,
    seed: int,
    position: Position | None = None,
    is_repeatable: bool = False,
) -> BatchStream:
    """Return the batches that a worker with this seed reads of a text in memory, or of a dataset."""
    pieces = TextPieces(text) if isinstance(text, np.ndarray | ConcatenatedText) else text
    spans = SpanStream(
        pieces, tokenizer, seq_len=config.seq_len, span_sequences=config.tbptt_sequences, seed=seed, position=position
    )
    spans.is_repeatable = is_repeatable
    return BatchStream(spans, config.batch_size)


class Trainer(LocalModel):
    """Trains one worker's copy of a run's model.

    Use it only in the thread that has created it.

    Args:
        family: The model.
        train_config: Hyperparameters of the inner loop.
        outer_config: Hyperparameters of the outer optimizer.
        initial_weights: The run's initial weights [A].
        text: The text to train on, in memory or as the pieces of a dataset.
        seed: This worker's seed for the order of the text.
        position: Where to continue reading it.
        held_out: Text for measuring losses, which no worker trains on.
        fixed_point_exponent: Every value in an update is an integer multiple of `2 ** fixed_point_exponent`.
        plan: The device, precision and micro-batch size (see `plan_training`). None runs whole batches on the CPU in
            float32.
        emit: Is told when a step changes the plan, as after running out of memory.
        ranks: The processes that share each batch. This one must be rank 0, and have called `send_setup`.
        scratch_folder: Where large temporary files go (see `Scratch`).
        in_background: Whether the outer optimizer works on a copy of the weights in main memory, instead of on the
            model itself. By default it does if the device has memory of its own, and the plan allows it.
        sharing: What the trainer leaves of its device to other programs.
        is_repeatable: Whether the seed decides every step on a CPU, even if that means waiting for a download.

    Attributes:
        step: Takes the training steps.
        model: The module that is being trained.
        learner: Connects the model to a run.
        sharing: Rests between micro-batches, and frees a GPU during pauses.
        batches: Supplies the text of each step.
        data_wait_s: For how long `run` has been waiting for the text of the next step. Other threads may read it.

    Raises:
        InvalidData: If `initial_weights` does not match the model.
        InsufficientMemory: If the model does not fit on the device.
    """

    def __init__(
        self,
        family: Family,
        train_config: TrainConfig,
        outer_config: OuterConfig,
        initial_weights: Vector,
        text: Text | Pieces,
        *,
        seed: int,
        position: Position | None = None,
        held_out: Text | None = None,
        fixed_point_exponent: int = -26,
        plan: DevicePlan | None = None,
        emit: Callable[[Notice], None] = lambda _: None,
        ranks: Ranks | None = None,
        scratch_folder: Path | None = None,
        in_background: bool | None = None,
        sharing: SharingOptions | None = None,
        is_repeatable: bool = False,
    ) -> None:
        tune_allocator(family.num_parameters)
        plan = plan or DevicePlan(micro_batch=train_config.batch_size)
        self.train_config = train_config
        self._seed = seed
        self._is_repeatable = is_repeatable and plan.device == "cpu"
        # This starts a download, which then overlaps with building the model.
        self.batches = stream_batches(
            text, family.tokenizer, train_config, seed=seed, position=position, is_repeatable=self._is_repeatable
        )
        self.data_wait_s = 0.0
        with explain_out_of_memory():
            self.model = load_module(family, initial_weights)
        on_device = DeviceModel(family, self.model, plan, emit)
        make_step = TrainingStep if ranks is None else partial(DataParallelStep, ranks)
        self.step = make_step(on_device, train_config)
        self.sharing = DeviceSharing(self.step, sharing or SharingOptions())
        self._held_out = None if held_out is None else TokenizedText(held_out, family.tokenizer)
        self._last_lr = 0.0
        self._round_lr = 0.0  # The sum of the learning rates of this round's steps.
        # The optimizer can use another beta1 when other workers train too (`in_swarm`), which matters most in the first
        # round. We learn only after that round whether other workers exist, so assume that they do.
        self.step.optimizer.in_swarm = True

        if in_background is None:
            in_background = plan.device not in FOREGROUND_DEVICES and plan.allows_mirror
        weights = DeviceWeights(self.model, self.sharing.unpark, on_device.copy_weights)
        mirror = Mirror(weights, initial_weights) if in_background else None
        outer = OuterOptimizer(
            ParameterVector(self.model) if mirror is None else mirror,
            outer_config,
            fixed_point_exponent=fixed_point_exponent,
            lr_multipliers=list_lr_multipliers(family, train_config),
            merged=initial_weights,
            scratch_folder=scratch_folder,
        )
        round_length = RoundLength(train_config.inner_steps)
        self.learner = Learner(self, outer, round_length, mirror=mirror, can_evaluate=held_out is not None)

    @property
    def plan(self) -> DevicePlan:
        """The current plan. Its micro-batch shrinks if the device runs out of memory."""
        return self.step.model.plan

    @property
    def bytes_per_token(self) -> float:
        """The size of a token in the held-out text, or 1 if there is none."""
        return 1.0 if self._held_out is None else self._held_out.bytes_per_token

    def steer(self, train_config: TrainConfig) -> None:
        """Use the learning rate and the length of rounds of `train_config` from the next step on."""
        self.train_config = train_config
        if self.train_config.inner_steps != self.learner.round_length.num_steps:
            self.learner.round_length = RoundLength(self.train_config.inner_steps)

    def replace_text(self, text: Pieces) -> None:
        """Train on another dataset from the next step on."""
        tokenizer = self.step.model.family.tokenizer
        position = self.batches.position
        self.batches = stream_batches(
            text, tokenizer, self.train_config, seed=self._seed, position=position, is_repeatable=self._is_repeatable
        )

    def run(
        self,
        hook: StepHook,
        save_position: Callable[[Position], None] | None = None,
        prepare_step: Callable[[float], bool] | None = None,
    ) -> None:
        """Train as a worker of a run, until the run's budget is spent or the node stops.

        Args:
            save_position: Receives the position in the text at the end of each round, and when training ends.
            prepare_step: Replaces `batches.wait_until_ready` before each step, and may call the two methods above.
        """
        save_position = save_position or (lambda _: None)
        prepare_step = prepare_step or self.batches.wait_until_ready
        if not isinstance(self.step, DataParallelStep):  # The other ranks would not cut their steps short.
            self.sharing.must_halt = hook.must_halt
        hook.start(on_round_end=lambda: save_position(self.batches.position))
        while hook.wait_for_next_step():
            # An outage may last for hours. Meanwhile, the loop must still answer the hook's job, and be able to stop.
            if not prepare_step(DATA_POLL_S):
                self.data_wait_s += DATA_POLL_S
                self.sharing.note_waiting()
                hook.sync()
                continue
            self.data_wait_s = 0.0
            report = self.try_step(hook.progress)
            if report is None:
                hook.sync()
            else:
                hook.after_step(report)
        self.sharing.must_halt = lambda: False
        self.data_wait_s = 0.0
        save_position(self.batches.position)

    def train(self, num_steps: int, progress: float) -> list[StepReport]:
        """Take `num_steps` steps without a node, as the only worker. `progress` is that of the first step."""
        reports = []
        for index in range(num_steps):
            report = self.train_step(progress + index / self.train_config.num_steps)
            self.learner.count_step(report.num_tokens)
            reports.append(report)
        return reports

    def try_step(self, progress: float) -> StepReport | None:
        """Like `train_step`, but return None if the device's owner needs its time or its memory now."""
        if not self.sharing.prepare_step():
            return None
        try:
            return self.train_step(progress)
        except InsufficientMemory as error:
            failure = InsufficientMemory(error.problem, hint=error.hint)  # Its traceback would keep the activations.
        if not self.sharing.pause_if_room_was_taken():
            raise failure
        return None

    def train_step(self, progress: float) -> StepReport:
        """Take one step, which the caller must then have the learner count.

        Args:
            progress: The fraction of the budget that the swarm has trained, from 0 to 1. It sets the learning rate.
        """
        num_batches = self.learner.batches_per_step
        lr = self.train_config.compute_lr(progress, self._last_lr, num_batches)
        randomness = seeded_step(self._seed, self.learner.step) if self._is_repeatable else nullcontext()
        with self.sharing.stepping(), randomness:
            report = self.step.run_next(self.batches, lr, num_batches)
        self._last_lr = lr
        self._round_lr += lr * math.sqrt(num_batches)
        return report

    # --- What the learner needs. See `LocalModel`.

    def summarize_round(self, num_steps: int, num_workers: int) -> RoundSummary:
        max_change = self.train_config.compute_max_change(self._round_lr)
        self._round_lr = 0.0
        self.step.optimizer.in_swarm = num_workers > 1
        if self.step.optimizer.in_swarm and self.learner.outer.config.topk_fraction >= MIN_FLOOR_TOPK:
            self.step.optimizer.floor_second_moments()
        return RoundSummary(max_change)

    def compute_loss(self, theta: Vector) -> float:
        """Return the loss on one held-out batch, in nats per byte. The learner has loaded `theta` into the model."""
        assert self._held_out is not None
        config = self.train_config
        sequences = take_eval_sequences(self._held_out, num_sequences=config.batch_size, seq_len=config.seq_len)
        self.sharing.unpark()
        return evaluate_loss(self.step.model, sequences)

    def reset(self) -> None:
        """Restart the optimizer, like a worker that has just joined, but continue with new batches."""
        self.sharing.unpark()  # Some optimizers create their state beside the weights at once.
        self.step.reset()
        self._last_lr = 0.0
        self._round_lr = 0.0

    def state(self, *, copy: bool) -> Tensors:
        lrs = np.array([self._last_lr, self._round_lr], np.float64)
        return {**self.step.optimizer.state(copy=copy), "lrs": lrs}

    def load_state(self, state: State) -> None:
        check_state(state, {"lrs": ((2,), np.float64)})
        with explain_out_of_memory():
            has_moments = self.step.optimizer.load_state(state)
        self._last_lr, self._round_lr = state["lrs"][0:2].tolist()
        if not has_moments:  # A new optimizer warms up, like that of a worker which has just joined.
            self._last_lr = 0.0


class DeviceWeights:
    """The `MirroredWeights` of the model, in the order of `ParameterVector`.

    Args:
        unpark: Brings the model back to its device, if it is parked in main memory.
        copy: Copies a parameter for `stash`.
    """

    is_float32 = True

    def __init__(
        self,
        model: nn.Module,
        unpark: Callable[[], None] = lambda: None,
        copy: Callable[[Tensor], Tensor] = torch.clone,
    ) -> None:
        self._model = model
        self._unpark = unpark
        self._copy = copy
        self._stash: list[Tensor] = []

    @property
    def _parameters(self) -> list[Tensor]:
        # A detached tensor cannot be kept, because parking gives its parameter other memory.
        return [values.detach() for _, values in sorted(self._model.named_parameters())]

    def read_into(self, values: Floats) -> None:
        download(self._parameters, values)

    def write(self, theta: Vector) -> None:
        upload(theta, self._parameters)

    def add(self, changes: Floats) -> None:
        upload(changes, self._parameters, add=True)

    def stash(self) -> None:
        """Save the weights on their device for `unstash`. Between steps, the gradients leave that much room."""
        self._unpark()
        with explain_out_of_memory(), torch.no_grad():
            self._stash = [self._copy(values) for _, values in sorted(self._model.named_parameters())]

    def unstash(self) -> None:
        for values, saved in zip(self._parameters, self._stash, strict=True):
            values.copy_(saved)
        self._stash = []
