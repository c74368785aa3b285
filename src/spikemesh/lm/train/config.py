"""Hyperparameters of the inner training loop: the `[train]` section of a preset.

A worker trains in rounds, and publishes one weight update after each (see `spikemesh.diloco.outer`). A member's round
is `inner_steps` optimizer steps, and a guest's is set by time. This config is part of the run's description, so all
workers use the same values. The admin can change a few of them (`lm.presets.apply_settings`).
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Annotated, Literal, NamedTuple, Self

from msgspec import Meta

from spikemesh.utils.config import BaseConfig

SMALL_MODEL_PARAMETERS = 1 << 21
"""Below this size, matrix products are too small a part of a step for "auto" to choose a GPU or 16 bits on a CPU."""
GPU_DEVICES = ("cuda", "xpu")
"""The devices with memory of their own. torch calls the cards of AMD "cuda" too."""
MAX_BATCH_TOKENS = 1 << 22
MAX_INNER_STEPS = 1 << 16

MIN_SCREENING_TOKENS = 3072
"""On a CPU, updates are screened on this much text, about 8 kB. That suffices to tell most of them from noise."""
MIN_SCREENING_SEQUENCES = 8
"""An aggregator estimates the noise of a loss from the differences between sequences, so it needs several."""
SCREENING_ROUND_SHARE = 1 / 32
"""On a GPU, they are screened on this share of a round's tokens, which makes a large model's scores far less noisy."""
MIN_LOSS_TEST_SHARE = 1 / 4
"""The aggregate of a fragment is tested on at least this share of such a sample."""

CHANGE_PER_STEP = 0.85
"""A round's steps add up like a random walk whose steps have about this size, relative to the learning rate."""

MIN_FUSED_MICRO_BATCH = 8
"""The smallest micro-batch at which the fused kernels read memory efficiently.

They store activations as [neurons, tokens, sequences], and read four tokens of a neuron at once. With 8 sequences of
16-bit values, that is a whole burst of 64 bytes.
"""


def count_stacked(shape: tuple[int, ...], *, on_cpu: bool) -> int:
    """Return how many tensors of one shape Muon takes in a call. A GPU needs few launches, and a CPU its cache."""
    max_elements = 1 << 18 if on_cpu else 3 << 23
    return max(1, max_elements // math.prod(shape))


class TrainConfig(BaseConfig, frozen=True, kw_only=True):
    """Batch shape, optimizer options and learning-rate schedule."""

    budget_tokens: Annotated[int, Meta(ge=1, le=10**15, description="Tokens that all workers together train on.")] = (
        1_000_000
    )
    """The budget that a run starts with. The admin can change it, so a worker reads the current one from its node."""
    inner_steps: Annotated[int, Meta(ge=1, le=MAX_INNER_STEPS, description="Steps in a member's round.")] = 20
    """A round should last much longer than an update takes to reach the other workers."""
    batch_size: Annotated[int, Meta(ge=1, le=1 << 16, description="Sequences per step.")] = 8
    seq_len: Annotated[int, Meta(ge=2, le=1 << 16, description="Tokens per sequence.")] = 128
    tbptt_sequences: Annotated[
        int, Meta(ge=1, le=256, description="Consecutive sequences to read before the neuron state is reset.")
    ] = 1
    """The limit is low, because each step encodes its span of sequences again from the start."""

    learning_rate: Annotated[float, Meta(ge=0, le=10, description="Peak learning rate (LR).")] = 0.07
    lr_base_fan_in: Annotated[
        float,
        Meta(ge=0, le=1e9, description="Multiply a matrix's LR by this value / (its inputs per neuron). 0 disables."),
    ] = 0.0
    """The fan-in (number of inputs per neuron) at which a weight matrix uses the unscaled learning rate.

    Other matrices use the learning rate times `lr_base_fan_in / fan-in`. A step then changes a neuron's input by about
    the same amount at any fan-in (muP, Yang et al. 2021). That holds for AdamW. Muon spreads a step over all
    directions, so with it, this value should grow with the square root of the model's width.
    """
    embedding_lr_mult: Annotated[float, Meta(ge=0, le=100, description="LR multiplier of the embedding.")] = 2.0
    head_lr_mult: Annotated[float, Meta(ge=0, le=100, description="LR multiplier of the output head.")] = 1.0
    depth_lr_exponent: Annotated[
        float, Meta(ge=0, le=2, description="Divide the LR of each block's output matrix by num_layers ** this value.")
    ] = 0.0
    warmup_steps: Annotated[int, Meta(ge=1, le=1 << 20, description="Steps of each worker's linear warmup.")] = 50
    decay_ratio: Annotated[
        float, Meta(ge=0, le=1, description="Last fraction of the budget, over which the LR decays linearly.")
    ] = 0.5
    min_lr_ratio: Annotated[float, Meta(ge=0, le=1, description="Final LR as a fraction of the peak LR.")] = 0.02
    optimizer: Annotated[
        Literal["muon", "adamw"], Meta(description="The optimizer of the matrices. All other parameters use AdamW.")
    ] = "adamw"
    muon_step_rms: Annotated[
        float, Meta(ge=0, le=1, description="Root mean square of Muon's step, as a fraction of the matrix's LR.")
    ] = 0.5
    """With the default, both optimizers suit the same LR. Half of it lost to AdamW, alone and in a swarm."""
    step_size: Annotated[
        float, Meta(ge=0, le=1e6, description="Root mean square of a first step, over the LR. It sets limits only.")
    ] = 1.0
    """It is 1 for AdamW. If a family has optimizers of its own, `init` measures it."""
    beta1: Annotated[float, Meta(ge=0, le=0.9999, description="Momentum of Muon and AdamW.")] = 0.9
    swarm_beta1: Annotated[
        float, Meta(ge=0, le=0.9999, description="Used instead of beta1 while other workers train too. 0 disables.")
    ] = 0.0
    beta2: Annotated[float, Meta(ge=0, le=0.999999, description="AdamW second-moment decay.")] = 0.99
    weight_decay: Annotated[float, Meta(ge=0, le=10, description="Weight decay of the matrices.")] = 0.0
    grad_clip: Annotated[float, Meta(ge=1e-6, le=1e6, description="Maximum gradient norm.")] = 1.0

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.batch_size * self.seq_len > MAX_BATCH_TOKENS:
            raise ValueError(f"a batch can hold at most {MAX_BATCH_TOKENS} tokens; reduce batch_size or seq_len")

    @property
    def round_tokens(self) -> int:
        """The number of tokens in one round of one member."""
        return self.inner_steps * self.batch_size * self.seq_len

    @property
    def num_updates(self) -> int:
        """The number of rounds, of all workers together, that spend the budget."""
        return math.ceil(self.budget_tokens / self.round_tokens)

    @property
    def num_steps(self) -> int:
        """The number of steps in those rounds."""
        return self.num_updates * self.inner_steps

    def count_screening_sequences(self, *, on_cpu: bool) -> int:
        """Return the number of sequences in a sample on which an aggregator screens its guests' updates."""
        num_tokens: float = MIN_SCREENING_TOKENS
        if not on_cpu:
            num_tokens = max(num_tokens, SCREENING_ROUND_SHARE * self.round_tokens)
        return max(MIN_SCREENING_SEQUENCES, math.ceil(num_tokens / self.seq_len))

    def count_loss_test_sequences(self, *, on_cpu: bool, num_fragments: int) -> int:
        """Return the number of sequences on which an aggregator tests an aggregate. Each fragment gets other ones."""
        share = max(1 / num_fragments, MIN_LOSS_TEST_SHARE)
        return max(MIN_SCREENING_SEQUENCES, math.ceil(share * self.count_screening_sequences(on_cpu=on_cpu)))

    def with_num_updates(self, num_updates: int) -> Self:
        """Return a copy whose budget is this many rounds, of all workers together."""
        return self.replace(budget_tokens=num_updates * self.round_tokens)

    def compute_max_change(self, total_lr: float) -> float:
        """Return the limit on the root-mean-square change of the weights in a round, above which an update is withheld.

        On average, AdamW and Muon move a weight by at most the learning rate per step, and `total_lr` is the sum of the
        round's learning rates. Weight decay adds at most `weight_decay` times as much for weights of size 1. The factor
        2 is a safety margin.
        """
        return 2 * (max(1, self.step_size) + self.weight_decay) * total_lr

    def estimate_change(self, progress: float) -> float:
        """Estimate the root-mean-square change of the weights in a member's round, at this fraction of the budget."""
        lr = self.compute_lr(progress, self.learning_rate)
        return CHANGE_PER_STEP * self.step_size * lr * math.sqrt(self.inner_steps)

    def compute_lr(self, progress: float, last_lr: float, num_batches: int = 1) -> float:
        """Return the learning rate of a worker's next step, in a warmup-stable-decay schedule (Hu et al. 2024).

        The rate rises by at most one step of the warmup per batch. That covers a raised budget as well as a worker that
        has just joined, whose first steps would otherwise move every weight by the full learning rate.

        Args:
            progress: The fraction of the budget that the swarm has trained, in [0, 1].
            last_lr: The learning rate of this worker's previous step, or 0 before its first.
            num_batches: The batches that the step combines.
        """
        remaining = max(0.0, 1 - progress)
        decay = 1.0 if remaining >= self.decay_ratio else remaining / self.decay_ratio
        scheduled_lr = self.learning_rate * (self.min_lr_ratio + (1 - self.min_lr_ratio) * decay)
        return min(scheduled_lr, last_lr + num_batches * self.learning_rate / self.warmup_steps)

    def iter_lrs(self, num_steps: int) -> Iterator[float]:
        """Yield the learning rate of each step of a run in which one worker takes `num_steps` steps."""
        lr = 0.0
        for step in range(num_steps):
            lr = self.compute_lr(step / num_steps, lr)
            yield lr


class TensorRole(StrEnum):
    """What a parameter is for. Optimizer groups depend on it."""

    EMBEDDING = "embedding"
    """A table whose rows are looked up, by token or by position. It may also serve as the head."""
    HEAD = "head"
    """The matrix that computes the logits."""
    HIDDEN = "hidden"
    """Any other matrix that multiplies activations, or a stack of them in its last two axes."""
    OTHER = "other"
    """A bias, a gain, a threshold or a convolution's filter, for example."""


class ParamGroup(NamedTuple):
    """The optimizer options that a group of parameters shares."""

    lr_multiplier: float
    weight_decay: float
    allows_muon: bool = False
    """Whether Muon updates these parameters if the config chooses it. Their last two axes must be matrices."""
    is_head: bool = False
    """Whether `InnerOptimizer.floor_second_moments` applies to them."""


@dataclass(frozen=True, kw_only=True)
class DevicePlan:
    """Where and how a worker computes its training steps. `plan_training` chooses a plan that fits the machine.

    Attributes:
        device: "cpu", "cuda", "xpu" or "mps". Tests and benchmarks also use torch's "meta" device, whose tensors have
            shapes but no data, to count the memory and operations of a GPU step without a GPU.
        precision: The number format of matrix products: "fp32", "bf16" or "fp16". Everything else is float32.
        micro_batch: Sequences per forward and backward pass. A larger batch is split, and its gradients are summed.
        checkpointing: Whether the backward pass recomputes each block's activations, and the loss in chunks.
        adafactor: Whether Adafactor, which keeps almost no state, takes the place of AdamW. `shrink` leaves this alone.
        fused: Whether the model runs with its family's own kernels (see `FamilyHooks.can_fuse`).
        replayed: Whether a micro-batch runs as a CUDA graph. A `DeviceModel` turns this off if its trial fails.
        compiled: The same for `torch.compile`.
        allows_mirror: Whether a worker on a GPU may publish in the background, which needs a `Mirror` in main memory.
    """

    device: str = "cpu"
    precision: str = "fp32"
    micro_batch: int
    checkpointing: bool = False
    adafactor: bool = False
    fused: bool = False
    replayed: bool = False
    compiled: bool = False
    allows_mirror: bool = True

    @property
    def has_half_products(self) -> bool:
        """Whether Muon multiplies in float16, which only a GPU does faster."""
        return self.device in (*GPU_DEVICES, "meta") and self.precision != "fp32"

    def shrink(self, *, loops_over_time: bool = True) -> DevicePlan | None:
        """Return the next plan to try if this one does not fit in memory, or None if this is the smallest.

        Memory can be saved by checkpointing, which makes a step a third slower, or by halving the micro-batch.
        """
        if self.device == "cpu" or not loops_over_time:
            is_halving_cheap = self.micro_batch > 1
        elif self.fused:  # Halving is cheap until the kernels' memory reads become too small.
            is_halving_cheap = self.micro_batch > MIN_FUSED_MICRO_BATCH
        else:  # A loop over time is limited by the number of kernel launches, which halving doubles.
            is_halving_cheap = False
        if is_halving_cheap:
            return replace(self, micro_batch=self.micro_batch // 2)
        if not self.checkpointing:
            return replace(self, checkpointing=True)
        if self.micro_batch > 1:  # Half as many sequences may fit without checkpointing.
            return replace(self, micro_batch=self.micro_batch // 2, checkpointing=False)
        return replace(self, replayed=False) if self.replayed else None

    def __str__(self) -> str:
        parts = [self.device, self.precision, f"micro-batch {self.micro_batch}"]
        if self.checkpointing:
            parts.append("activation checkpointing")
        if self.adafactor:
            parts.append("Adafactor")
        if self.fused:
            parts.append("fused kernels")
        if self.replayed:
            parts.append("CUDA graph")
        if self.compiled:
            parts.append("torch.compile")
        return ", ".join(parts)
