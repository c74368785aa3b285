"""Decode and validate the buffers that deltas and manifests carry.

Their values arrive from peers, inside a delta or in a file that a manifest lists. The encoding is a canonical
MessagePack map from names to little-endian values, which `crdt.Buffers.encode` writes. It has no shapes or dtypes,
because the genesis fixes those in one `BufferSpec` per buffer.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import msgspec
import numpy as np
from msgspec import Meta

from spikemesh.errors import InvalidData
from spikemesh.swarm.codec.canonical import parse_canonical
from spikemesh.swarm.crdt.buffers import NO_BUFFERS, Array, Buffers
from spikemesh.utils.coordinates import BufferSpec
from spikemesh.utils.files.scratch import Blob

MAX_BUFFERS = 65_536
MAX_BUFFER_DIMENSIONS = 32
MAX_TOTAL_BUFFER_BYTES = 16 << 20
"""The largest total size of a run's buffers. Nodes hold them in memory, and an update may carry all of them."""

LENGTH_BYTES = 5
"""The most that MessagePack needs for the length of a map, a name or a byte string."""

_DECODER = msgspec.msgpack.Decoder(Annotated[dict[str, bytes], Meta(min_length=1, max_length=MAX_BUFFERS)])


def max_buffer_bytes(specs: Sequence[BufferSpec]) -> int:
    """Return an upper bound on the size of the encoded values of these buffers."""
    if not specs:
        return 0
    return LENGTH_BYTES + sum(2 * LENGTH_BYTES + len(spec.name.encode()) + spec.num_bytes for spec in specs)


def decode_buffers(data: Blob, specs: Sequence[BufferSpec]) -> Buffers:
    """Decode untrusted values of some of the buffers `specs`.

    Raises:
        InvalidData: If the encoding is not canonical, or a buffer is unknown, has the wrong size or is not finite.
    """
    if not data:
        return NO_BUFFERS
    if len(data) > max_buffer_bytes(specs):
        raise InvalidData(f"the buffers of this run have at most {max_buffer_bytes(specs)} bytes, got {len(data)}")
    specs_by_name = {spec.name: spec for spec in specs}
    arrays = {}
    for name, raw in parse_canonical(_DECODER, bytes(data), "list of buffers").items():
        if name not in specs_by_name:
            raise InvalidData(f"this run has no buffer {name!r:.64}")
        values = view_buffer(raw, specs_by_name[name])
        if not np.isfinite(values).all():
            raise InvalidData(f"the buffer {name:.64} contains NaN or infinity")
        arrays[name] = values
    return Buffers(arrays)


def view_buffer(raw: bytes, spec: BufferSpec) -> Array:
    """Return the values of one buffer as a flat, read-only array. Raise `InvalidData` if they do not fit `spec`."""
    if len(raw) != spec.num_bytes:
        raise InvalidData(f"the buffer {spec.name:.64} must have {spec.num_bytes} bytes, got {len(raw)}")
    if spec.dtype == "bool" and (np.frombuffer(raw, np.uint8) > 1).any():
        raise InvalidData(f"the boolean buffer {spec.name:.64} must hold only 0 and 1")
    return np.frombuffer(raw, spec.numpy_dtype)
