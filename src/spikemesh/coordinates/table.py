"""The tensor table, a list of `TensorSpec`s that lays out a model's trainable parameters in one flat vector.

A *coordinate* is an index into that vector. Tensors are ordered by name, and the elements of each tensor are in
row-major order.

A sparse weight matrix has a fixed binary *connectivity mask*. Only the elements where the mask is 1 (the synapses) are
trainable and appear in the vector. A tensor without a mask appears in full.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

import msgspec
import numpy as np
import numpy.typing as npt

INITIAL_WEIGHTS_KEY = "theta0"
"""Name of the flat parameter vector in a run's initial weights file."""
MASK_PREFIX = "mask."
"""The initial weights file stores the mask of the tensor `name` under the key `MASK_PREFIX + name`."""
TILE_ELEMENTS = 1 << 22
"""Number of elements that `iter_dense_tiles` holds in memory at a time."""


class TensorSpec(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One entry of the tensor table.

    Attributes:
        name: The tensor's key in the model's state dict.
        shape: The tensor's full shape, including any masked-out elements.
        num_coordinates: The number of trainable elements. For a masked tensor, this is the number of ones in the mask.
        masked: Whether the tensor has a connectivity mask.
    """

    name: str
    shape: tuple[int, ...]
    num_coordinates: int
    masked: bool


def iter_dense_tiles(
    spec: TensorSpec, mask: npt.NDArray[np.uint8], values: npt.NDArray[np.float32]
) -> Iterator[npt.NDArray[np.float32]]:
    """Expand a masked tensor to its dense form without holding all of it in memory.

    Args:
        spec: The tensor's entry in the table.
        mask: The tensor's connectivity mask, packed with `np.packbits`.
        values: The tensor's trainable parameters [spec.num_coordinates].

    Yields:
        Consecutive pieces (tiles) of the flattened dense tensor, with zeros where the mask is 0.
    """
    size, offset = math.prod(spec.shape), 0
    for start in range(0, size, TILE_ELEMENTS):
        packed = mask[start // 8 : (start + TILE_ELEMENTS) // 8]
        bits = np.unpackbits(packed, count=min(TILE_ELEMENTS, size - start)).view(np.bool_)
        tile, num_synapses = np.zeros(len(bits), np.float32), int(np.count_nonzero(bits))
        tile[bits] = values[offset : offset + num_synapses]
        offset += num_synapses
        yield tile


def get_initial_shapes(tensors: Sequence[TensorSpec]) -> dict[str, tuple[npt.DTypeLike, tuple[int, ...]]]:
    """Return the dtype and shape of each array in a run's initial weights file.

    The file holds the flat float32 parameter vector as "theta0", and each mask as packed bits in "mask.<tensor name>".
    """
    mask_bytes = {MASK_PREFIX + t.name: -(-math.prod(t.shape) // 8) for t in tensors if t.masked}
    return {
        INITIAL_WEIGHTS_KEY: (np.float32, (sum(t.num_coordinates for t in tensors),)),
        **{name: (np.uint8, (num_bytes,)) for name, num_bytes in mask_bytes.items()},
    }
