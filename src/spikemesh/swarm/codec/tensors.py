"""Read and write NumPy arrays in the safetensors format, for initial weights, model files and optimizer state.

Writing is deterministic, so equal arrays give files with equal hashes. It is also streamed, so a tensor need not fit in
memory. `view_weights` returns views of a file's bytes, and `open_vectors` reads slices on demand.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.errors import InvalidData
from spikemesh.kernels import ALL_DTYPES
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.files.safetensors_header import Header, ReadRange, StoredTensor, pack_header, read_header

Array = npt.NDArray[Any]

DTYPES = {name: dtype.numpy for name, dtype in ALL_DTYPES.items() if dtype.numpy}
COMPLEX_DTYPES = {"C64": "<c8"}
"""Only the untrained tensors of a user's own model (see `attach`) can be complex. The format has no complex128."""

_WRITTEN_DTYPES = DTYPES | COMPLEX_DTYPES
_DTYPE_NAMES = {np.dtype(code): name for name, code in _WRITTEN_DTYPES.items()}
_SIZES = {name: dtype.size_bytes for name, dtype in ALL_DTYPES.items()} | {"C64": 8}


@dataclass(frozen=True)
class TensorFileLayout:
    """The layout of a safetensors file, which is known before any tensor data is produced.

    Attributes:
        header: The encoded header, including its length prefix.
        offsets: Each tensor's byte offset from the start of the file, in file order.
        num_bytes: Size of the whole file.
    """

    header: bytes
    offsets: Mapping[str, int]
    num_bytes: int

    @classmethod
    def from_shapes(
        cls,
        shapes: Mapping[str, tuple[npt.DTypeLike, tuple[int, ...]]],
        metadata: Mapping[str, str] | None = None,
        *,
        keep_order: bool = False,
    ) -> TensorFileLayout:
        """Compute the layout from each tensor's `(dtype, shape)`.

        Tensors are sorted by decreasing element size, and then by name. This order makes each tensor's offset a
        multiple of its element size, without padding. With `keep_order`, they are not sorted, and may be unaligned.

        Raises:
            ValueError: If a dtype is not supported.
        """
        dtypes = {name: np.dtype(dtype) for name, (dtype, _) in shapes.items()}
        unsupported = {str(dtype) for dtype in dtypes.values() if dtype not in _DTYPE_NAMES}
        if unsupported:
            raise ValueError(f"expected arrays of {sorted(map(str, _DTYPE_NAMES))}, got {sorted(unsupported)}")
        entries = []
        names = list(shapes) if keep_order else sorted(shapes, key=lambda name: (-dtypes[name].itemsize, name))
        for name in names:
            dtype = dtypes[name]
            _, shape = shapes[name]
            entries.append((name, _DTYPE_NAMES[dtype], shape, math.prod(shape) * dtype.itemsize))
        header = pack_header(entries, metadata)
        offsets = {}
        end = len(header)
        for name, _, _, num_bytes in entries:
            offsets[name] = end
            end += num_bytes
        return cls(header, offsets, end)


@dataclass(frozen=True)
class LazyTensor:
    """A tensor that is produced while it is written, so that it is never in memory all at once.

    `iter_tiles()` yields the tensor as consecutive pieces (tiles) in row-major order.
    """

    dtype: np.dtype[Any]
    shape: tuple[int, ...]
    iter_tiles: Callable[[], Iterable[npt.NDArray[np.generic]]]


Tensors = Mapping[str, npt.NDArray[Any] | LazyTensor]


def write_tensors(tensors: Tensors, metadata: Mapping[str, str] | None = None) -> bytes:
    """Serialize `tensors` and optional string metadata to the bytes of a safetensors file."""
    return b"".join(iter_tensor_file_parts(tensors, metadata))


def iter_tensor_file_parts(
    tensors: Tensors, metadata: Mapping[str, str] | None = None, *, keep_order: bool = False
) -> Iterator[bytes | memoryview]:
    """Yield the bytes of a safetensors file in parts, reading one tensor at a time."""
    shapes = {name: (array.dtype, array.shape) for name, array in tensors.items()}
    layout = TensorFileLayout.from_shapes(shapes, metadata, keep_order=keep_order)
    yield layout.header
    for name in layout.offsets:
        array = tensors[name]
        for tile in iter_tensor_tiles(array):
            if tile.size:
                file_dtype = _WRITTEN_DTYPES[_DTYPE_NAMES[array.dtype]]
                yield np.ascontiguousarray(tile, file_dtype).data.cast("B")


def are_finite(tensors: Tensors) -> bool:
    """Return whether no tensor contains NaN or infinity."""
    return all(np.isfinite(tile).all() for array in tensors.values() for tile in iter_tensor_tiles(array))


def iter_tensor_tiles(array: Array | LazyTensor) -> Iterable[Array]:
    """Return the values of a tensor as consecutive pieces."""
    return array.iter_tiles() if isinstance(array, LazyTensor) else (array,)


def view_weights(data: bytes | memoryview, *, allow_complex: bool = False) -> dict[str, Array]:
    """Return the tensors of an untrusted safetensors file as views of `data`, which may be a memory map.

    Only tensors that are not aligned to their element size are copied, and float16 and bfloat16 tensors, which are
    converted to float32.

    Raises:
        InvalidData: If the file is malformed or has an unsupported dtype.
    """
    dtypes = {**(_WRITTEN_DTYPES if allow_complex else DTYPES), "BF16": "<u2"}
    arrays = {}
    for name, tensor in _parse_header(data, dtypes).tensors.items():
        array = _view_tensor(data, name, tensor, dtypes[tensor.dtype])
        try:
            array = np.require(array, requirements="A")
            if tensor.dtype == "BF16":  # A bfloat16 is the upper half of a float32.
                array = (array.astype(np.uint32) << 16).view(np.float32)
            arrays[name] = array.astype(np.float32) if tensor.dtype == "F16" else array
        except ValueError as error:  # An empty array's shape can be within NumPy's limit only until it is upcast.
            raise InvalidData(f"tensor {name:.64} has an unsupported shape: {tensor.shape!s:.100}") from error
    return arrays


def read_metadata(data: bytes | memoryview) -> dict[str, str]:
    """Return the string metadata of an untrusted safetensors file. Raise `InvalidData` if the file is malformed."""
    return _parse_header(data, ALL_DTYPES).metadata


def read_file_metadata(read: ReadRange, num_bytes: int) -> dict[str, str]:
    """Like `read_metadata`, for a file of `num_bytes` that stays on disk."""
    return _read_header(read, num_bytes, ALL_DTYPES).metadata


def _parse_header(data: bytes | memoryview, dtypes: Iterable[str]) -> Header:
    view = memoryview(data)
    return _read_header(lambda offset, length: view[offset : offset + length], len(view), dtypes)


def _read_header(read: ReadRange, num_bytes: int, dtypes: Iterable[str]) -> Header:
    return read_header(read, num_bytes, {name: _SIZES[name] for name in dtypes})


def _view_tensor(data: bytes | memoryview, name: str, tensor: StoredTensor, dtype: str) -> Array:
    try:
        array = np.frombuffer(memoryview(data)[tensor.start : tensor.stop], dtype).reshape(tensor.shape)
    except ValueError as error:  # NumPy 1 allows only 32 dimensions.
        raise InvalidData(f"tensor {name:.64} has an unsupported shape: {tensor.shape!s:.100}") from error
    if array.dtype == np.bool_ and (array.view(np.uint8) > 1).any():
        raise InvalidData(f"boolean tensor {name:.64} must hold only 0 and 1, got {array.view(np.uint8).max()}")
    return array


@dataclass(frozen=True)
class StoredVector:
    """A 1-D tensor at `offset` in a file, read by slicing. Unlike a memory map, it adds nothing to resident memory.

    `read(offset, length)` returns bytes of the file.
    """

    read: ReadRange
    offset: int
    dtype: np.dtype[Any]
    shape: tuple[int]

    def __getitem__(self, span: slice, /) -> Array:
        start, stop, _ = span.indices(self.shape[0])
        size = self.dtype.itemsize
        data = self.read(self.offset + start * size, (stop - start) * size)
        return np.frombuffer(data, self.dtype)


def open_vectors(read: ReadRange, num_bytes: int) -> dict[str, StoredVector]:
    """Open an untrusted safetensors file of `num_bytes` that holds only 1-D tensors. Only its header is read.

    Raises:
        InvalidData: If the file is malformed, or a tensor has an unsupported dtype or shape.
    """
    vectors = {}
    for name, tensor in _read_header(read, num_bytes, DTYPES).tensors.items():
        if len(tensor.shape) != 1:
            raise InvalidData(f"tensor {name:.64} is not a vector: its shape is {tensor.shape!s:.100}")
        vectors[name] = StoredVector(read, tensor.start, np.dtype(DTYPES[tensor.dtype]), (tensor.shape[0],))
    return vectors


def check_tensors(tensors: Mapping[str, Vector], expected: Mapping[str, tuple[npt.DTypeLike, tuple[int, ...]]]) -> None:
    """Raise `InvalidData` unless `tensors` have exactly the `expected` names, dtypes and shapes."""
    if tensors.keys() != expected.keys():
        raise InvalidData(f"expected the tensors {sorted(expected)!s:.500}, got {sorted(tensors)!s:.500}")
    for name, (dtype, shape) in expected.items():
        array = tensors[name]
        if array.dtype != np.dtype(dtype) or array.shape != shape:
            raise InvalidData(f"expected {name} as {np.dtype(dtype)} {shape}, got {array.dtype} {array.shape!s:.100}")
