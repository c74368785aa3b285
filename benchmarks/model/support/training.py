"""Train and evaluate one model, either a spiking one or a baseline. Losses are in nats per byte.

Shapes: B batch, L tokens.
"""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, get_args

import numpy as np
import numpy.typing as npt
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from benchmarks.model.support.baselines import LSTM, Shape, Transformer
from spikemesh.inference import Datastore, EventEngine, compute_engine_loss
from spikemesh.inference.datastore import MAX_MATCH
from spikemesh.inference.engine import WeightFormat
from spikemesh.models import ModelConfig, SpikingLM, initialize, measure_spike_rates, to_dense_tensors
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
    streaming_loss,
    take_eval_sequences,
    take_eval_spans,
)
from spikemesh.train.step import backward_and_step, forward_with_resets

BATCH_SIZE, SEQ_LEN = 8, 256
HELD_OUT_BYTES = 400_000
STREAMED_BYTES = 200_000
CURVE_EVERY = 250
MIN_TIMING_S, MIN_PAIRS = 30.0, 9
CONTEXT_LENGTHS = (256, 1024)
"""The sequence lengths at which a spiking model is evaluated from a reset state."""
POSITION_RANGE_ENDS = (16, 64, 128, 256)
"""The ends of the position ranges for which the loss is reported separately."""


class Trainable(NamedTuple):
    """A model together with its optimizer."""

    model: SpikingLM | Transformer | LSTM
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


@dataclass(frozen=True, kw_only=True)
class LSTMSpec:
    """An LSTM baseline and its learning rate."""

    width: int = 64
    hidden: int = 180
    learning_rate: float = 8e-3


ModelSpec = SpikingSpec | TransformerSpec | LSTMSpec


@dataclass(frozen=True, kw_only=True)
class Run:
    """The configuration of one training run."""

    model: ModelSpec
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


def train(run: Run, *, extra_metrics: Callable[[SpikingLM, Corpus], dict[str, float]] | None = None) -> dict[str, Any]:
    """Train a model on one thread, and return its held-out losses, loss curve, size and CPU time.

    The main loss resets the state for every sequence. `extra_metrics` adds further results for a spiking model.
    """
    corpus = Corpus.load(DATASETS[run.dataset])
    (model, logits, *_), steps = start_run(run, corpus.train_text)
    curve, losses, seconds = [], [], []
    for index, step in enumerate(steps):
        losses.append(step.loss)
        seconds.append(step.seconds)
        if (index + 1) % CURVE_EVERY == 0:
            curve.append([index + 1, round(float(np.mean(losses[-CURVE_EVERY:])), 4)])
    held_out = take_eval_sequences(corpus.held_out_text, num_bytes=HELD_OUT_BYTES, seq_len=SEQ_LEN)
    by_position = _compute_position_losses(logits, held_out)
    return {
        "loss": round(float(by_position.mean()), 4),
        "by_position": [round(float(part.mean()), 4) for part in np.split(by_position, POSITION_RANGE_ENDS[:-1])],
        **(_evaluate_spiking(model, corpus, held_out) if isinstance(model, SpikingLM) else {}),
        **(extra_metrics(model, corpus) if extra_metrics is not None and isinstance(model, SpikingLM) else {}),
        "curve": curve,
        "num_parameters": sum(values.numel() for values in model.parameters()),
        "cpu_seconds": round(sum(seconds), 1),
        "step_seconds": round(statistics.median(seconds), 4),
    }


def compare_step_times(ours: Run, baseline: Run) -> dict[str, Any]:
    """Alternate the steps of two runs, and return the median and quartiles of their ratio of CPU times."""
    text, ratios, elapsed_s = Corpus.load(DATASETS[ours.dataset]).train_text, [], 0.0
    for our_step, baseline_step in zip(start_run(ours, text)[1], start_run(baseline, text)[1], strict=True):
        ratios.append(our_step.seconds / baseline_step.seconds)
        elapsed_s += our_step.seconds + baseline_step.seconds
        if elapsed_s > MIN_TIMING_S and len(ratios) >= MIN_PAIRS:
            break
    low, median, high = (round(ratio, 3) for ratio in statistics.quantiles(ratios))
    return {"ratio": median, "quartiles": [low, high], "num_pairs": len(ratios)}


class Step(NamedTuple):
    loss: float
    seconds: float


def start_run(run: Run, text: Text) -> tuple[Trainable, Iterator[Step]]:
    """Create a model, and an iterator that takes one training step per item."""
    torch.set_num_threads(1)
    keep_freed_memory()
    sample = sample_batch(text, seed=run.seed, step=0, batch_size=BATCH_SIZE, seq_len=SEQ_LEN)[:, :-1]
    trainable = build_model(run.model, sample, num_steps=run.num_steps, seed=run.seed)
    loss_at = _make_loss_function(run, trainable.model, text)

    def step(index: int) -> Step:
        start_s = time.process_time()
        loss = loss_at(index)
        trainable.step(loss, index / run.num_steps)
        return Step(loss.item(), time.process_time() - start_s)

    return trainable, map(step, range(run.num_steps))


def _make_loss_function(run: Run, model: SpikingLM | Transformer | LSTM, text: Text) -> Callable[[int], Tensor]:
    """Return a function that computes the loss of a step. All models get the same batches, unless TBPTT is on."""
    seed = 100 + run.seed
    if isinstance(run.model, SpikingSpec):
        assert isinstance(model, SpikingLM)
        return partial(TBPTTRunner(text, resolve_configs(run.model, run.num_steps)[1], seed=seed).compute_loss, model)

    def loss(index: int) -> Tensor:
        sequences = torch.from_numpy(sample_batch(text, seed=seed, step=index, batch_size=BATCH_SIZE, seq_len=SEQ_LEN))
        return F.cross_entropy(model(sequences[:, :-1]).flatten(0, 1), sequences[:, 1:].flatten())

    return loss


def _evaluate_spiking(model: SpikingLM, corpus: Corpus, held_out: npt.NDArray[np.int64]) -> dict[str, dict[str, float]]:
    """Return the spike rates on the first `held_out` sequences, and the loss for each context length."""
    sizes = {"num_bytes": STREAMED_BYTES, "num_spans": 2 * BATCH_SIZE}
    spans = {length: take_eval_spans(corpus.held_out_text, seq_len=length, **sizes) for length in CONTEXT_LENGTHS}
    losses = {
        str(length): evaluate_loss(model, np.concatenate([w.tokens for w in spans[length]]))
        for length in CONTEXT_LENGTHS
    }
    losses["streaming"] = streaming_loss(model, spans[CONTEXT_LENGTHS[0]])
    rates = measure_spike_rates(model, torch.from_numpy(held_out[: 4 * BATCH_SIZE, :-1]))
    return {
        "by_context": {context: round(loss, 4) for context, loss in losses.items()},
        "rates": {name: round(rate, 4) for name, rate in rates.items()},
    }


def evaluate_quantized(model: SpikingLM, corpus: Corpus) -> dict[str, float]:
    """Return the event engine's held-out loss for each weight format."""
    sequences = take_eval_sequences(corpus.held_out_text, num_bytes=STREAMED_BYTES, seq_len=SEQ_LEN)
    tensors = to_dense_tensors(model)
    engines = {kind: EventEngine(model.config, tensors, weight_format=kind) for kind in get_args(WeightFormat)}
    return {kind: round(compute_engine_loss(engine, sequences), 4) for kind, engine in engines.items()}


def evaluate_datastore(model: SpikingLM, corpus: Corpus) -> dict[str, float]:
    """Return the streaming loss on all held-out data, with and without the training data as a datastore."""
    datastore = Datastore(bytes(np.asarray(corpus.train_text)))
    contexts, state, losses = [b""] * (2 * BATCH_SIZE), None, []
    spans = take_eval_spans(
        corpus.held_out_text, seq_len=CONTEXT_LENGTHS[0], num_bytes=len(corpus.held_out_text), num_spans=len(contexts)
    )
    for sequences in spans:
        with torch.no_grad():
            logits, state = forward_with_resets(
                model, torch.from_numpy(sequences.tokens[:, :-1]), torch.from_numpy(sequences.resets), state
            )
        for row, text in enumerate(sequences.tokens.astype(np.uint8)):
            for position, position_logits in enumerate(logits[row].numpy()):
                contexts[row] = contexts[row][-MAX_MATCH:] + bytes([text[position]])
                blended = torch.from_numpy(datastore.interpolate(position_logits, contexts[row]))
                losses.append(F.cross_entropy(blended, torch.tensor(int(text[position + 1]))).item())
    return {
        "without_datastore": round(streaming_loss(model, spans), 4),
        "with_datastore": round(statistics.fmean(losses), 4),
        "num_bytes": len(losses),
    }


def _compute_position_losses(
    logits: Callable[[Tensor], Tensor], sequences: npt.NDArray[np.int64]
) -> npt.NDArray[np.float64]:
    """Return the mean loss at each position of the sequences."""
    total = np.zeros(sequences.shape[1] - 1)
    with torch.no_grad():
        for rows in _iter_batches(sequences):
            losses = F.cross_entropy(logits(rows[:, :-1]).transpose(1, 2), rows[:, 1:], reduction="none")
            total += losses.double().sum(0).numpy()
    return total / len(sequences)


def _iter_batches(sequences: npt.NDArray[np.int64]) -> Iterator[Tensor]:
    return (torch.from_numpy(sequences[start : start + BATCH_SIZE]) for start in range(0, len(sequences), BATCH_SIZE))


def build_model(model: ModelSpec, sample: npt.NDArray[np.int64], *, num_steps: int, seed: int) -> Trainable:
    """Create a model and its optimizer. A spiking model is calibrated on `sample` [B, L]."""
    if isinstance(model, TransformerSpec):
        return build_baseline(Transformer(model.shape, seed=seed), model.learning_rate, model.beta2)
    if isinstance(model, LSTMSpec):
        return build_baseline(LSTM(model.width, model.hidden, seed=seed), model.learning_rate, 0.99)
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


def build_baseline(model: Transformer | LSTM, peak_lr: float, beta2: float) -> Trainable:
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
