"""Show what the weights would be with one more delta, so that a node can measure the loss before it publishes.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from spikemesh.swarm.codec.delta import PackedDelta
from spikemesh.utils.coordinates import CHUNK_COORDINATES, Vector, count_chunks


@dataclass(frozen=True)
class WeightsWithDelta:
    """The `Vector` [A] of the weights `theta` plus `factor` times `delta`. Each slice is computed when it is read."""

    theta: Vector
    delta: PackedDelta
    fixed_point_exponent: int
    factor: float = 1.0

    dtype = np.dtype(np.float32)

    @property
    def shape(self) -> tuple[int, ...]:
        return self.theta.shape

    def __getitem__(self, span: slice, /) -> npt.NDArray[np.float32]:
        start, stop, _ = span.indices(self.shape[0])
        if start >= stop:
            return np.empty(0, np.float32)
        # A delta can be decoded only in whole chunks.
        first = start - start % CHUNK_COORDINATES
        chunks = slice(first, min(count_chunks(stop) * CHUNK_COORDINATES, self.shape[0]))
        sent = self.delta.get_tile(chunks).unpack()
        values = self.theta[chunks].astype(np.float32)
        values[sent.indices] += sent.dequantize(self.fixed_point_exponent) * np.float32(self.factor)
        return values[start - first : stop - first]
