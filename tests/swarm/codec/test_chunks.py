"""Tests for the lossless encoding of an accumulator's chunks."""

from __future__ import annotations

import contextlib

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.errors import InvalidData
from spikemesh.swarm.codec.chunks import MAX_CHUNK_BYTES, decode_chunk, encode_chunk
from spikemesh.utils.coordinates import CHUNK_COORDINATES

EDGES = [value for width in range(1, 9) for value in (-(1 << 8 * width - 1), (1 << 8 * width - 1) - 1)]
VALUES = st.just(0) | st.sampled_from([*EDGES, 128, -129]) | st.integers(-(1 << 63), (1 << 63) - 1)


def encode_with_python_integers(values: list[int]) -> bytes:
    """Follow docs/design/wire-format.md."""
    if not any(values):
        return b""
    width = next(n for n in range(1, 9) if all(-(1 << 8 * n - 1) <= value < 1 << 8 * n - 1 for value in values))
    bitmap = sum(1 << index for index, value in enumerate(values) if value).to_bytes(-(-len(values) // 8), "little")
    return bytes([width]) + bitmap + b"".join(value.to_bytes(width, "little", signed=True) for value in values if value)


@given(st.lists(VALUES, min_size=1, max_size=20))
def test_encoding_follows_the_specification_and_loses_nothing(values: list[int]) -> None:
    data = encode_chunk(np.array(values, np.int64))
    assert data == encode_with_python_integers(values)
    assert decode_chunk(data, len(values)).tolist() == decode_chunk(memoryview(data), len(values)).tolist() == values


@pytest.mark.parametrize("num_zeros", [1, 50])
def test_chunk_with_few_or_many_zeros_follows_the_specification(num_zeros: int) -> None:
    values = np.random.default_rng(0).permutation([0] * num_zeros + [*range(1000, 1050)])
    data = encode_chunk(values)
    assert data == encode_with_python_integers(values.tolist())
    assert np.array_equal(decode_chunk(data, len(values)), values)


def test_largest_chunk_has_the_maximum_size() -> None:
    assert len(encode_chunk(np.full(CHUNK_COORDINATES, 1 << 62))) == MAX_CHUNK_BYTES


@pytest.mark.parametrize("data", [b"\1", b"\0\1", b"\x09\1" + bytes(9), b"\1\3\7", b"\1\1\7\7"])
def test_malformed_chunk_is_rejected(data: bytes) -> None:
    with pytest.raises(InvalidData):
        decode_chunk(data, 8)


@given(st.integers(0, 9), st.binary(max_size=12), st.integers(1, 17))
def test_any_bytes_are_decoded_or_rejected(width: int, rest: bytes, size: int) -> None:
    with contextlib.suppress(InvalidData):
        assert decode_chunk(bytes([width]) + rest, size).shape == (size,)
