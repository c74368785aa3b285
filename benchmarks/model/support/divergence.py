"""Two volunteers who begin alike and train apart, and what becomes of the model half way between them.

Shapes: L token, B sequence, N neuron, A coordinate.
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

from benchmarks.model.support.init_schemes import spike_trains
from spikemesh.models import SpikingLM, to_flat_tensors
from spikemesh.outer import Layout, OuterConfig
from spikemesh.snn import prefers_sparse
from spikemesh.snn.functional import leaky_integral
from spikemesh.train import Corpus, TrainConfig, Trainer, evaluate_loss, take_eval_sequences

APART = (1, 4, 16)
"""Rounds after which both are compared."""
BETWEEN = (0.25, 0.5, 0.75)
HELD_OUT_BYTES, TOKENS = 100_000, 256
SEEN_WINDOWS = 32
VAN_ROSSUM_TAU = 4.0
"""Tokens: as the STDP window's."""
SATURATED = 0.95
"""Of the tokens, or more: such a neuron says nothing."""

Floats = npt.NDArray[np.float32]


def grow_apart(
    model: SpikingLM, train_config: TrainConfig, outer_config: OuterConfig, corpus: Corpus, seed: int
) -> dict[str, Any]:
    """Both on their own half of the text, each as many bytes; a result for each of `APART`."""
    tensors = to_flat_tensors(model)
    if prefers_sparse():
        model.to_sparse()
    windows = take_eval_sequences(corpus.held_out_text, num_bytes=HELD_OUT_BYTES, seq_len=TOKENS)
    pair = [
        Trainer(model.config, train_config, outer_config, tensors, corpus.get_shard(half, 2), seed=2 * seed + half)
        for half in (0, 1)
    ]
    found = {"start": {"loss": _rounded(evaluate_loss(model, windows)), **_neurons(_trains(model, windows))}}
    for before, rounds in pairwise((0, *APART)):
        for learner in pair:
            learner.train((rounds - before) * train_config.inner_steps, learner.step / train_config.num_steps)
        found[f"apart{rounds}"] = _compared(
            model, [learner.outer_optimizer.layout.flatten(learner.model) for learner in pair], windows
        )
    return found


def _compared(model: SpikingLM, ends: list[Floats], windows: npt.NDArray[np.int64]) -> dict[str, Any]:
    """`model` is a place to put weights."""
    layout = Layout.from_model(model)

    def loss(share: float) -> float:
        layout.unflatten_(model, ((1 - share) * ends[0] + share * ends[1]).astype(np.float32))
        return evaluate_loss(model, windows)

    first, second = loss(0.0), loss(1.0)
    line = {share: loss(share) for share in BETWEEN}
    barrier = max(value - ((1 - share) * first + share * second) for share, value in line.items())
    layout.unflatten_(model, ((ends[0] + ends[1]) / 2).astype(np.float32))
    merged = _trains(model, windows)
    parents = []
    for end in ends:
        layout.unflatten_(model, end)
        parents.append(_trains(model, windows))
    return {
        "loss": _rounded((first + second) / 2),
        "merged_loss": _rounded(line[0.5]),
        "barrier": _rounded(barrier),
        "rate_shift": _rounded(statistics.mean(_shifts(merged, parents))),
        "distance": _rounded(
            statistics.mean(van_rossum(merged[n], parent[n]) for parent, n in product(parents, merged))
        ),
        "parents_distance": _rounded(statistics.mean(van_rossum(parents[0][n], parents[1][n]) for n in merged)),
        **_neurons(merged),
    }


def _trains(model: SpikingLM, windows: npt.NDArray[np.int64]) -> dict[str, Tensor]:
    return spike_trains(model, torch.from_numpy(windows[:SEEN_WINDOWS, :-1]))


def _shifts(merged: Mapping[str, Tensor], parents: list[dict[str, Tensor]]) -> Iterator[float]:
    """How far each population's rate is from its parents' mean, relative to it."""
    for name, spikes in merged.items():
        before = statistics.mean(float(parent[name].mean()) for parent in parents)
        yield abs(float(spikes.mean()) / before - 1)


def _neurons(trains: Mapping[str, Tensor]) -> dict[str, float]:
    """Shares of the neurons that never fire, and that nearly always do."""
    fired = torch.cat([(spikes > 0).float().mean((0, 1)) for spikes in trains.values()])
    return {
        "dead": _rounded(float((fired == 0).float().mean())),
        "saturated": _rounded(float((fired >= SATURATED).float().mean())),
    }


def van_rossum(one: Tensor, other: Tensor) -> float:
    """Squared distance of two sets of spike trains [L, B, N], per neuron and token (van Rossum 2001, eq. 4).

    Both pass an exponential; the scale is such that a spike that only one of them has counts 1.
    """
    leak = float(np.exp(-1 / VAN_ROSSUM_TAU))
    difference = one - other
    rest = torch.zeros_like(difference[0])
    traces = leaky_integral(difference, rest, torch.full_like(rest[0], leak))
    return float(traces.square().mean()) * (1 - leak**2)


def _rounded(value: float) -> float:
    return round(value, 4)
