"""Recognize an update that repeats an earlier one, even if it was rescaled, thinned out or slightly perturbed.

A delta's *fingerprint* holds its values at a secret sample of the coordinates. Its *overlap* is the largest share
of those that have the same sign in one earlier delta. An update is a copy if that is nearly all of them. Updates that
are less alike than that share their weight instead.

Shape letters: P is the number of parameters in a fragment, and K the number of sampled coordinates.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping
from itertools import chain
from statistics import median_low
from typing import NamedTuple

import numpy as np

from spikemesh.public.screening.peers import find_typical
from spikemesh.public.screening.reputations import MAX_KEYS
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


class RecentOverlaps:
    """The median overlap of each key's fragments during about the last round.

    One fragment says too little. In the rows of rare tokens, for example, all honest guests make the same changes.
    """

    def __init__(self, num_fragments: int) -> None:
        self._num_fragments = num_fragments
        self._overlaps: dict[bytes, deque[float]] = {}

    def is_copy(self, key: bytes, overlap: float | None) -> bool:
        """Note the `overlap` of a key's newest fragment, and return whether that fragment is a copy."""
        if overlap is None:
            return False
        overlaps = self._overlaps.pop(key, None) or deque(maxlen=self._num_fragments)
        overlaps.append(overlap)
        self._overlaps[key] = overlaps
        if len(self._overlaps) > MAX_KEYS:
            del self._overlaps[next(iter(self._overlaps))]
        return min(overlap, median_low(overlaps)) >= MIN_SHARED_SIGNS


class CopyDetector:
    """The secret sample of one fragment, and the fingerprints of its recent deltas."""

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
        """Return the fingerprint of the changes [P]."""
        values = np.concatenate([delta[span][sample] for span, sample in zip(self._spans, self._samples, strict=True)])
        bits = np.concatenate([values > 0, values < 0])
        direction = np.divide(values, np.linalg.norm(values) or 1, dtype=np.float32)
        return Fingerprint(direction, int.from_bytes(np.packbits(bits).tobytes()))

    def remember(self, fingerprint: Fingerprint) -> None:
        self._remembered.append(fingerprint.signs)
        self._directions.append(fingerprint.direction)

    def measure_overlap(self, fingerprint: Fingerprint, others: Iterable[Fingerprint]) -> float | None:
        """Return the largest share of its signs that `fingerprint` has from a remembered delta or one of `others`.

        Return None if it has too few values to tell.
        """
        num_values = fingerprint.signs.bit_count()
        if num_values < MIN_SAMPLED_VALUES:
            return None
        sources = chain((other.signs for other in others), self._remembered)
        num_shared = max(((fingerprint.signs & source).bit_count() for source in sources), default=0)
        return num_shared / num_values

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
