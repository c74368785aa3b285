"""Write arithmetic on vectors once, and run it either with NumPy or with another library on a GPU."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.utils.coordinates.vector import TILE_COORDINATES, Vector

Array = Any
"""An array of the library `Arrays.xp`, on its device."""


class Arrays:
    """Where arithmetic runs. This base class stands for NumPy.

    Attributes:
        xp: The library. Use only what the Python array API standard defines.
        tile_coordinates: The number of values that are best computed at once.
        min_matrix_side: NumPy decomposes a smaller matrix faster than this device does.
    """

    xp: Any = np
    tile_coordinates = TILE_COORDINATES
    min_matrix_side = 0

    def upload(self, values: npt.NDArray[Any]) -> Array:
        """Return `values` on the device. Do not modify the result, which may be the same array."""
        return values

    def download(self, values: Array) -> npt.NDArray[Any]:
        return np.asarray(values)

    def look_up(self, table: npt.NDArray[Any], indices: npt.NDArray[np.uint8]) -> Array:
        """Return the rows of `table` at the `indices`, on the device. Only the small arguments travel there."""
        return table.take(indices, axis=0)

    def read(self, vector: Vector, span: slice) -> Array:
        """Return `vector[span]` on the device. Do not modify the result."""
        if isinstance(vector, ComputedVector):
            return vector.compute(span, self)
        return self.upload(vector[span])

    def iter_tiles(self, span: slice) -> Iterator[slice]:
        for start in range(span.start, span.stop, self.tile_coordinates):
            yield slice(start, min(start + self.tile_coordinates, span.stop))


NUMPY = Arrays()


class ComputedVector(ABC):
    """A float32 `Vector` whose slices are computed on the device that reads them."""

    dtype = np.dtype(np.float32)

    @property
    @abstractmethod
    def shape(self) -> tuple[int, ...]: ...

    @abstractmethod
    def compute(self, span: slice, arrays: Arrays) -> Array:
        """Return the values of the coordinates `span`, whose start and stop lie within the vector."""

    def __getitem__(self, span: slice, /) -> npt.NDArray[np.float32]:
        start, stop, _ = span.indices(self.shape[0])
        values: npt.NDArray[np.float32] = self.compute(slice(start, max(start, stop)), NUMPY)
        return values


def to_numpy(vector: Vector, arrays: Arrays = NUMPY) -> npt.NDArray[np.float32]:
    """Return a new array with all values of `vector`. Unlike `vector[:]`, this needs no large temporary arrays."""
    values = np.empty(vector.shape[0], np.float32)
    for span in arrays.iter_tiles(slice(0, len(values))):
        values[span] = arrays.download(arrays.read(vector, span))
    return values
