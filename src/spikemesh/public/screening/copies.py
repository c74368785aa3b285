"""Find the updates of a cohort that are copies of each other, so that they can share one weight.

The mean shrinks each guest's noise only if that is independent. Keys that send the same noise add it up instead.

Honest updates are similar too, because they follow the same gradient. If that is all they share, the correlation of two
is the product of their *signals*, which are their correlations with the gradient. A fast guest has a higher one. Only
the excess over that product counts here.

Shape letters: N is the number of updates, P that of the parameters in a fragment, and S that in a sample of them.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from spikemesh.public.screening.vectors import Floats
from spikemesh.utils.coordinates import Vector

NUM_SPANS = 32
SPAN_SIZE = 256

MIN_EXCESS = 0.4
MAX_EXCESS = 0.8
"""Two updates are independent up to the first excess, and whole copies from the second on. Equal signs have 1."""

MIN_CORRELATION = 0.03
"""A smaller correlation is within the noise of the sample, so nothing is divided by it."""


def count_copies(deltas: Sequence[Vector], secret_seed: int) -> list[float]:
    """Return how often each of the `deltas` [P] is among them. That is 1 for an independent one, and if most are alike.

    Args:
        secret_seed: Chooses the sample. Keys that knew it could differ only there.
    """
    if len(deltas) < 4:  # Any three can be explained by their signals.
        return [1.0] * len(deltas)
    rng = np.random.default_rng(secret_seed)
    correlations = _sample_correlations(deltas, rng)
    signals = _estimate_signals(correlations, rng)
    expected = np.outer(signals, signals)
    excess = (correlations - expected) / np.maximum(1 - expected, MIN_CORRELATION)
    is_copy = ((excess - MIN_EXCESS) / (MAX_EXCESS - MIN_EXCESS)).clip(0, 1)
    np.fill_diagonal(is_copy, 1)
    counts: list[float] = is_copy.sum(axis=1).tolist()
    return counts


def _sample_correlations(deltas: Sequence[Vector], rng: np.random.Generator) -> Floats:
    """Return the correlations [N, N] of the changes whose signs the `deltas` hold, where both have sent them."""
    size = deltas[0].shape[0]
    starts = SPAN_SIZE * rng.permutation(math.ceil(size / SPAN_SIZE))[:NUM_SPANS]
    spans = [slice(start, min(start + SPAN_SIZE, size)) for start in starts.tolist()]
    signs = np.sign([np.concatenate([delta[span] for span in spans]) for delta in deltas])  # [N, S]
    num_shared = np.abs(signs) @ np.abs(signs).T
    agreement = signs @ signs.T / np.maximum(num_shared, SPAN_SIZE)
    correlations: Floats = np.sin(np.pi / 2 * agreement)  # This is exact for normal values (the arcsine law).
    return correlations


def _estimate_signals(correlations: Floats, rng: np.random.Generator) -> Floats:
    """Return the signals [N]. That of i, squared, is c[i, k] * c[i, l] / c[k, l] for any two other updates k and l."""
    first = rng.permutation(len(correlations))
    second = np.roll(first, 1)
    squares = correlations[:, first] * correlations[:, second] / correlations[first, second].clip(min=MIN_CORRELATION)
    pairs = np.arange(len(first))
    squares[first, pairs] = np.inf
    squares[second, pairs] = np.inf
    # A pair that includes a copy of i gives too much, so this is a low quantile of the N - 2 estimates.
    low = np.sort(squares, axis=1)[:, (len(first) - 2) // 5]
    signals: Floats = np.sqrt(low.clip(0, 1))
    return signals
