"""Access a flat parameter vector one tile at a time, so that the whole vector need not be in memory.

A *tile* is a slice of about a million coordinates.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from spikemesh.utils.coordinates.chunks import CHUNK_COORDINATES

TILE_COORDINATES = 16 * CHUNK_COORDINATES
"""A tile is a whole number of chunks, the blocks in which nodes sum and store updates. The last tile may be shorter."""


class Vector(Protocol):
    """A 1-D array that can be read in slices. It is a NumPy array, or is read or computed on demand.

    `vector[:]` returns all values. Do not modify the result, which may be a view.
    """

    @property
    def dtype(self) -> np.dtype[Any]: ...
    @property
    def shape(self) -> tuple[int, ...]: ...
    def __getitem__(self, span: slice, /) -> npt.NDArray[Any]: ...


class LrMultiplier(NamedTuple):
    """The relative learning rate of the coordinates `span`."""

    span: slice
    factor: float


def divide_by_lr(
    changes: npt.NDArray[np.float32], span: slice, multipliers: Sequence[LrMultiplier], *, in_place: bool = False
) -> npt.NDArray[np.float32]:
    """Return the `changes` at the coordinates `span`, divided by their learning-rate multipliers."""
    result = changes if in_place else changes.copy()
    for part, factor in iter_factors(span, multipliers):
        if factor:  # A factor of 0 means a frozen tensor, which has no changes to rescale.
            result[part] /= factor
    return result


def multiply_by_lr(
    values: npt.NDArray[np.float32], span: slice, multipliers: Sequence[LrMultiplier], *, in_place: bool = False
) -> npt.NDArray[np.float32]:
    """Return the `values` at the coordinates `span`, times their learning-rate multipliers."""
    result = values if in_place else values.copy()
    for part, factor in iter_factors(span, multipliers):
        result[part] *= factor
    return result


def iter_factors(span: slice, multipliers: Sequence[LrMultiplier]) -> Iterator[tuple[slice, np.float32]]:
    """Yield the factor of each multiplier that overlaps `span`, and the overlap as a slice of that span's values."""
    for multiplier in multipliers:
        start = max(multiplier.span.start, span.start)
        stop = min(multiplier.span.stop, span.stop)
        if start < stop:
            yield slice(start - span.start, stop - span.start), np.float32(multiplier.factor)


def iter_tiles(num_coordinates: int) -> Iterator[slice]:
    """Yield the slice of each tile of a vector, in order."""
    for start in range(0, num_coordinates, TILE_COORDINATES):
        yield slice(start, min(start + TILE_COORDINATES, num_coordinates))


def iter_tiles_of(span: slice) -> Iterator[slice]:
    """Cut the coordinates `span` into slices of a tile's size, beginning at their start."""
    for tile in iter_tiles(span.stop - span.start):
        yield slice(span.start + tile.start, span.start + tile.stop)


def is_finite(vector: Vector) -> bool:
    """Return whether a vector has neither infinities nor NaNs."""
    return all(np.isfinite(vector[span]).all() for span in iter_tiles(vector.shape[0]))
