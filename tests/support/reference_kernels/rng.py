"""NumPy reference implementation of the kernel that generates a new model's random shuffles and weights.

It follows `cpp/spiking/rng.cpp` operation by operation, so the results are bit-identical.

The generator is Philox4x32-10 (Salmon et al. 2011). It maps the seed and a counter to a *block* of four random 32-bit
*words*. The counter is (block index, matrix row, `tensor`, `PURPOSE`). `tensor` is a hash of the tensor's name.

Shapes: R matrix rows.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

Words = npt.NDArray[np.uint64]
Doubles = npt.NDArray[np.float64]

WORD_MASK = np.uint64(0xFFFFFFFF)
WORD_BITS = np.uint64(32)
ROUNDS = 10
PURPOSE = 0x696E6974
MULTIPLIERS = (np.uint64(0xD2511F53), np.uint64(0xCD9E8D57))
KEY_STEPS = (0x9E3779B9, 0xBB67AE85)


def sample_normals(
    seed: int, tensor: int, first_row: int, num_rows: int, std: float, out: npt.NDArray[np.float32], _num_threads: int
) -> None:
    """Fill the flat array `out` with normally distributed values, `len(out) // num_rows` for each row."""
    if num_rows == 0:
        return
    count = len(out) // num_rows
    words = _generate_blocks(seed, tensor, np.arange(first_row, first_row + num_rows), -(-count // 4))
    out[:] = (inverse_normal_cdf(words.reshape(num_rows, -1)[:, :count]) * std).astype(np.float32).reshape(-1)


def _generate_blocks(seed: int, tensor: int, rows: npt.NDArray[np.int64], num_blocks: int) -> Words:
    """Return the first `num_blocks` Philox blocks of each row, as words [R, num_blocks, 4]."""
    shape = (len(rows), num_blocks)
    index: Words = np.broadcast_to(np.arange(num_blocks, dtype=np.uint64), shape)
    row: Words = np.broadcast_to(rows.astype(np.uint64)[:, None], shape)
    return philox(seed, (index, row, np.full(shape, tensor, np.uint64), np.full(shape, PURPOSE, np.uint64)))


def philox(key: int, counter: tuple[Words, Words, Words, Words]) -> Words:
    """Apply Philox4x32-10 to each counter. The four 32-bit output words are stacked along the last axis."""
    word0, word1, word2, word3 = counter
    key0, key1 = key & 0xFFFFFFFF, key >> 32
    for _ in range(ROUNDS):
        product0, product1 = MULTIPLIERS[0] * word0, MULTIPLIERS[1] * word2
        word0, word1, word2, word3 = (
            (product1 >> WORD_BITS) ^ word1 ^ np.uint64(key0),
            product1 & WORD_MASK,
            (product0 >> WORD_BITS) ^ word3 ^ np.uint64(key1),
            product0 & WORD_MASK,
        )
        key0, key1 = (key0 + KEY_STEPS[0]) & 0xFFFFFFFF, (key1 + KEY_STEPS[1]) & 0xFFFFFFFF
    return np.stack([word0, word1, word2, word3], axis=-1)


def inverse_normal_cdf(words: Words) -> Doubles:
    """Return the inverse normal CDF at (word + 1/2) / 2**32, by algorithm AS 241 (Wichura 1988)."""
    p = (words.astype(np.float64) + 0.5) * 2.0**-32
    q = p - 0.5
    r = 0.180625 - q * q
    numerator = ((5.9109374720e1 * r + 1.5929113202e2) * r + 5.0434271938e1) * r + 3.3871327179
    denominator = ((6.7187563600e1 * r + 7.8757757664e1) * r + 1.7895169469e1) * r + 1.0
    middle = q * numerator / denominator
    r = np.sqrt(-portable_log(np.where(q < 0.0, p, 1.0 - p))) - 1.6
    numerator = ((1.7023821103e-1 * r + 1.3067284816) * r + 2.7568153900) * r + 1.4234372777
    denominator = (1.2021132975e-1 * r + 7.3700164250e-1) * r + 1.0
    tail = numerator / denominator
    return np.where(np.abs(q) <= 0.425, middle, np.where(q < 0.0, -tail, tail))


def portable_log(x: Doubles) -> Doubles:
    """Return ln(x) for 0 < x < 1, with an error below 1e-11.

    Unlike `np.log`, it gives the same bits on every platform. It splits x into `m * 2**exponent`, and sums the power
    series of ln(m) = 2 artanh((m - 1) / (m + 1)).
    """
    m, exponent = np.frexp(x)
    small = m < 0.70710678118654752440
    m, exponent = np.where(small, m * 2.0, m), exponent - small
    s = (m - 1.0) / (m + 1.0)
    r = s * s
    series = np.full_like(x, 1.0 / 13.0)
    for odd in (11.0, 9.0, 7.0, 5.0, 3.0, 1.0):
        series = series * r + 1.0 / odd
    result: Doubles = 2.0 * s * series + exponent * 0.69314718055994530942
    return result
