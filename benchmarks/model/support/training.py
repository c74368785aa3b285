"""Build models with their optimizers, and run short experiments with spiking ones. Losses are in nats per byte.

Shapes: B batch, L tokens.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from benchmarks.model.support.baselines import Shape, Transformer
from spikemesh.models import ModelConfig, SpikingLM, initialize, measure_spike_rates
from spikemesh.run.config.presets import load_preset
from spikemesh.snn import prefers_sparse
from spikemesh.system import keep_freed_memory
from spikemesh.train import (
    AdamW,
    Corpus,
    TBPTTRunner,
    Text,
    TrainConfig,
    evaluate_loss,
    sample_batch,
    take_eval_sequences,
)
from spikemesh.train.step import backward_and_step

BATCH_SIZE, SEQ_LEN = 8, 256
HELD_OUT_BYTES = 400_000


class Trainable(NamedTuple):
    """A model together with its optimizer."""

    model: SpikingLM | Transformer
    logits: Callable[[Tensor], Tensor]
    """Maps tokens [B, L] to next-byte logits [B, L, 256]."""
    step: Callable[[Tensor, float], None]
    """Takes one optimizer step, given the loss and the progress of the run from 0 to 1."""
    optimizer: torch.optim.Optimizer | None = None
    """The optimizer of a dense model."""


@dataclass(frozen=True, kw_only=True)
class SpikingSpec:
    """A spiking model, described by a preset and overrides of its options."""

    preset: str = "nano"
    overrides: tuple[tuple[str, float], ...] = ()
    learning_rate: float = 0.035
    """The default is the learning rate that all presets of the `burst` family use."""


@dataclass(frozen=True, kw_only=True)
class TransformerSpec:
    """A transformer baseline and its AdamW hyperparameters."""

    shape: Shape = field(default_factory=Shape)
    learning_rate: float = 4e-3
    beta2: float = 0.999


ModelSpec = SpikingSpec | TransformerSpec


@dataclass(frozen=True, kw_only=True)
class Run:
    """The configuration of one training run of a spiking model."""

    model: SpikingSpec
    dataset: str
    """A key of `DATASETS`."""
    num_steps: int = 1500
    seed: int = 0

    def describe(self) -> dict[str, Any]:
        """Return everything that the result depends on, for use as a cache key."""
        return {**asdict(self), **describe_model(self.model, self.num_steps)}


DATASETS: Mapping[str, Path | None] = {
    "prose": Path("/usr/share/doc/anarchism/markdown"),
    "code": None,
    "dictionary": Path("/usr/share/dictd/gcide.dict.dz"),
}
"""The path of each dataset.

`prose` is 11.7 MB of essays from the Debian package `anarchism`. `code` is Python's standard library. `dictionary` is
40 MB from the package `dict-gcide`.
"""


def train(run: Run) -> dict[str, Any]:
    """Train a model on one thread, and return its held-out loss, spike rates, size and CPU time."""
    corpus = Corpus.load(DATASETS[run.dataset])
    model, steps = start_run(run, corpus.train_text)
    cpu_seconds = sum(step.seconds for step in steps)
    held_out = take_eval_sequences(corpus.held_out_text, num_bytes=HELD_OUT_BYTES, seq_len=SEQ_LEN)
    rates = measure_spike_rates(model, torch.from_numpy(held_out[: 4 * BATCH_SIZE, :-1]))
    return {
        "loss": round(evaluate_loss(model, held_out), 4),
        "rates": {name: round(rate, 4) for name, rate in rates.items()},
        "num_parameters": sum(values.numel() for values in model.parameters()),
        "cpu_seconds": round(cpu_seconds, 1),
    }


class Step(NamedTuple):
    loss: float
    seconds: float


def start_run(run: Run, text: Text) -> tuple[SpikingLM, Iterator[Step]]:
    """Create a model, and an iterator that takes one training step per item."""
    torch.set_num_threads(1)
    keep_freed_memory()
    sample = sample_batch(text, seed=run.seed, step=0, batch_size=BATCH_SIZE, seq_len=SEQ_LEN)[:, :-1]
    trainable = build_model(run.model, sample, num_steps=run.num_steps, seed=run.seed)
    model = trainable.model
    assert isinstance(model, SpikingLM)
    runner = TBPTTRunner(text, resolve_configs(run.model, run.num_steps)[1], seed=100 + run.seed)

    def step(index: int) -> Step:
        start_s = time.process_time()
        loss = runner.compute_loss(model, index)
        trainable.step(loss, index / run.num_steps)
        return Step(loss.item(), time.process_time() - start_s)

    return model, map(step, range(run.num_steps))


def build_model(model: ModelSpec, sample: npt.NDArray[np.int64], *, num_steps: int, seed: int) -> Trainable:
    """Create a model and its optimizer. A spiking model is calibrated on `sample` [B, L]."""
    if isinstance(model, TransformerSpec):
        return build_baseline(Transformer(model.shape, seed=seed), model.learning_rate, model.beta2)
    config, train_config = resolve_configs(model, num_steps)
    spiking = initialize(config, sample, seed=seed)
    if prefers_sparse():
        spiking.to_sparse()
    optimizer = AdamW(spiking, train_config)

    def step(loss: Tensor, progress: float) -> None:
        backward_and_step(spiking, optimizer, loss, train_config.lr_at(progress), train_config, 0)

    return Trainable(spiking, lambda tokens: spiking(tokens)[0], step)


def resolve_configs(model: SpikingSpec, num_steps: int) -> tuple[ModelConfig, TrainConfig]:
    """Return the model and training configs for a run of `num_steps` steps."""
    overrides = dict(model.overrides)
    config, train_config, _ = load_preset(model.preset, overrides)
    batch_size = int(overrides.get("train.batch_size", BATCH_SIZE))
    train_config = train_config.replace(learning_rate=model.learning_rate, batch_size=batch_size, seq_len=SEQ_LEN)
    return config, train_config.replace(num_rounds=1, inner_steps=num_steps)


def describe_model(model: ModelSpec, num_steps: int) -> dict[str, Any]:
    """Return the resolved configs for a cache key, so that changing a preset invalidates its cached runs."""
    description = {"kind": type(model).__name__}
    if not isinstance(model, SpikingSpec):
        return description
    config, train_config = resolve_configs(model, num_steps)
    return {**description, "config": config.to_dict(), "train": describe_training(train_config)}


def describe_training(train_config: TrainConfig) -> dict[str, Any]:
    """Return the training options, with `swarm_beta1` zeroed because it has no effect without peers."""
    return train_config.replace(swarm_beta1=0.0).to_dict()


def build_baseline(model: Transformer, peak_lr: float, beta2: float) -> Trainable:
    """Give a dense model AdamW with linear warmup and cosine decay."""
    matrices, others = ([p for p in model.parameters() if (p.ndim == 2) == is_matrix] for is_matrix in (True, False))
    groups = [{"params": matrices, "weight_decay": 0.1}, {"params": others, "weight_decay": 0.0}]
    optimizer = torch.optim.AdamW(groups, lr=peak_lr, betas=(0.9, beta2))

    def step(loss: Tensor, progress: float) -> None:
        cosine = 0.5 * (1 + math.cos(math.pi * progress))
        for group in optimizer.param_groups:
            group["lr"] = peak_lr * min(1.0, progress / 0.05 + 1e-3) * (0.02 + 0.98 * cosine)
        optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()

    return Trainable(model, model, step, optimizer)
