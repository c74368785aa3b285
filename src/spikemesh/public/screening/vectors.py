"""Vectors that need no memory, because their slices are computed on demand.

Shape letters: A is the length of a vector, and P that of a part of it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from spikemesh.utils.coordinates import CHUNK_COORDINATES, LrMultiplier, Vector, count_chunks
from spikemesh.utils.coordinates.arrays import Array, Arrays, ComputedVector
from spikemesh.utils.coordinates.changes import ChunkVersion, get_chunk_versions
from spikemesh.utils.coordinates.vector import iter_factors

Floats = npt.NDArray[np.float32]


@dataclass(frozen=True)
class Part:
    """The coordinates `span` of `vector` [A], as a `Vector` [P] of their own."""

    vector: Vector
    span: slice

    dtype = np.dtype(np.float32)

    @property
    def shape(self) -> tuple[int]:
        return (self.span.stop - self.span.start,)

    def __getitem__(self, span: slice, /) -> Floats:
        start, stop, _ = span.indices(self.shape[0])
        return self.vector[self.span.start + start : self.span.start + stop]


class Moved:
    """The weights `theta` [A], with `change` [P] added to the coordinates `span`.

    Attributes:
        chunk_versions: They let a model that has `theta` load only that part (see `ChangeFinder`).
    """

    dtype = np.dtype(np.float32)

    def __init__(self, theta: Vector, span: slice, change: Vector) -> None:
        self._theta = theta
        self._span = span
        self._change = change
        self.shape = theta.shape
        self.chunk_versions = list(get_chunk_versions(theta))
        for index in range(span.start // CHUNK_COORDINATES, count_chunks(span.stop)):
            self.chunk_versions[index] = ChunkVersion()

    def __getitem__(self, span: slice, /) -> Floats:
        start, stop, _ = span.indices(self.shape[0])
        values: Floats = np.array(self._theta[span], np.float32)
        first = max(start, self._span.start)
        end = min(stop, self._span.stop)
        if first < end:
            values[first - start : end - start] += self._change[first - self._span.start : end - self._span.start]
        return values


@dataclass(frozen=True)
class WeightedSum(ComputedVector):
    """The `Vector` [A] that is the sum of the `vectors` [A], each times its factor."""

    vectors: Sequence[Vector]
    factors: Sequence[float]

    @property
    def shape(self) -> tuple[int, ...]:
        return self.vectors[0].shape

    def compute(self, span: slice, arrays: Arrays) -> Array:
        total: Array = 0.0
        for vector, factor in zip(self.vectors, self.factors, strict=True):
            total += float(factor) * arrays.read(vector, span)
        return total


@dataclass(frozen=True)
class _Elementwise(ComputedVector):
    vector: Vector

    @property
    def shape(self) -> tuple[int, ...]:
        return self.vector.shape


@dataclass(frozen=True)
class Clipped(_Elementwise):
    """The `vector` [A] with each value capped at plus or minus `limit`."""

    limit: float

    def compute(self, span: slice, arrays: Arrays) -> Array:
        return arrays.xp.clip(arrays.read(self.vector, span), -float(self.limit), float(self.limit))


@dataclass(frozen=True)
class TimesLr(_Elementwise):
    """The `vector` [A] with each value multiplied by its learning-rate multiplier."""

    lr_multipliers: Sequence[LrMultiplier]

    def compute(self, span: slice, arrays: Arrays) -> Array:
        values = arrays.read(self.vector, span)
        factors = list(iter_factors(span, self.lr_multipliers))
        if factors:
            values = arrays.xp.asarray(values, copy=True, device=values.device)
        for part, factor in factors:
            values[part] *= float(factor)
        return values


@dataclass(frozen=True)
class Masked(_Elementwise):
    """The `vector` [A] with zeros wherever `mask` [A] has them."""

    mask: Vector

    def compute(self, span: slice, arrays: Arrays) -> Array:
        return arrays.xp.where(arrays.read(self.mask, span) != 0, arrays.read(self.vector, span), 0.0)
