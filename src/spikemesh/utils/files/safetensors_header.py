"""Write and parse the header of a safetensors file.

A file has the standard layout, so any safetensors reader can read it:

    u64 header length | JSON header, padded with spaces to a multiple of 8 bytes | tensor data, without gaps

The safetensors library is not used. It writes metadata in an unpredictable order, so equal contents could get different
file hashes, and it cannot read a file that is stored inside another one.
"""

from __future__ import annotations

import json
import math
import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated

import msgspec

from spikemesh.errors import InvalidData

HEADER_LENGTH = struct.Struct("<Q")
ALIGNMENT = 8
MAX_HEADER_BYTES = 100_000_000
"""The limit of the safetensors library."""
MAX_DIMENSIONS = 64
MAX_TENSOR_BYTES = (1 << 63) - 1

WEIGHT_FORMAT_KEY = "spikemesh.weight_format"
"""The metadata key that marks a *compact* model file, which stores only the nonzero blocks of its sparse matrices.

Its value is "float", "int8" or "int4".
"""
SHUFFLE_SEED_NAME = "shuffle_seed"
"""The int64 scalar that records, in a compact file or a state dict, which sparsity pattern the weights belong to."""
TOKENIZER_HASH_NAME = "tokenizer_hash"
"""The int64 [8] that records, in a state dict or a Hugging Face export, which tokenizer the weights belong to.

Each element is one byte of the hash, so that it survives a conversion of all tensors to half precision.
"""

Entry = tuple[str, str, tuple[int, ...], int]
"""Name, safetensors dtype, shape, size in bytes."""

ReadRange = Callable[[int, int], bytes | memoryview]
"""Reads a file: `read(offset, length)` returns the bytes in that range."""


@dataclass(frozen=True)
class StoredTensor:
    """A tensor whose data is the bytes `[start, stop)` of the file. `dtype` is a safetensors name, such as "F32"."""

    dtype: str
    shape: tuple[int, ...]
    start: int
    stop: int


@dataclass(frozen=True)
class Header:
    """The validated header of a safetensors file. The tensors are in file order."""

    tensors: dict[str, StoredTensor]
    metadata: dict[str, str]


class _JsonTensor(msgspec.Struct):
    dtype: str
    shape: Annotated[tuple[Annotated[int, msgspec.Meta(ge=0)], ...], msgspec.Meta(max_length=MAX_DIMENSIONS)]
    data_offsets: tuple[int, int]


def pack_header(
    entries: Sequence[Entry], metadata: Mapping[str, str] | None = None, *, alignment: int = ALIGNMENT
) -> bytes:
    """Return the bytes that precede the tensor data in a safetensors file.

    Args:
        entries: The tensors, in the order in which their data follows.
        metadata: Optional strings to store under `__metadata__`.
        alignment: The data starts at a multiple of this many bytes. Must be a multiple of 8.
    """
    header: dict[str, object] = {} if metadata is None else {"__metadata__": dict(sorted(metadata.items()))}
    end = 0
    for name, dtype, shape, num_bytes in entries:
        header[name] = {"dtype": dtype, "shape": list(shape), "data_offsets": [end, end + num_bytes]}
        end += num_bytes
    text = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-(HEADER_LENGTH.size + len(text)) % alignment)
    return HEADER_LENGTH.pack(len(text)) + text


def read_header(read: ReadRange, file_bytes: int, element_bytes: Mapping[str, int]) -> Header:
    """Read and validate the header of an untrusted safetensors file, without reading any tensor data.

    Args:
        read: Reads a range of the file.
        file_bytes: The size of the file.
        element_bytes: The size of one element, for each dtype that the caller accepts.

    Raises:
        InvalidData: If the header is malformed, a dtype is not accepted, or the tensors do not exactly fill the file.
    """
    text = _read_json_text(read, file_bytes)
    try:
        # Unlike `json.loads`, msgspec rejects lone surrogates, which cannot be printed or written to another file.
        fields = msgspec.json.decode(text, type=dict[str, object])
        metadata = msgspec.convert(fields.pop("__metadata__", None), dict[str, str] | None)
        entries = msgspec.convert(fields, dict[str, _JsonTensor])
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise InvalidData(f"the safetensors header is damaged: {error!s:.200}") from error

    data_start = HEADER_LENGTH.size + len(text)
    position = data_start
    tensors = {}
    for name, entry in sorted(entries.items(), key=lambda item: item[1].data_offsets):
        start = data_start + entry.data_offsets[0]
        stop = data_start + entry.data_offsets[1]
        if start != position:
            raise InvalidData(f"tensor {name[:200]!r} overlaps another tensor or follows a gap")
        if stop - start != _count_bytes(name, entry, element_bytes):
            raise InvalidData(f"the data offsets of tensor {name[:200]!r} do not match its dtype and shape")
        tensors[name] = StoredTensor(entry.dtype, entry.shape, start, stop)
        position = stop
    if position != file_bytes:
        raise InvalidData(f"the header describes a file of {position} bytes, but the file has {file_bytes} bytes")
    return Header(tensors, metadata or {})


def _read_json_text(read: ReadRange, file_bytes: int) -> bytes | memoryview:
    if file_bytes < HEADER_LENGTH.size:
        raise InvalidData(f"a safetensors file has at least {HEADER_LENGTH.size} bytes, got {file_bytes}")
    length = int.from_bytes(read(0, HEADER_LENGTH.size), "little")
    if length > file_bytes - HEADER_LENGTH.size:
        raise InvalidData(f"the safetensors header length is {length} bytes, but the file has only {file_bytes} bytes")
    if length > MAX_HEADER_BYTES:
        raise InvalidData(f"the safetensors header length is {length} bytes, more than {MAX_HEADER_BYTES}")
    return read(HEADER_LENGTH.size, length)


def _count_bytes(name: str, entry: _JsonTensor, element_bytes: Mapping[str, int]) -> int:
    if entry.dtype not in element_bytes:
        raise InvalidData(
            f"tensor {name[:200]!r} has the unsupported dtype {entry.dtype[:20]!r}, expected one of "
            f"{', '.join(element_bytes)}"
        )
    # NumPy and torch limit the other dimensions of an empty tensor too.
    nonzero_sizes = [size for size in entry.shape if size]
    if math.prod(nonzero_sizes) * element_bytes[entry.dtype] > MAX_TENSOR_BYTES:
        raise InvalidData(f"tensor {name[:200]!r} has an unsupported shape: {list(entry.shape)!s:.100}")
    return math.prod(entry.shape) * element_bytes[entry.dtype]
