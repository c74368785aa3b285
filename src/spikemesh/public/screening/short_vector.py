"""Keep a vector as large as the model in 16 bits per value.

Values are integers times one scale per group, which leaves no range to overflow. They are rounded stochastically (Gupta
et al. 2015). Rounding to the nearest would drop every addend below half a unit, however often it comes.

Shape letters: A is the number of values, and G that of groups.
"""

from __future__ import annotations

import math
import zlib

import numpy as np

from spikemesh.public.screening.vectors import Floats
from spikemesh.utils.coordinates import Vector, iter_tiles

GROUP_SIZE = 256
MAX_UNITS = 32_000
"""The largest magnitude of a group becomes this integer."""
BYTES_PER_VALUE = 2 + 4 / GROUP_SIZE


class ShortVector:
    """A float32 `Vector` [A] that starts as zeros, and takes no memory until it is written."""

    dtype = np.dtype(np.float32)

    def __init__(self, size: int) -> None:
        num_groups = math.ceil(size / GROUP_SIZE)
        self.shape = (size,)
        self._units = np.zeros((num_groups, GROUP_SIZE), np.int16)
        self._scales = np.zeros((num_groups, 1), np.float32)

    @classmethod
    def from_vector(cls, vector: Vector) -> ShortVector:
        short = cls(vector.shape[0])
        for span in iter_tiles(vector.shape[0]):
            short[span] = vector[span]
        return short

    def __getitem__(self, span: slice, /) -> Floats:
        start, stop, _ = span.indices(self.shape[0])
        groups = slice(start // GROUP_SIZE, math.ceil(stop / GROUP_SIZE))
        values: Floats = (self._units[groups] * self._scales[groups]).ravel()
        return values[start % GROUP_SIZE :][: max(0, stop - start)]

    def __setitem__(self, span: slice, values: Floats, /) -> None:
        """Store finite `values`. The `span` must consist of whole groups, as a tile does."""
        start, stop, _ = span.indices(self.shape[0])
        if start % GROUP_SIZE or (stop % GROUP_SIZE and stop < self.shape[0]):
            raise ValueError(f"expected whole groups of {GROUP_SIZE} values, got the coordinates {start} to {stop}")
        rows = np.pad(values, (0, -len(values) % GROUP_SIZE)).reshape(-1, GROUP_SIZE)  # A new array [G, GROUP_SIZE]
        scales = np.maximum(np.abs(rows).max(axis=1, keepdims=True) / MAX_UNITS, np.finfo(np.float32).tiny)
        rng = np.random.default_rng(zlib.crc32(rows.data))  # A calculation that is repeated has the same result.
        rows /= scales
        rows += rng.random(rows.shape, np.float32)
        groups = slice(start // GROUP_SIZE, start // GROUP_SIZE + len(rows))
        self._units[groups] = np.floor(rows, out=rows)
        self._scales[groups] = scales
