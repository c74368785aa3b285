"""How well programs that compress files predict the held-out text, with the training text as their past."""

from __future__ import annotations

import bz2
import lzma
from collections.abc import Callable, Mapping

import pyppmd

XZ = [{"id": lzma.FILTER_LZMA2, "preset": 9 | lzma.PRESET_EXTREME}]
PPM_ORDER, PPM_MEMORY = 5, 1 << 30


def _ppm(text: bytes) -> int:
    encoder = pyppmd.Ppmd7Encoder(PPM_ORDER, PPM_MEMORY)
    return len(encoder.encode(text)) + len(encoder.flush())


COMPRESSORS: Mapping[str, Callable[[bytes], int]] = {
    "bzip2 -9": lambda text: len(bz2.compress(text, 9)),
    "xz -9e": lambda text: len(lzma.compress(text, filters=XZ)),
    "PPM of order 5": _ppm,
}


def compress(compressor: str, past: bytes, text: bytes) -> dict[str, float]:
    """What `text` adds to the compressed size, behind `past`."""
    size = COMPRESSORS[compressor]
    return {"bits_per_byte": round(8 * (size(past + text) - size(past)) / len(text), 4)}
