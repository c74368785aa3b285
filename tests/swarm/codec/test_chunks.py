"""Tests for the lossless encoding of an accumulator's chunks."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.errors import InvalidData
from spikemesh.swarm.codec.chunks import MAX_CHUNK_BYTES, decode_chunk, encode_chunk
from spikemesh.utils.coordinates import CHUNK_COORDINATES
from tests.kernels.implementations import COMPILED, using

EDGES = [value for width in range(1, 9) for value in (-(1 << 8 * width - 1), (1 << 8 * width - 1) - 1)]
VALUES = st.just(0) | st.sampled_from([*EDGES, 128, -129]) | st.integers(-(1 << 63), (1 << 63) - 1)


def encode_with_python_integers(values: list[int]) -> bytes:
    """Follow docs/design/wire-format.md."""
    if not any(values):
        return b""
    width = next(n for n in range(1, 9) if all(-(1 << 8 * n - 1) <= value < 1 << 8 * n - 1 for value in values))
    bitmap = sum(1 << index for index, value in enumerate(values) if value).to_bytes(-(-len(values) // 8), "little")
    return bytes([width]) + bitmap + b"".join(value.to_bytes(width, "little", signed=True) for value in values if value)


def decode_with_python_integers(data: bytes, size: int) -> list[int] | None:
    """Return None if the bytes are malformed."""
    width = data[0]
    offset = 1 + -(-size // 8)
    bitmap = int.from_bytes(data[1:offset], "little")
    values = [0] * size
    for index in range(size):
        if bitmap >> index & 1:
            values[index] = int.from_bytes(data[offset : offset + width], "little", signed=True)
            offset += width
    return values if 1 <= width <= 8 and offset == len(data) else None


@given(st.lists(VALUES, min_size=1, max_size=20))
def test_encoding_follows_the_specification_and_loses_nothing(values: list[int]) -> None:
    data = encode_chunk(np.array(values, np.int64))
    assert data == encode_with_python_integers(values)
    assert decode_chunk(data, len(values)).tolist() == decode_chunk(memoryview(data), len(values)).tolist() == values


@pytest.mark.parametrize("name", COMPILED)
@pytest.mark.parametrize("density", [0.02, 0.5, 1])
def test_long_chunk_of_any_width_follows_the_specification(name: str, density: float) -> None:
    rng = np.random.default_rng(0)
    for width in range(1, 9):
        size = 500 + width
        values = rng.integers(-(1 << 8 * width - 1), 1 << 8 * width - 1, size) * (rng.random(size) < density)
        with using(name):
            data = encode_chunk(values)
            assert data == encode_with_python_integers(values.tolist())
            assert np.array_equal(decode_chunk(data, size), values)


def test_largest_chunk_has_the_maximum_size() -> None:
    assert len(encode_chunk(np.full(CHUNK_COORDINATES, 1 << 62))) == MAX_CHUNK_BYTES


@given(st.integers(0, 9), st.lists(st.booleans(), min_size=1, max_size=200), st.integers(0, 1 << 32))
def test_any_bytes_are_decoded_or_rejected_as_specified(width: int, is_stored: list[bool], seed: int) -> None:
    """The bytes need not be canonical: the bitmap's padding is random, and a stored value may be zero."""
    rng = np.random.default_rng(seed)
    size = len(is_stored)
    padding = rng.random(-size % 8) < 0.5
    bitmap = np.packbits([*is_stored, *padding], bitorder="little").tobytes()
    whole = bytes([width]) + bitmap + rng.bytes(width * sum(is_stored))
    for data in (whole, whole + b"\0", whole[:-1], whole[: rng.integers(1, len(whole))]):
        expected = decode_with_python_integers(data, size)
        if expected is None:
            with pytest.raises(InvalidData):
                decode_chunk(data, size)
        else:
            assert decode_chunk(data, size).tolist() == expected
