"""Recognize an update that repeats an earlier one, even if it was rescaled, thinned out or slightly perturbed.

A delta's *fingerprint* holds its signs at a secret sample of the coordinates. An update is a copy if nearly all of its
sampled values have the same sign in one earlier delta. That delta may have further values.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from itertools import chain

import numpy as np

from spikemesh.utils.coordinates import CHUNK_COORDINATES, Vector, count_chunks

Fingerprint = int
"""A set of bits. Each sampled coordinate has one bit for a positive value, and one for a negative value."""

SAMPLED_COORDINATES = 8192
"""Even the sparsest update has about 512 values in the sample."""
MAX_SAMPLED_CHUNKS = 32

MIN_SAMPLED_VALUES = 16
"""An update with fewer values in the sample is never a copy, because so few signs can agree by chance."""

MIN_SHARED_SIGNS = 0.9
"""The fraction of an update's sampled values that a copy shares with its source."""

NUM_REMEMBERED = 1024
"""The number of remembered updates that were used. As many unused ones are remembered separately."""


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
        self._used: deque[Fingerprint] = deque(maxlen=NUM_REMEMBERED)
        self._unused: deque[Fingerprint] = deque(maxlen=NUM_REMEMBERED)

    def take_fingerprint(self, delta: Vector) -> Fingerprint:
        """Return the fingerprint of the changes [A]."""
        values = np.concatenate([delta[span][sample] for span, sample in zip(self._spans, self._samples, strict=True)])
        bits = np.concatenate([values > 0, values < 0])
        return int.from_bytes(np.packbits(bits).tobytes())

    def remember(self, fingerprint: Fingerprint, *, is_used: bool) -> None:
        """Remember a delta. Unused ones do not displace used ones, so that a flood cannot clear the way for replays."""
        (self._used if is_used else self._unused).append(fingerprint)

    def is_copy(self, fingerprint: Fingerprint, others: Iterable[Fingerprint]) -> bool:
        """Return whether `fingerprint` repeats a remembered delta, or one of the `others`."""
        num_values = fingerprint.bit_count()
        if num_values < MIN_SAMPLED_VALUES:
            return False
        limit = MIN_SHARED_SIGNS * num_values
        return any((fingerprint & source).bit_count() >= limit for source in chain(others, self._used, self._unused))
