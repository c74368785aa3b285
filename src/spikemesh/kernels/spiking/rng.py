"""Generate the random shuffles and weights of a new model, identically on every machine.

The generator is Philox4x32-10 (Salmon et al. 2011), which maps a key and a counter to a block of four 32-bit words:

    key     = seed
    counter = (block index, matrix row, CRC-32 of the tensor name, 0x696E6974)

The generator keeps no state. Rows can therefore be generated in any order and on any number of threads, and a tensor's
values do not depend on which other tensors exist.

A normal value is the inverse normal CDF (algorithm AS 241, PPND7, Wichura 1988) of (word + 1/2) / 2**32. Only integer
operations and correctly rounded IEEE 754 double operations are used, in a fixed order.
"""

from __future__ import annotations

import zlib

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import native

Floats = npt.NDArray[np.float32]

MAX_SEED = (1 << 64) - 1


def sample_normals(seed: int, tensor: str, rows: range, *, count: int, std: float, num_threads: int = 1) -> Floats:
    """Sample `count` normal values with mean zero for each of `rows` of the tensor named `tensor`.

    Returns:
        Values with standard deviation `std`, as float32 [len(rows), count].
    """
    if not 0 <= seed <= MAX_SEED:
        raise ValueError(f"expected a seed in 0..{MAX_SEED}, got {seed}")
    if rows.step != 1:
        raise ValueError(f"expected consecutive rows, got {rows}")
    values = np.empty(len(rows) * count, np.float32)
    native.sample_normals(seed, zlib.crc32(tensor.encode()), rows.start, len(rows), std, values, num_threads)
    return values.reshape(len(rows), count)
