"""Write safetensors headers deterministically.

The safetensors library writes metadata in an unpredictable order, so equal contents could get different file hashes.
This module sorts the metadata. The files still have the standard layout, so any safetensors reader can read them:

    u64 header length | JSON header, padded with spaces to a multiple of 8 bytes | tensor data, without gaps
"""

from __future__ import annotations

import json
import struct
from collections.abc import Mapping, Sequence

HEADER_LENGTH = struct.Struct("<Q")
ALIGNMENT = 8

WEIGHT_FORMAT_KEY = "spikemesh.weight_format"
"""The metadata key that marks a compact spikemesh model file. Its value is "float", "int8" or "int4"."""
SHUFFLE_SEED_NAME = "shuffle_seed"
"""The int64 scalar that records, in a compact file or a state dict, which sparsity pattern the weights belong to."""

Entry = tuple[str, str, tuple[int, ...], int]
"""Name, safetensors dtype, shape, size in bytes."""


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
