"""The simulated run with a few buffers, and deltas that carry them."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from spikemesh.swarm.codec import encode_tiles, read_delta
from spikemesh.swarm.crdt import Buffers
from spikemesh.utils.coordinates import BufferSpec
from testbed.simulator.fixtures import GENESIS, NUM_COORDINATES, make_delta

SPECS = (BufferSpec("count", "int64", ()), BufferSpec("mask", "bool", (2,)), BufferSpec("var", "float32", (2,)))
BUFFER_GENESIS = replace(GENESIS, buffers=SPECS)


def make_buffers(**values: npt.ArrayLike) -> Buffers:
    """Return values for some of `SPECS`. A single number fills its buffer."""
    specs = [spec for spec in SPECS if spec.name in values]
    return Buffers({spec.name: np.full(spec.shape, values[spec.name], spec.dtype).reshape(-1) for spec in specs})


def make_delta_with(buffers: bytes, seed: int = 0) -> bytes:
    """Return a random delta that carries these encoded buffers."""
    delta = read_delta(make_delta(seed), num_coordinates=NUM_COORDINATES).unpack()
    return bytes(encode_tiles([delta], NUM_COORDINATES, buffers=buffers))
