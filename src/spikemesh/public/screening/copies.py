"""Recognize an update that repeats an earlier one, even if it was rescaled, thinned out or slightly perturbed.

A delta's *fingerprint* holds its values at a secret sample of the coordinates. An update is a copy if nearly all of
those have the same sign in one earlier delta. Updates that are less alike than that share their weight instead.

Shape letters: A is the number of trainable parameters, and K the number of sampled coordinates.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping
from itertools import chain
from typing import NamedTuple

import numpy as np

from spikemesh.public.screening.peers import find_typical
from spikemesh.public.screening.vectors import Floats
from spikemesh.utils.coordinates import CHUNK_COORDINATES, Vector, count_chunks

SAMPLED_COORDINATES = 8192
"""Even the sparsest update has about 512 values in the sample."""
MAX_SAMPLED_CHUNKS = 32

MIN_SAMPLED_VALUES = 16
"""An update with fewer values in the sample is never a copy, because so few signs can agree by chance."""

MIN_SHARED_SIGNS = 0.9
"""The fraction of an update's sampled values that a copy shares with its source."""

NUM_REMEMBERED = 1024
"""The number of remembered updates. Only used ones count, so that a flood of noise cannot clear the way for replays."""

NUM_COMPARED = 256
"""Lookalikes are also sought among this many of them. Each takes 32 kB."""

INDEPENDENT_COSINE = 0.1
"""Updates that were trained on different text have at most about this cosine, except in a run's first rounds."""

FREE_REPEATS = 3.0
"""Momentum gives an honest update up to about two lookalikes in earlier rounds, including itself.

This is not taken from the peers. Keys that send noise could lower it, and keys that repeat themselves raise it.
"""


class Fingerprint(NamedTuple):
    """The sampled values [K] of a delta as a unit vector, and a set with one bit for each coordinate and sign."""

    direction: Floats
    signs: int


class CopyDetector:
    """The secret sample, and the fingerprints of recent deltas."""

    def __init__(self, num_coordinates: int, rng: np.random.Generator) -> None:
        # The sample lies within a few chunks, so that only those have to be decoded.
        num_chunks = count_chunks(num_coordinates)
        chunks = rng.choice(num_chunks, min(num_chunks, MAX_SAMPLED_CHUNKS), replace=False)
        starts = [int(chunk) * CHUNK_COORDINATES for chunk in chunks]
        self._spans = [slice(start, min(start + CHUNK_COORDINATES, num_coordinates)) for start in starts]
        sizes = [span.stop - span.start for span in self._spans]
        share = min(1.0, SAMPLED_COORDINATES / sum(sizes))
        self._samples = [rng.choice(size, math.ceil(share * size), replace=False) for size in sizes]
        self._remembered: deque[int] = deque(maxlen=NUM_REMEMBERED)
        self._directions: deque[Floats] = deque(maxlen=NUM_COMPARED)

    def take_fingerprint(self, delta: Vector) -> Fingerprint:
        """Return the fingerprint of the changes [A]."""
        values = np.concatenate([delta[span][sample] for span, sample in zip(self._spans, self._samples, strict=True)])
        bits = np.concatenate([values > 0, values < 0])
        direction = np.divide(values, np.linalg.norm(values) or 1, dtype=np.float32)
        return Fingerprint(direction, int.from_bytes(np.packbits(bits).tobytes()))

    def remember(self, fingerprint: Fingerprint) -> None:
        self._remembered.append(fingerprint.signs)
        self._directions.append(fingerprint.direction)

    def is_copy(self, fingerprint: Fingerprint, others: Iterable[Fingerprint]) -> bool:
        """Return whether `fingerprint` repeats a remembered delta, or one of the `others`."""
        num_values = fingerprint.signs.bit_count()
        if num_values < MIN_SAMPLED_VALUES:
            return False
        limit = MIN_SHARED_SIGNS * num_values
        sources = chain((other.signs for other in others), self._remembered)
        return any((fingerprint.signs & source).bit_count() >= limit for source in sources)

    def count_lookalikes(self, fingerprints: Mapping[bytes, Fingerprint]) -> dict[bytes, float]:
        """Return how many updates resemble each key's, including itself (after FoolsGold, Fung et al. 2020).

        Another update counts by how far their cosine exceeds the typical one of this cohort.
        """
        if len(fingerprints) <= 1:
            return dict.fromkeys(fingerprints, 1.0)
        directions = np.stack([fingerprint.direction for fingerprint in fingerprints.values()])
        cosines = directions @ directions.T
        is_pair = ~np.eye(len(fingerprints), dtype=bool)
        typical_cosine = max(INDEPENDENT_COSINE, find_typical(cosines[is_pair].tolist(), expected=0.0))
        counts = 1 + np.maximum(cosines - typical_cosine, 0).sum(axis=1, where=is_pair)

        if self._directions:
            earlier_cosines = directions @ np.stack(self._directions).T
            repeats = 1 + np.maximum(earlier_cosines - typical_cosine, 0).sum(axis=1)
            counts *= np.maximum(1, repeats / FREE_REPEATS)
        return dict(zip(fingerprints, counts.tolist(), strict=True))
