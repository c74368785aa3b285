"""The tensor table, a list of `TensorSpec`s that lays out a model's trainable parameters in one flat vector.

Nodes exchange changes to this vector, and an index into it is a *coordinate*. Tensors are ordered by name, and the
elements of each tensor are in row-major order. A run's *initial weights file* holds the vector before any training.

A sparse weight matrix has a fixed binary *connectivity mask*. Only the elements where the mask is 1 (the synapses) are
trainable and appear in the vector. A tensor without a mask appears in full.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any, Literal

import msgspec
import numpy as np
import numpy.typing as npt

INITIAL_WEIGHTS_KEY = "theta0"
"""Name of the flat parameter vector in a run's initial weights file."""
MASK_PREFIX = "mask."
"""The initial weights file stores the mask of the tensor `name` under the key `MASK_PREFIX + name`."""
BUFFER_PREFIX = "buffer."
"""The initial weights file stores the bytes of the buffer `name` under the key `BUFFER_PREFIX + name`."""

BufferDType = Literal[
    "bool",
    "uint8",
    "uint16",
    "uint32",
    "uint64",
    "int8",
    "int16",
    "int32",
    "int64",
    "float32",
    "float64",
    "complex64",
    "complex128",
]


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


class BufferSpec(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A tensor that nodes share, but that is not in the flat vector: a buffer or a small frozen parameter.

    Attributes:
        name: The tensor's key in the model's state dict.
        dtype: The type in which its values are sent. A model may hold them in a lower precision.
    """

    name: str
    dtype: BufferDType
    shape: tuple[int, ...]

    @property
    def numpy_dtype(self) -> np.dtype[Any]:
        return np.dtype(self.dtype).newbyteorder("<")

    @property
    def num_bytes(self) -> int:
        return math.prod(self.shape) * self.numpy_dtype.itemsize


def iter_spans(tensors: Sequence[TensorSpec]) -> Iterator[tuple[TensorSpec, slice]]:
    """Yield each tensor with its slice of the flat parameter vector."""
    start = 0
    for tensor in tensors:
        yield tensor, slice(start, start + tensor.num_coordinates)
        start += tensor.num_coordinates


def get_initial_shapes(
    tensors: Sequence[TensorSpec], buffers: Sequence[BufferSpec] = ()
) -> dict[str, tuple[npt.DTypeLike, tuple[int, ...]]]:
    """Return the dtype and shape of each array in a run's initial weights file.

    The file holds the flat float32 parameter vector as "theta0", each mask as packed bits in "mask.<tensor name>", and
    the bytes of each buffer in "buffer.<name>".
    """
    mask_bytes = {MASK_PREFIX + t.name: -(-math.prod(t.shape) // 8) for t in tensors if t.masked}
    return {
        INITIAL_WEIGHTS_KEY: (np.float32, (sum(t.num_coordinates for t in tensors),)),
        **{name: (np.uint8, (num_bytes,)) for name, num_bytes in mask_bytes.items()},
        **{BUFFER_PREFIX + spec.name: (np.uint8, (spec.num_bytes,)) for spec in buffers},
    }
