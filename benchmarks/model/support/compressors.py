"""Measure how well file compressors predict held-out data after they have read the training data."""

from __future__ import annotations

import bz2
import lzma
from collections.abc import Callable, Mapping

import pyppmd

XZ = [{"id": lzma.FILTER_LZMA2, "preset": 9 | lzma.PRESET_EXTREME}]
PPM_ORDER, PPM_MEMORY = 5, 1 << 30


def _compute_ppm_size(text: bytes) -> int:
    encoder = pyppmd.Ppmd7Encoder(PPM_ORDER, PPM_MEMORY)
    return len(encoder.encode(text)) + len(encoder.flush())


COMPRESSORS: Mapping[str, Callable[[bytes], int]] = {
    "bzip2 -9": lambda text: len(bz2.compress(text, 9)),
    "xz -9e": lambda text: len(lzma.compress(text, filters=XZ)),
    "PPM of order 5": _compute_ppm_size,
}


def measure_compressor(compressor: str, prefix: bytes, text: bytes) -> dict[str, float]:
    """Return the bits per byte that appending `text` to `prefix` adds to the compressed size."""
    compressed_size = COMPRESSORS[compressor]
    return {"bits_per_byte": round(8 * (compressed_size(prefix + text) - compressed_size(prefix)) / len(text), 4)}
