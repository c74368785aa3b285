"""Symmetric 8-bit and 4-bit quantization of weights, in the layouts that model files store and the C runtime reads.

A weight is approximately `scale * integer`. 8-bit integers are stored as int8. 4-bit integers are stored as uint8, two
per byte (see `pack_int4`).

`models/spiking/model/quantization.py` calls `quantize_rows` for the embedding, and `quantize_blocks` for block-sparse
matrices. Such a matrix consists of one dense *block* for each group of neurons.

Shapes: G groups, I inputs per group, N outputs per group or rows.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Any

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float32]
Integers = npt.NDArray[np.int8]

CLIP_RATIOS = 1.0, 0.9, 0.8, 0.7, 0.6, 0.5, 0.4, 0.3
"""The clipping thresholds that 4-bit blocks choose from, as fractions of an output's largest absolute weight."""
_CHUNK_SIZE = 1 << 16
"""Weights quantized at a time, so that temporary arrays stay in the CPU's cache."""


class WeightDType(IntEnum):
    """The storage type of weights."""

    FLOAT = 0
    INT8 = 1
    INT4 = 2

    @property
    def max_value(self) -> int:
        """The largest integer that quantization produces. The range is symmetric around zero."""
        return {WeightDType.INT8: 127, WeightDType.INT4: 7}[self]


@dataclass(frozen=True, eq=False)
class QuantizedTensor:
    """Integer weights and their scales. Both arrays may be read-only views of a memory-mapped file."""

    values: npt.NDArray[Any]
    """The integers as a model file stores them: int8, or uint8 from `pack_int4`."""
    scale: Floats
    """One factor per output neuron or table row: [G, N] for blocks, otherwise [N]."""

    @property
    def weight_dtype(self) -> WeightDType:
        return WeightDType.INT4 if self.values.dtype == np.uint8 else WeightDType.INT8

    def unpack(self, length: int) -> Integers:
        """Return one int8 per weight. `length` is the number of weights along the last axis."""
        return unpack_int4(self.values, length) if self.weight_dtype is WeightDType.INT4 else self.values


def pack_int4(integers: Integers) -> npt.NDArray[np.uint8]:
    """Pack integers in -8..7 along the last axis, from N values to H = ceil(N / 2) bytes, in two's complement.

    Byte j holds value j in its low nibble and value H + j in its high nibble, so a vector of bytes unpacks into two
    runs of consecutive values without a shuffle. If N is odd, the last high nibble is zero.
    """
    half = (integers.shape[-1] + 1) // 2
    raw = integers.view(np.uint8)
    packed: npt.NDArray[np.uint8] = raw[..., :half] & np.uint8(15)
    packed[..., : integers.shape[-1] - half] |= raw[..., half:] << 4
    return packed


def unpack_int4(packed: npt.NDArray[np.uint8], length: int) -> Integers:
    """Invert `pack_int4`, whose input had `length` values along the last axis."""
    signed = packed.view(np.int8)  # Shifting a signed byte right extends the sign of its high nibble.
    integers: Integers = np.concatenate([signed << 4, signed], axis=-1)[..., :length] >> 4
    return integers


def quantize_rows(table: Floats) -> QuantizedTensor:
    """Quantize a table [N, width] to 8 bits, rounding to nearest.

    Each row's scale keeps its largest absolute weight exact (absmax scaling).
    """
    largest = np.maximum(table.max(axis=1), -table.min(axis=1))
    scale = _compute_scale(largest, WeightDType.INT8)
    integers = _round(table, scale[:, None], WeightDType.INT8).astype(np.int8)
    return QuantizedTensor(integers, scale)


def quantize_blocks(blocks: Floats, dtype: WeightDType) -> QuantizedTensor:
    """Quantize blocks [G, I, N] with one scale per output, rounding to nearest.

    8-bit weights use absmax scaling. With 4 bits, the largest of a thousand weights would leave few levels for the
    others, so each output is clipped at the one of `CLIP_RATIOS` that gives the least squared error.
    """
    values = []
    scales = []
    for block in blocks:
        largest = np.maximum(block.max(axis=0), -block.min(axis=0))
        scale = _search_scale(block, largest) if dtype is WeightDType.INT4 else _compute_scale(largest, dtype)
        integers = _round(block, scale, dtype).astype(np.int8)
        values.append(pack_int4(integers) if dtype is WeightDType.INT4 else integers)
        scales.append(scale)
    return QuantizedTensor(np.stack(values), np.stack(scales))


def _search_scale(block: Floats, largest: Floats) -> Floats:
    """Return the 4-bit scale [N] with the least squared error for each column of `block` [I, N]."""
    candidates = _compute_scale(np.array(CLIP_RATIOS, np.float32)[:, None] * largest, WeightDType.INT4)
    errors = np.zeros_like(candidates)
    step = max(1, _CHUNK_SIZE // block.shape[1])
    for first in range(0, len(block), step):
        for scale, error in zip(candidates, errors, strict=True):
            # Errors are measured in multiples of the scale, so that their squares neither overflow nor underflow.
            steps = block[first : first + step] / scale
            steps -= np.rint(steps).clip(-WeightDType.INT4.max_value, WeightDType.INT4.max_value)
            error += np.square(steps, out=steps).sum(axis=0)
    best = (errors * np.square(candidates, dtype=np.float64)).argmin(axis=0)
    chosen: Floats = candidates[best, np.arange(len(best))]
    return chosen


def _compute_scale(largest: Floats, dtype: WeightDType) -> Floats:
    scale = largest / np.float32(dtype.max_value)
    return np.where(scale > 0, scale, np.float32(1))


def _round(weights: Floats, scale: Floats, dtype: WeightDType) -> Floats:
    rounded: Floats = np.rint(weights / scale).clip(-dtype.max_value, dtype.max_value)
    return rounded
