"""Deltas that are held in memory as a whole. The package only handles them in packed form, one tile at a time."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.delta.codes import decode_fixed_point
from spikemesh.kernels.delta.delta import select_largest
from spikemesh.swarm.codec import QuantizedDelta, read_delta
from spikemesh.swarm.crdt.accumulator import FIXED_POINT_BITS, ChunkValues
from spikemesh.utils.coordinates import CHUNK_COORDINATES, find_chunk_bounds
from spikemesh.utils.files.scratch import Blob


@dataclass(frozen=True, eq=False)
class Delta:
    """A sparse delta stored as arrays of indices and values. This is the simplest `Addend`.

    Attributes:
        num_coordinates: Length of the parameter vector.
        indices: Strictly ascending coordinates (int64).
        values: The fixed-point value at each index (int32).
    """

    num_coordinates: int
    indices: npt.NDArray[np.int64]
    values: npt.NDArray[np.int32]

    def __post_init__(self) -> None:
        if self.indices.shape != self.values.shape or self.indices.ndim != 1:
            raise ValueError(f"both arrays must be 1-D and equally long, got {self.indices.shape}, {self.values.shape}")
        if self.indices.dtype != np.int64 or self.values.dtype != np.int32:
            raise ValueError(f"need int64 indices and int32 values, got {self.indices.dtype} and {self.values.dtype}")
        if not len(self.indices):
            return
        if self.indices[0] < 0 or self.indices[-1] >= self.num_coordinates:
            raise ValueError(f"coordinates must lie in 0..{self.num_coordinates - 1}")
        if not bool((np.diff(self.indices) > 0).all()):
            raise ValueError("coordinates must be strictly ascending")
        if int(np.abs(self.values.astype(np.int64)).max()) >= 1 << FIXED_POINT_BITS:
            raise ValueError(f"the magnitude of a fixed-point value must fit in {FIXED_POINT_BITS} bits")

    def get_tile(self, span: slice) -> Delta:
        part = slice(*np.searchsorted(self.indices, [span.start, span.stop]))
        return Delta(span.stop - span.start, self.indices[part] - span.start, self.values[part])

    def touched_chunks(self) -> list[int]:
        bounds = find_chunk_bounds(self.indices, self.num_coordinates)
        return [int(index) for index in np.flatnonzero(bounds[:-1] < bounds[1:])]

    def add_to(self, weight: int, before: Sequence[ChunkValues], after: Sequence[ChunkValues]) -> None:
        bounds = find_chunk_bounds(self.indices, self.num_coordinates)
        for index, old, new in zip(self.touched_chunks(), before, after, strict=True):
            part = slice(bounds[index], bounds[index + 1])
            if new is not old:
                np.copyto(new, old)
            new[self.indices[part] - index * CHUNK_COORDINATES] += self.values[part] * np.int64(weight)


def decode_delta(data: Blob, *, num_coordinates: int) -> QuantizedDelta:
    """Validate an encoded delta with `read_delta`, and unpack it."""
    return read_delta(data, num_coordinates=num_coordinates).unpack()


def to_fixed_point(delta: QuantizedDelta) -> Delta:
    """Convert the codes and scales to the integer values that nodes add up."""
    values = decode_fixed_point(delta.codes, delta.scales, delta.codebook.level_array, delta.num_sent)
    return Delta(delta.num_coordinates, delta.indices, values)


def select_top_k(values: npt.NDArray[np.float32], density: float) -> npt.NDArray[np.int64]:
    """Return the ascending indices of the fraction `density` of `values` with the largest magnitudes."""
    indices = select_largest(values, math.ceil(density * len(values)))
    assert indices is not None, "the values must be finite"
    return indices
