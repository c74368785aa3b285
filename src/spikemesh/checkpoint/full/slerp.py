"""Compute the weights for spherical linear interpolation (SLERP; Shoemake, 1985) of two tensors.

Let w be the angle between the flattened tensors x and y, and t be y's share of the merge weights. The result is

    sin((1 - t) w) / sin(w) * x + sin(t w) / sin(w) * y.

This module computes only the coefficients of x and y. The merge engine then uses them in an exact weighted sum. The
coefficients are bit-identical on every machine: dot products use float64 operations in a fixed order, angles use
40-digit decimals, and the coefficients are rounded to multiples of 2**-26. Dot products are computed in *tiles*, which
are contiguous ranges of elements.

Unlike the other merge methods, SLERP takes only two inputs and is not associative.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from decimal import Decimal, localcontext
from fractions import Fraction

import numpy as np
import numpy.typing as npt

from spikemesh.checkpoint.full.elements import is_not_finite, upcast
from spikemesh.checkpoint.full.plan import MergedTensor
from spikemesh.checkpoint.io.hashing import CHUNK_BYTES
from spikemesh.checkpoint.io.tiles import Buffers, Tile, iter_tiles, parallel_for_each
from spikemesh.kernels import ALL_DTYPES

SlerpWeights = Mapping[str, tuple[Sequence[int], int]]
"""Maps each tensor name to `([m, n], divisor)`. The coefficients of x and y are m / divisor and n / divisor."""
DotProducts = tuple[float, float, float]
"""The dot products (x·y, x·x, y·y)."""

DIVISOR = 1 << 26
DIGITS = 40
MAX_COSINE = Decimal("0.9995")
"""If |cos(w)| exceeds this value, sin(w) is nearly 0, so linear interpolation is used, as is customary."""


def compute_slerp_weights(tensors: Sequence[MergedTensor], num_threads: int | None = None) -> SlerpWeights:
    """Compute the weights of every tensor that uses SLERP. This takes one extra pass over their data."""
    selected = [tensor for tensor in tensors if tensor.slerp]
    parts: dict[str, dict[int, DotProducts]] = {tensor.name: {} for tensor in selected}
    lock = threading.Lock()

    def process_tile(item: tuple[MergedTensor, Tile], buffers: Buffers) -> None:
        tensor, tile = item
        dots = _compute_dots(tensor, tile, buffers)
        with lock:
            parts[tensor.name][tile.start] = dots

    if selected:
        items = (
            (tensor, tile)
            for tensor in selected
            for tile in iter_tiles(tensor.result.num_elements, CHUNK_BYTES // tensor.smallest_element_bytes)
        )
        parallel_for_each(items, process_tile, num_threads=num_threads)
    return {
        tensor.name: (_compute_coefficients(_sum_tiles(parts[tensor.name]), tensor.weights), DIVISOR)
        for tensor in selected
    }


def _compute_dots(tensor: MergedTensor, tile: Tile, buffers: Buffers) -> DotProducts:
    x, y = (_read_float64(tensor, slot, tile, buffers) for slot in range(2))
    with np.errstate(over="ignore", invalid="ignore"):
        return _sum_pairwise(x * y), _sum_pairwise(x * x), _sum_pairwise(y * y)


def _read_float64(tensor: MergedTensor, slot: int, tile: Tile, buffers: Buffers) -> npt.NDArray[np.float64]:
    """Read one tile of x (`slot` 0) or y (`slot` 1) as float64, with NaN and infinity replaced by 0."""
    source = tensor.sources[slot][1]
    element_bytes = source.dtype.size_bytes
    data = buffers(slot, tile.count * element_bytes)
    source.read(tile.start * element_bytes, data.data)
    values = upcast(upcast(data, source.dtype, tensor.dtype), tensor.dtype, ALL_DTYPES["F64"]).view("<f8").copy()
    # The merge engine handles NaN and infinity later. Here they would only make the angle undefined.
    values[is_not_finite(values.view(np.uint8), ALL_DTYPES["F64"])] = 0.0
    return values


def _sum_pairwise(values: npt.NDArray[np.float64]) -> float:
    """Sum by repeatedly adding the second half of the values to the first half.

    This fixes the order of the additions. The order in `np.sum` varies by machine, and so does its rounding error.
    """
    while len(values) > 1:
        half = len(values) // 2
        rest = values[2 * half :]
        values = np.concatenate([values[:half] + values[half : 2 * half], rest])
    return float(values[0]) if len(values) else 0.0


def _sum_tiles(parts: Mapping[int, DotProducts]) -> DotProducts:
    """Add up the dot products of the tiles in a fixed order."""
    xy = xx = yy = 0.0
    for start in sorted(parts):
        xy, xx, yy = xy + parts[start][0], xx + parts[start][1], yy + parts[start][2]
    return xy, xx, yy


def _compute_coefficients(dots: DotProducts, weights: Sequence[int]) -> Sequence[int]:
    """Return both coefficients times `DIVISOR`. Interpolate linearly if the angle is near 0 or pi, or undefined."""
    fractions = [Fraction(weight, sum(weights)) for weight in weights]
    linear = [max(1, round(fraction * DIVISOR)) for fraction in fractions]
    xy, xx, yy = (Decimal(value) for value in dots)
    if not all(value.is_finite() for value in (xy, xx, yy)) or not xx or not yy:
        return linear
    with localcontext() as context:
        context.prec = DIGITS
        cosine = xy / (xx.sqrt() * yy.sqrt())
        if abs(cosine) > MAX_COSINE:
            return linear
        angle = _arc_cosine(cosine)
        sine = _sine(angle)
        coefficients = [_sine(angle * fraction.numerator / fraction.denominator) / sine for fraction in fractions]
    return [max(1, round(Fraction(part) * DIVISOR)) for part in coefficients]


def _sine(x: Decimal) -> Decimal:
    """Compute the sine for 0 <= x <= pi from its Taylor series."""
    term = total = x
    power = 1
    while abs(term) > Decimal(10) ** -DIGITS:
        power += 2
        term = -term * x * x / (power * (power - 1))
        total += term
    return total


def _arc_cosine(x: Decimal) -> Decimal:
    """Invert the cosine by bisection."""
    low, high = Decimal(0), Decimal("3.2")
    for _ in range(4 * DIGITS):
        middle = (low + high) / 2
        if _cosine(middle) > x:
            low = middle
        else:
            high = middle
    return (low + high) / 2


def _cosine(x: Decimal) -> Decimal:
    term = total = Decimal(1)
    power = 0
    while abs(term) > Decimal(10) ** -DIGITS:
        power += 2
        term = -term * x * x / (power * (power - 1))
        total += term
    return total
