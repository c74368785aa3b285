"""Split the flat vector of a model's trainable parameters into fixed-size blocks, called chunks.

Nodes sum, hash and transfer parameter updates chunk by chunk.

Shape letters: C is the number of chunks, and K is the number of coordinates passed in.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

CHUNK_COORDINATES = 65_536
"""Number of coordinates per chunk. The last chunk may be shorter."""

Integers = npt.NDArray[np.int64]


def count_chunks(num_coordinates: int) -> int:
    """Return the number of chunks in a vector with `num_coordinates` elements."""
    return -(-num_coordinates // CHUNK_COORDINATES)


def find_chunk_bounds(indices: Integers, num_coordinates: int) -> Integers:
    """Split sorted coordinates by chunk.

    Args:
        indices: Ascending coordinates [K].
        num_coordinates: Length of the parameter vector.

    Returns:
        Offsets [C + 1], such that `indices[bounds[c] : bounds[c + 1]]` are the coordinates in chunk `c`.
    """
    starts = np.arange(count_chunks(num_coordinates) + 1, dtype=np.int64) * CHUNK_COORDINATES
    bounds: Integers = np.searchsorted(indices, starts)
    return bounds


def compute_chunk_sizes(num_coordinates: int) -> Integers:
    """Return the number of coordinates in each chunk [C].

    Raises:
        ValueError: If `num_coordinates` is less than 1.
    """
    if num_coordinates < 1:
        raise ValueError(f"a run needs at least one coordinate, got {num_coordinates}")
    sizes = np.full(count_chunks(num_coordinates), CHUNK_COORDINATES, np.int64)
    sizes[-1] = num_coordinates - (len(sizes) - 1) * CHUNK_COORDINATES
    return sizes
