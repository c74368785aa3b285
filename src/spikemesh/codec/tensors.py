"""Read and write NumPy arrays in the safetensors format.

These files hold a run's initial weights, trainer state and exported models. Writing is deterministic, so equal arrays
give files with equal hashes.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Annotated, Any

import msgspec
import numpy as np
import numpy.typing as npt
from safetensors import SafetensorError, deserialize

from spikemesh.coordinates import Vector
from spikemesh.errors import InvalidData
from spikemesh.files.safetensors_header import HEADER_LENGTH, pack_header
from spikemesh.kernels import ALL_DTYPES

Array = npt.NDArray[Any]
ReadRange = Callable[[int, int], bytes]
"""Reads a file: `read(offset, length)` returns the bytes in that range."""

MAX_HEADER_BYTES = 100_000_000
"""The limit of the safetensors library."""
DTYPES = {name: dtype.numpy for name, dtype in ALL_DTYPES.items() if dtype.numpy}
_DTYPE_NAMES = {np.dtype(code): name for name, code in DTYPES.items()}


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
        cls, shapes: Mapping[str, tuple[npt.DTypeLike, tuple[int, ...]]], metadata: Mapping[str, str] | None = None
    ) -> TensorFileLayout:
        """Compute the layout from each tensor's `(dtype, shape)`.

        Tensors are sorted by decreasing element size, and then by name. This order makes each tensor's offset a
        multiple of its element size, without padding.

        Raises:
            ValueError: If a dtype is not supported.
        """
        dtypes = {name: np.dtype(dtype) for name, (dtype, _) in shapes.items()}
        unsupported = {str(dtype) for dtype in dtypes.values() if dtype not in _DTYPE_NAMES}
        if unsupported:
            raise ValueError(f"expected arrays of {sorted(map(str, _DTYPE_NAMES))}, got {sorted(unsupported)}")
        entries = [
            (name, _DTYPE_NAMES[dtypes[name]], shapes[name][1], math.prod(shapes[name][1]) * dtypes[name].itemsize)
            for name in sorted(shapes, key=lambda name: (-dtypes[name].itemsize, name))
        ]
        header = pack_header(entries, metadata)
        ends = list(accumulate((size for *_, size in entries), initial=len(header)))
        return cls(header, {entry[0]: start for entry, start in zip(entries, ends, strict=False)}, ends[-1])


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


def iter_tensor_file_parts(tensors: Tensors, metadata: Mapping[str, str] | None = None) -> Iterator[bytes | memoryview]:
    """Yield the bytes of a safetensors file in parts, reading one tensor at a time."""
    shapes = {name: (array.dtype, array.shape) for name, array in tensors.items()}
    layout = TensorFileLayout.from_shapes(shapes, metadata)
    yield layout.header
    for name in layout.offsets:
        array = tensors[name]
        for tile in array.iter_tiles() if isinstance(array, LazyTensor) else (array,):
            if tile.size:
                yield np.ascontiguousarray(tile, DTYPES[_DTYPE_NAMES[array.dtype]]).data.cast("B")


def are_finite(tensors: Tensors) -> bool:
    """Return whether no tensor contains NaN or infinity."""
    tiles = (array.iter_tiles() if isinstance(array, LazyTensor) else (array,) for array in tensors.values())
    return all(np.isfinite(tile).all() for parts in tiles for tile in parts)


def read_tensor_file(data: bytes) -> dict[str, Array]:
    """Deserialize an untrusted safetensors file into writable arrays.

    The safetensors library checks the header against the data, so memory use is linear in `len(data)`.

    Raises:
        InvalidData: If the file is malformed or has an unsupported dtype.
    """
    try:
        views = deserialize(data)  # type: ignore[no-untyped-call]
    except SafetensorError as error:
        raise InvalidData(f"not a safetensors file: {error!s:.200}") from error
    return {name: _to_array(name, view["dtype"], view["shape"], view["data"], DTYPES) for name, view in views}


def _to_array(name: str, dtype: str, shape: Sequence[int], data: memoryview, dtypes: Mapping[str, str]) -> Array:
    """View `data` as an array, accepting only the safetensors dtypes in `dtypes`."""
    if dtype not in dtypes:
        raise InvalidData(f"tensor {name:.64} has dtype {dtype:.64}, expected one of {', '.join(dtypes)}")
    try:
        array = np.frombuffer(data, dtypes[dtype]).reshape(shape)
    except ValueError as error:  # NumPy limits the number of dimensions and, even for empty arrays, their size.
        raise InvalidData(f"tensor {name:.64} has an unsupported shape: {shape!s:.100}") from error
    if array.dtype == np.bool_ and (array.view(np.uint8) > 1).any():
        raise InvalidData(f"boolean tensor {name:.64} must hold only 0 and 1, got {array.view(np.uint8).max()}")
    return array


class _Entry(msgspec.Struct):
    """The description of one tensor in a safetensors header."""

    dtype: str
    shape: list[Annotated[int, msgspec.Meta(ge=0)]]
    data_offsets: tuple[int, int]


def view_weights(data: bytes | memoryview) -> dict[str, Array]:
    """Return the tensors of an untrusted safetensors file as views of `data`, which may be a memory map.

    The safetensors library would copy every tensor. This function copies only float16 and bfloat16 tensors, which it
    converts to float32, and tensors that are not aligned to their element size.

    Raises:
        InvalidData: If the file is malformed or has an unsupported dtype.
    """
    header, body = _split_file(data)
    entries = _parse_entries(header, len(body))
    dtypes, tensors = {**DTYPES, "F16": "<f2", "BF16": "<u2"}, {}
    for name, entry in entries.items():
        array = _to_array(name, entry.dtype, entry.shape, body[slice(*entry.data_offsets)], dtypes)
        try:
            tensors[name] = _upcast_half(np.require(array, requirements="A"), entry.dtype)
        except ValueError as error:  # An empty array's shape can be within NumPy's limit only until it is upcast.
            raise InvalidData(f"tensor {name:.64} has an unsupported shape: {entry.shape!s:.100}") from error
    return tensors


def _parse_entries(header: dict[str, Any], body_bytes: int) -> dict[str, _Entry]:
    header.pop("__metadata__", None)
    try:
        entries = msgspec.convert(header, dict[str, _Entry])
    except msgspec.ValidationError as error:
        raise InvalidData(f"the safetensors header is damaged: {error!s:.200}") from error
    bounds = [0, *(offset for pair in sorted(e.data_offsets for e in entries.values()) for offset in pair), body_bytes]
    if bounds[::2] != bounds[1::2] or bounds != sorted(bounds):
        raise InvalidData("the tensors overlap or do not fill the file, which may be truncated")
    return entries


@dataclass(frozen=True)
class StoredVector:
    """A 1-D tensor at `offset` in a file, as a `Vector`. Unlike a memory map, it adds nothing to resident memory."""

    read: ReadRange
    offset: int
    dtype: np.dtype[Any]
    shape: tuple[int]

    def __getitem__(self, span: slice, /) -> Array:
        start, stop, _ = span.indices(self.shape[0])
        size = self.dtype.itemsize
        return np.frombuffer(self.read(self.offset + start * size, (stop - start) * size), self.dtype)


def open_vectors(read: ReadRange, num_bytes: int) -> dict[str, StoredVector]:
    """Open an untrusted safetensors file of `num_bytes` that holds only 1-D tensors. Only its header is read.

    Raises:
        InvalidData: If the file is malformed, or a tensor has an unsupported dtype or shape.
    """
    body_offset = HEADER_LENGTH.size + int.from_bytes(read(0, HEADER_LENGTH.size), "little")
    header, _ = _split_file(read(0, min(body_offset, num_bytes, MAX_HEADER_BYTES)))
    vectors = {}
    for name, entry in _parse_entries(header, num_bytes - body_offset).items():
        start, stop = entry.data_offsets
        dtype = np.dtype(DTYPES[entry.dtype]) if entry.dtype in DTYPES else None
        if dtype is None or len(entry.shape) != 1 or entry.shape[0] * dtype.itemsize != stop - start:
            raise InvalidData(f"tensor {name:.64} is not a vector of {stop - start} bytes: {entry!s:.100}")
        vectors[name] = StoredVector(read, body_offset + start, dtype, (entry.shape[0],))
    return vectors


def _upcast_half(array: Array, dtype_name: str) -> Array:
    if dtype_name == "BF16":
        return (array.astype(np.uint32) << 16).view(np.float32)
    return array.astype(np.float32) if dtype_name == "F16" else array


def _split_file(data: bytes | memoryview) -> tuple[dict[str, Any], memoryview]:
    """Return the parsed header of a safetensors file, and the bytes that follow it."""
    try:
        (length,) = HEADER_LENGTH.unpack_from(data)
        if length > len(data) - HEADER_LENGTH.size:
            raise ValueError(f"the header length is {length} bytes, but the file has only {len(data)} bytes")
        if length > MAX_HEADER_BYTES:
            raise ValueError(f"the header length is {length} bytes, more than {MAX_HEADER_BYTES}")
        # Unlike `json.loads`, this rejects lone surrogates, which cannot be printed or written to another file.
        header = msgspec.json.decode(data[HEADER_LENGTH.size : HEADER_LENGTH.size + length])
    except (struct.error, msgspec.DecodeError, ValueError, RecursionError) as error:
        raise InvalidData(f"not a safetensors file: {error!s:.200}") from error
    if not isinstance(header, dict):
        raise InvalidData("the safetensors header is damaged: it must be a JSON object")
    return header, memoryview(data)[HEADER_LENGTH.size + length :]


def read_metadata(data: bytes | memoryview) -> dict[str, str]:
    """Return the string metadata in the header of a safetensors file.

    Raises:
        InvalidData: If the header is malformed.
    """
    metadata = _split_file(data)[0].get("__metadata__", {})
    if not isinstance(metadata, dict) or not all(isinstance(text, str) for text in metadata.values()):
        raise InvalidData("the safetensors header is damaged: __metadata__ must be a JSON object of strings")
    return metadata


def check_tensors(tensors: Mapping[str, Vector], expected: Mapping[str, tuple[npt.DTypeLike, tuple[int, ...]]]) -> None:
    """Raise `InvalidData` unless `tensors` have exactly the `expected` names, dtypes and shapes."""
    if tensors.keys() != expected.keys():
        raise InvalidData(f"expected the tensors {sorted(expected)!s:.500}, got {sorted(tensors)!s:.500}")
    for name, (dtype, shape) in expected.items():
        array = tensors[name]
        if array.dtype != np.dtype(dtype) or array.shape != shape:
            raise InvalidData(f"expected {name} as {np.dtype(dtype)} {shape}, got {array.dtype} {array.shape!s:.100}")
