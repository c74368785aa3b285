"""Vectors that need no main memory, because their slices are read from a file or computed on demand.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt

from spikemesh.utils.coordinates import LrMultiplier, Vector, multiply_by_lr
from spikemesh.utils.files.scratch import Scratch

Floats = npt.NDArray[np.float32]


class ScratchVector:
    """A float32 vector [A] whose slices can be read once they are assigned. A large one is in a temporary file."""

    dtype = np.dtype(np.float32)

    def __init__(self, num_coordinates: int, folder: Path | None) -> None:
        self.shape = (num_coordinates,)
        self._scratch = Scratch(self.dtype.itemsize * num_coordinates, folder)

    def __getitem__(self, span: slice, /) -> Floats:
        start, stop, _ = span.indices(self.shape[0])
        data = self._scratch.read(self.dtype.itemsize * start, self.dtype.itemsize * (stop - start))
        return np.frombuffer(data, np.float32).copy()

    def __setitem__(self, span: slice, values: Floats, /) -> None:
        self._scratch.write(self.dtype.itemsize * span.start, values.data)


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
