"""Train two copies of a model separately, and evaluate the average of their weights.

The two trained copies are called the parents. Shapes: L tokens, B batch, N neurons.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping
from itertools import pairwise, product
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from benchmarks.model.support.init_schemes import record_spikes
from spikemesh.diloco.outer import OuterConfig, ParameterVector
from spikemesh.lm.data import Corpus, take_eval_sequences
from spikemesh.lm.layers.functional import leaky_integral
from spikemesh.lm.model import SpikingLM
from spikemesh.lm.train import TrainConfig, Trainer, evaluate_loss

EVAL_ROUNDS = (1, 4, 16)
"""The rounds after which the parents are compared."""
INTERPOLATION_POINTS = (0.25, 0.5, 0.75)
"""The points on the line between the parents at which the loss barrier is measured."""
HELD_OUT_BYTES, SEQ_LEN = 100_000, 256
NUM_SPIKE_SEQUENCES = 32
VAN_ROSSUM_TAU = 4.0
"""The time constant in tokens, which equals that of the STDP window."""
SATURATED_RATE = 0.95
"""A neuron that fires on at least this fraction of the tokens carries almost no information."""

Floats = npt.NDArray[np.float32]


def train_separately(
    model: SpikingLM, train_config: TrainConfig, outer_config: OuterConfig, corpus: Corpus, seed: int
) -> dict[str, Any]:
    """Train each parent on half of the corpus. Return the metrics at the start and after each of `EVAL_ROUNDS`."""
    theta = ParameterVector(model)[:]
    sequences = take_eval_sequences(corpus.held_out_text, num_bytes=HELD_OUT_BYTES, seq_len=SEQ_LEN)
    trainers = [
        Trainer(model.config, train_config, outer_config, theta, corpus.get_shard(half, 2), seed=2 * seed + half)
        for half in (0, 1)
    ]
    metrics = {
        "initial": {
            "loss": _round(evaluate_loss(model, sequences)),
            **_compute_activity(_record_spikes(model, sequences)),
        }
    }
    for before, rounds in pairwise((0, *EVAL_ROUNDS)):
        for trainer in trainers:
            trainer.train((rounds - before) * train_config.inner_steps, trainer.step / train_config.num_steps)
        metrics[f"round{rounds}"] = _compare_parents(
            model, [ParameterVector(trainer.model)[:] for trainer in trainers], sequences
        )
    return metrics


def _compare_parents(
    model: SpikingLM, parent_weights: list[Floats], sequences: npt.NDArray[np.int64]
) -> dict[str, Any]:
    """Compute the metrics for two flat parameter vectors. This overwrites the weights of `model`."""
    parameters = ParameterVector(model)

    def loss(fraction: float) -> float:
        parameters.copy_(((1 - fraction) * parent_weights[0] + fraction * parent_weights[1]).astype(np.float32))
        return evaluate_loss(model, sequences)

    first, second = loss(0.0), loss(1.0)
    line = {fraction: loss(fraction) for fraction in INTERPOLATION_POINTS}
    barrier = max(value - ((1 - fraction) * first + fraction * second) for fraction, value in line.items())
    parameters.copy_(((parent_weights[0] + parent_weights[1]) / 2).astype(np.float32))
    merged = _record_spikes(model, sequences)
    parents = []
    for weights in parent_weights:
        parameters.copy_(weights)
        parents.append(_record_spikes(model, sequences))
    return {
        "loss": _round((first + second) / 2),
        "merged_loss": _round(line[0.5]),
        "barrier": _round(barrier),
        "rate_shift": _round(statistics.mean(_iter_rate_shifts(merged, parents))),
        "distance": _round(
            statistics.mean(compute_van_rossum(merged[n], parent[n]) for parent, n in product(parents, merged))
        ),
        "parents_distance": _round(statistics.mean(compute_van_rossum(parents[0][n], parents[1][n]) for n in merged)),
        **_compute_activity(merged),
    }


def _record_spikes(model: SpikingLM, sequences: npt.NDArray[np.int64]) -> dict[str, Tensor]:
    return record_spikes(model, torch.from_numpy(sequences[:NUM_SPIKE_SEQUENCES, :-1]))


def _iter_rate_shifts(merged: Mapping[str, Tensor], parents: list[dict[str, Tensor]]) -> Iterator[float]:
    """Yield each population's relative deviation from the parents' mean spike rate."""
    for name, spikes in merged.items():
        before = statistics.mean(float(parent[name].mean()) for parent in parents)
        yield abs(float(spikes.mean()) / before - 1)


def _compute_activity(trains: Mapping[str, Tensor]) -> dict[str, float]:
    """Return the fractions of neurons that never fire and that almost always fire."""
    rates = torch.cat([(spikes > 0).float().mean((0, 1)) for spikes in trains.values()])
    return {
        "dead": _round(float((rates == 0).float().mean())),
        "saturated": _round(float((rates >= SATURATED_RATE).float().mean())),
    }


def compute_van_rossum(spikes_a: Tensor, spikes_b: Tensor) -> float:
    """Return the squared distance between two sets of spike trains [L, B, N], per neuron and token.

    This is equation 4 of van Rossum (2001). The trains are filtered with an exponential kernel, scaled so that one
    unmatched spike contributes 1.
    """
    decay = float(np.exp(-1 / VAN_ROSSUM_TAU))
    difference = spikes_a - spikes_b
    zeros = torch.zeros_like(difference[0])
    traces = leaky_integral(difference, zeros, torch.full_like(zeros[0], decay))
    return float(traces.square().mean()) * (1 - decay**2)


def _round(value: float) -> float:
    return round(value, 4)
