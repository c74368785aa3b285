"""One training run of a model, ours or one that it is held against, and what is written down of it."""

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

BATCH, TOKENS = 8, 256
HELD_OUT_BYTES = 400_000
STREAMED_BYTES = 200_000
CURVE_EVERY = 250
PAIRED_S, LEAST_PAIRS = 30.0, 9
CONTEXTS = (256, 1024)
"""Lengths of the windows that a model is measured on from rest, besides streaming."""
PLACES = (16, 64, 128, 256)
"""Losses are also told by position: from the last of these to the next."""


class Candidate(NamedTuple):
    """A model with the optimiser that goes with it."""

    model: SpikingLM | Transformer | LSTM
    logits: Callable[[Tensor], Tensor]
    """Of the byte behind each of `tokens` [B, L]: [B, L, 256]."""
    descend: Callable[[Tensor, float], None]
    """Takes one step down a loss, when the run has come so far, 0 to 1."""


@dataclass(frozen=True, kw_only=True)
class Spiking:
    """A preset, with settings in the place of its own."""

    preset: str = "nano"
    settings: tuple[tuple[str, float], ...] = ()
    learning_rate: float = 0.035
    """That of the presets of the family."""


@dataclass(frozen=True, kw_only=True)
class Dense:
    """The transformer, with its learning rate and the decay of Adam's second moment."""

    shape: Shape = field(default_factory=Shape)
    learning_rate: float = 4e-3
    second_moment: float = 0.999


@dataclass(frozen=True, kw_only=True)
class Recurrent:
    """The LSTM, with its learning rate."""

    width: int = 64
    hidden: int = 180
    learning_rate: float = 8e-3


Described = Spiking | Dense | Recurrent


@dataclass(frozen=True, kw_only=True)
class Run:
    model: Described
    text: str
    """A name of `TEXTS`."""
    num_steps: int = 1500
    seed: int = 0

    def describe(self) -> dict[str, Any]:
        """What its result depends on."""
        return {**asdict(self), **facts_of(self.model, self.num_steps)}


TEXTS: Mapping[str, Path | None] = {
    "prose": Path("/usr/share/doc/anarchism/markdown"),
    "code": None,
    "dictionary": Path("/usr/share/dictd/gcide.dict.dz"),
}
"""Essays, 11.7 MB in Debian's package `anarchism`, Python's standard library, and 40 MB in the package `dict-gcide`."""


def train(run: Run, *, also: Callable[[SpikingLM, Corpus], dict[str, float]] | None = None) -> dict[str, Any]:
    """Train on one thread and measure: losses are in nats per byte, each window from a model at rest.

    `also` is what else is measured of a spiking model.
    """
    corpus = Corpus.load(TEXTS[run.text])
    (model, logits, _), steps = _begin(run, corpus.train_text)
    curve, losses, seconds = [], [], []
    for number, step in enumerate(steps):
        losses.append(step.loss)
        seconds.append(step.seconds)
        if (number + 1) % CURVE_EVERY == 0:
            curve.append([number + 1, round(float(np.mean(losses[-CURVE_EVERY:])), 4)])
    held_out = take_eval_sequences(corpus.held_out_text, num_bytes=HELD_OUT_BYTES, seq_len=TOKENS)
    by_place = _losses(logits, held_out)
    return {
        "loss": round(float(by_place.mean()), 4),
        "by_place": [round(float(part.mean()), 4) for part in np.split(by_place, PLACES[:-1])],
        **(_spiking(model, corpus, held_out) if isinstance(model, SpikingLM) else {}),
        **(also(model, corpus) if also is not None and isinstance(model, SpikingLM) else {}),
        "curve": curve,
        "num_weights": sum(values.numel() for values in model.parameters()),
        "processor_seconds": round(sum(seconds), 1),
        "step_seconds": round(statistics.median(seconds), 4),
    }


def in_turn(ours: Run, theirs: Run) -> dict[str, Any]:
    """Processor time of a step of ours over one of theirs, taken in turn: the median, and the quartiles beside it."""
    text, ratios, spent_s = Corpus.load(TEXTS[ours.text]).train_text, [], 0.0
    for one, other in zip(_begin(ours, text)[1], _begin(theirs, text)[1], strict=True):
        ratios.append(one.seconds / other.seconds)
        spent_s += one.seconds + other.seconds
        if spent_s > PAIRED_S and len(ratios) >= LEAST_PAIRS:
            break
    low, median, high = (round(ratio, 3) for ratio in statistics.quantiles(ratios))
    return {"ratio": median, "quartiles": [low, high], "num_pairs": len(ratios)}


class Step(NamedTuple):
    loss: float
    seconds: float


def _begin(run: Run, text: Text) -> tuple[Candidate, Iterator[Step]]:
    """A new model, and the steps that train it as they are asked for."""
    torch.set_num_threads(1)
    keep_freed_memory()
    sample = sample_batch(text, seed=run.seed, step=0, batch_size=BATCH, seq_len=TOKENS)[:, :-1]
    candidate = make(run.model, sample, num_steps=run.num_steps, seed=run.seed)
    loss_at = _losses_of_steps(run, candidate.model, text)

    def step(number: int) -> Step:
        start_s = time.process_time()
        loss = loss_at(number)
        candidate.descend(loss, number / run.num_steps)
        return Step(loss.item(), time.process_time() - start_s)

    return candidate, map(step, range(run.num_steps))


def _losses_of_steps(run: Run, model: SpikingLM | Transformer | LSTM, text: Text) -> Callable[[int], Tensor]:
    """What is learned from at each step. Both kinds of models see the same windows, unless a training config has passages."""
    seed = 100 + run.seed
    if isinstance(run.model, Spiking):
        assert isinstance(model, SpikingLM)
        return partial(TBPTTRunner(text, described(run.model, run.num_steps)[1], seed=seed).compute_loss, model)

    def loss(number: int) -> Tensor:
        windows = torch.from_numpy(sample_batch(text, seed=seed, step=number, batch_size=BATCH, seq_len=TOKENS))
        return F.cross_entropy(model(windows[:, :-1]).flatten(0, 1), windows[:, 1:].flatten())

    return loss


def _spiking(model: SpikingLM, corpus: Corpus, held_out: npt.NDArray[np.int64]) -> dict[str, dict[str, float]]:
    """How often neurons fire in the first `held_out` windows [W, L + 1], and losses on the same bytes: with the state
    carried through them, and each window of some length from rest."""
    sizes = {"num_bytes": STREAMED_BYTES, "num_rows": 2 * BATCH}
    passages = {length: take_eval_spans(corpus.held_out_text, seq_len=length, **sizes) for length in CONTEXTS}
    losses = {str(length): evaluate_loss(model, np.concatenate([w.tokens for w in passages[length]])) for length in CONTEXTS}
    losses["streaming"] = streaming_loss(model, passages[CONTEXTS[0]])
    rates = measure_spike_rates(model, torch.from_numpy(held_out[: 4 * BATCH, :-1]))
    return {
        "by_context": {context: round(loss, 4) for context, loss in losses.items()},
        "rates": {name: round(rate, 4) for name, rate in rates.items()},
    }


def rounded(model: SpikingLM, corpus: Corpus) -> dict[str, float]:
    """The loss of the event engine with weights of each kind."""
    windows = take_eval_sequences(corpus.held_out_text, num_bytes=STREAMED_BYTES, seq_len=TOKENS)
    tensors = to_dense_tensors(model)
    engines = {kind: EventEngine(model.config, tensors, weights=kind) for kind in get_args(WeightFormat)}
    return {kind: round(compute_engine_loss(engine, windows), 4) for kind, engine in engines.items()}


def recalling(model: SpikingLM, corpus: Corpus) -> dict[str, float]:
    """The streaming loss on all held-out text, as compressors have it: alone, and with the training text at hand."""
    datastore = Datastore(bytes(np.asarray(corpus.train_text)))
    known, state, losses = [b""] * (2 * BATCH), None, []
    passages = take_eval_spans(
        corpus.held_out_text, seq_len=CONTEXTS[0], num_bytes=len(corpus.held_out_text), num_spans=len(known)
    )
    for windows in passages:
        with torch.no_grad():
            logits, state = forward_with_resets(
                model, torch.from_numpy(windows.tokens[:, :-1]), torch.from_numpy(windows.resets), state
            )
        for row, text in enumerate(windows.tokens.astype(np.uint8)):
            for place, each in enumerate(logits[row].numpy()):
                known[row] = known[row][-MAX_MATCH:] + bytes([text[place]])
                blended = torch.from_numpy(datastore.interpolate(each, known[row]))
                losses.append(F.cross_entropy(blended, torch.tensor(int(text[place + 1]))).item())
    return {
        "alone": round(streaming_loss(model, passages), 4),
        "recalling": round(statistics.fmean(losses), 4),
        "num_bytes": len(losses),
    }


def _losses(logits: Callable[[Tensor], Tensor], windows: npt.NDArray[np.int64]) -> npt.NDArray[np.float64]:
    """The mean loss at each position of a window."""
    total = np.zeros(windows.shape[1] - 1)
    with torch.no_grad():
        for rows in _eights(windows):
            each = F.cross_entropy(logits(rows[:, :-1]).transpose(1, 2), rows[:, 1:], reduction="none")
            total += each.double().sum(0).numpy()
    return total / len(windows)


def _eights(windows: npt.NDArray[np.int64]) -> Iterator[Tensor]:
    return (torch.from_numpy(windows[start : start + BATCH]) for start in range(0, len(windows), BATCH))


def make(model: Described, sample: npt.NDArray[np.int64], *, num_steps: int, seed: int) -> Candidate:
    """A new one. What spikes is calibrated on `sample` [B, L]."""
    if isinstance(model, Dense):
        return _dense(Transformer(model.shape, seed=seed), model.learning_rate, model.second_moment)
    if isinstance(model, Recurrent):
        return _dense(LSTM(model.width, model.hidden, seed=seed), model.learning_rate, 0.99)
    config, train_config = described(model, num_steps)
    spiking = initialize(config, sample, seed=seed)
    if prefers_sparse():
        spiking.to_sparse()
    optimizer = AdamW(spiking, train_config)

    def step(loss: Tensor, progress: float) -> None:
        backward_and_step(spiking, optimizer, loss, train_config.lr_at(progress), train_config, 0)

    return Candidate(spiking, lambda tokens: spiking(tokens)[0], step)


def described(model: Spiking, num_steps: int) -> tuple[ModelConfig, TrainConfig]:
    """The model, and how it is trained in so many steps."""
    settings = dict(model.settings)
    config, train_config, _ = load_preset(model.preset, settings)
    batch_size = int(settings.get("train.batch_size", BATCH))
    train_config = train_config.replace(learning_rate=model.learning_rate, batch_size=batch_size, seq_len=TOKENS)
    return config, train_config.replace(num_rounds=1, inner_steps=num_steps)


def facts_of(model: Described, num_steps: int) -> dict[str, Any]:
    """What a description leaves to others: a preset may have changed since something was measured with it."""
    facts = {"kind": type(model).__name__.lower()}
    if not isinstance(model, Spiking):
        return facts
    config, train_config = described(model, num_steps)
    return {**facts, "config": config.to_dict(), "train": when_alone(train_config)}


def when_alone(train_config: TrainConfig) -> dict[str, Any]:
    """Its settings, without those that do nothing unless others publish."""
    return train_config.replace(swarm_beta1=0.0).to_dict()


def _dense(model: Transformer | LSTM, peak: float, second_moment: float) -> Candidate:
    matrices, others = ([p for p in model.parameters() if (p.ndim == 2) == is_matrix] for is_matrix in (True, False))
    groups = [{"params": matrices, "weight_decay": 0.1}, {"params": others, "weight_decay": 0.0}]
    optimizer = torch.optim.AdamW(groups, lr=peak, betas=(0.9, second_moment))

    def step(loss: Tensor, progress: float) -> None:
        fall = 0.5 * (1 + math.cos(math.pi * progress))
        for group in optimizer.param_groups:
            group["lr"] = peak * min(1.0, progress / 0.05 + 1e-3) * (0.02 + 0.98 * fall)
        optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()

    return Candidate(model, model, step)
