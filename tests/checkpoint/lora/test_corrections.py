"""Tests for rounding corrections: any values can be restored from any prediction, and corrupt chunks are rejected."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.checkpoint.lora.corrections import apply_corrections, encode_corrections
from spikemesh.errors import InvalidData
from spikemesh.kernels import ALL_DTYPES

FLOATS = [element for element in ALL_DTYPES.values() if element.kind == "float"]


@given(data=st.data())
def test_any_bit_pattern_round_trips(data: st.DataObject) -> None:
    element = data.draw(st.sampled_from(FLOATS))
    size = data.draw(st.integers(1, 40)) * element.size_bytes
    values, predicted = (data.draw(st.binary(min_size=size, max_size=size)) for _ in range(2))
    for guess in (predicted, values, values[:-1] + predicted[-1:]):
        arrays = [np.frombuffer(one, np.uint8) for one in (values, guess)]
        chunk = encode_corrections(*arrays, element)
        assert apply_corrections(arrays[1], chunk, element).tobytes() == values
        assert (chunk == b"") == (guess == values)


def test_correction_across_zero_is_small() -> None:
    element = ALL_DTYPES["BF16"]
    near = [np.array([bits] * 4096, "<u2").view(np.uint8) for bits in (0x8000, 0x0000)]
    assert len(encode_corrections(*near, element)) < 4096 / 2


@pytest.mark.parametrize("corruption", ["short", "long", "bits", "sizes"])
def test_corrupt_chunk_is_rejected(corruption: str) -> None:
    element = ALL_DTYPES["F32"]
    values, predicted = (np.arange(size, size + 100, dtype=np.float32).view(np.uint8) for size in (0, 50))
    chunk = encode_corrections(values, predicted, element)
    corrupt = {
        "short": chunk[:10],
        "long": chunk + b"\0",
        "bits": chunk[:20] + b"\xff" * (len(chunk) - 20),
        "sizes": b"\xff" * 4 + chunk[4:],
    }[corruption]
    with pytest.raises(InvalidData, match="residual file is corrupt"):
        apply_corrections(predicted, corrupt, element)
