"""Generate the random sparsity masks and weights of a new model, identically on every machine.

The generator is Philox4x32-10 (Salmon et al. 2011), which maps a key and a counter to a block of four 32-bit words:

    key     = seed
    counter = (block index, matrix row, CRC-32 of the tensor name, purpose)

The *purpose* is a constant that gives a tensor's mask and its weights separate random streams. The generator keeps no
state. Rows can therefore be generated in any order and on any number of threads, and a tensor's values do not depend on
which other tensors exist.

The words become masks and weights as follows:

- The columns that a mask keeps in each row are chosen by Floyd's sampling algorithm, which needs random integers. To
  draw an integer below n, two consecutive words are read as a 64-bit number x, and the result is `x * n >> 64`.
- A normal value is the inverse normal CDF (algorithm AS 241, PPND7, Wichura 1988) of (word + 1/2) / 2**32.

Only integer operations and correctly rounded IEEE 754 double operations are used, in a fixed order. The results are
therefore bit-identical on all CPUs.
"""

from __future__ import annotations

import zlib

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import native

Floats = npt.NDArray[np.float32]
Columns = npt.NDArray[np.int32]

COLUMNS = 0x6D61736B
"""The counter's *purpose* when a mask's columns are sampled."""
NORMALS = 0x696E6974
"""The counter's *purpose* when weights are sampled."""
MAX_SEED = (1 << 64) - 1


def sample_columns(
    seed: int, tensor: str, rows: range, *, num_columns: int, fan_in: int, num_threads: int = 1
) -> Columns:
    """Sample `fan_in` distinct columns for each of `rows` of the tensor named `tensor`.

    Each row gets a uniformly random subset of `range(num_columns)`, apart from a negligible bias (below 2**-46) from
    scaling 64-bit numbers to a range. Each thread needs one bit of scratch memory per column.

    Returns:
        Column indices as int32 [len(rows), fan_in], ascending within each row.
    """
    columns = np.empty(len(rows) * fan_in, np.int32)
    native.sample_columns(*_stream_arguments(seed, tensor, COLUMNS, rows), num_columns, columns, num_threads)
    return columns.reshape(len(rows), fan_in)


def sample_normals(seed: int, tensor: str, rows: range, *, count: int, std: float, num_threads: int = 1) -> Floats:
    """Sample `count` normal values with mean zero for each of `rows` of the tensor named `tensor`.

    Returns:
        Values with standard deviation `std`, as float32 [len(rows), count].
    """
    values = np.empty(len(rows) * count, np.float32)
    stream = _stream_arguments(seed, tensor, NORMALS, rows)
    native.sample_normals(*stream, std, values, num_threads)
    return values.reshape(len(rows), count)


def hash_tensor_name(name: str) -> int:
    """Return the CRC-32 of a tensor's name, which identifies the tensor in the generator's counter."""
    return zlib.crc32(name.encode())


def _stream_arguments(seed: int, tensor: str, purpose: int, rows: range) -> tuple[int, int, int, int, int]:
    if not 0 <= seed <= MAX_SEED:
        raise ValueError(f"expected a seed in 0..{MAX_SEED}, got {seed}")
    if rows.step != 1:
        raise ValueError(f"expected consecutive rows, got {rows}")
    return seed, hash_tensor_name(tensor), purpose, rows.start, len(rows)
