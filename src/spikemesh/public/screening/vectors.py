"""Vectors that need no memory, because their slices are computed on demand.

Shape letters: A is the length of a vector, and P that of a part of it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from spikemesh.utils.coordinates import CHUNK_COORDINATES, LrMultiplier, Vector, count_chunks, multiply_by_lr
from spikemesh.utils.coordinates.changes import ChunkVersion, get_chunk_versions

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
class WeightedSum:
    """The `Vector` [A] that is the sum of the `vectors` [A], each times its factor. Slices are computed when read."""

    vectors: Sequence[Vector]
    factors: Sequence[float]

    dtype = np.dtype(np.float32)

    @property
    def shape(self) -> tuple[int, ...]:
        return self.vectors[0].shape

    def __getitem__(self, span: slice, /) -> Floats:
        start, stop, _ = span.indices(self.shape[0])
        total = np.zeros(stop - start, np.float32)
        for vector, factor in zip(self.vectors, self.factors, strict=True):
            total += np.float32(factor) * vector[span]
        return total


@dataclass(frozen=True)
class _Elementwise:
    vector: Vector

    dtype = np.dtype(np.float32)

    @property
    def shape(self) -> tuple[int, ...]:
        return self.vector.shape


@dataclass(frozen=True)
class Clipped(_Elementwise):
    """The `vector` [A] with each value capped at plus or minus `limit`."""

    limit: float

    def __getitem__(self, span: slice, /) -> Floats:
        values: Floats = np.clip(self.vector[span], -self.limit, self.limit)
        return values


@dataclass(frozen=True)
class TimesLr(_Elementwise):
    """The `vector` [A] with each value multiplied by its learning-rate multiplier."""

    lr_multipliers: Sequence[LrMultiplier]

    def __getitem__(self, span: slice, /) -> Floats:
        start, stop, _ = span.indices(self.shape[0])
        return multiply_by_lr(self.vector[span], slice(start, stop), self.lr_multipliers)


@dataclass(frozen=True)
class Masked(_Elementwise):
    """The `vector` [A] with zeros wherever `mask` [A] has them."""

    mask: Vector

    def __getitem__(self, span: slice, /) -> Floats:
        return np.where(self.mask[span] != 0, self.vector[span], np.float32(0))
