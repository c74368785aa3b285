"""Tests for the delta format: round trips, canonical encoding, size and golden bytes."""

from __future__ import annotations

import math
import re
from pathlib import Path

import numpy as np
import pytest
from blake3 import blake3
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors import numpy as safetensors_numpy

from spikemesh.kernels.delta.codes import num_groups
from spikemesh.swarm.codec import DENSE, TOP_K, QuantizedDelta, encode_delta, max_delta_bytes, read_delta
from spikemesh.swarm.codec.quantizer import CODEBOOKS
from spikemesh.swarm.crdt import Accumulator
from spikemesh.utils.coordinates import find_chunk_bounds
from testbed.deltas import decode_delta, to_fixed_point
from testbed.reference_kernels import positions as positions_reference
from tests.swarm.codec.examples import CHUNK, DELTA, GOLDEN, random_delta, random_delta_at

SPEC = Path(__file__).parents[3] / "docs" / "design" / "wire-format.md"

DIGESTS = {
    ("topk", 0.25): "fddc0a819ed88b4c9c97c25ef52379d90e21e209551b0d7b0b7546a321e4c56b",
    ("topk", 0.015625): "eb5a0f427ae365172f2bea734b4080595252fea8732fee95bb1c1c013358bcbe",
    ("topk", 0.9): "7eefffd8d67a0cc4d96ba2e68879f7f721c5e113c1b0b5aa11828084144b923b",
    ("dense", 1.0): "0c7f2c30332c008825d4e77b4f677e9a8b01b214770170228ec2592a633c8e05",
}
"""BLAKE3 hashes of seeded deltas. If these change, the format has changed and needs a new version."""


def has_same_fields(a: QuantizedDelta, b: QuantizedDelta) -> bool:
    return (
        a.num_coordinates == b.num_coordinates
        and a.codebook is b.codebook
        and all(np.array_equal(x, y) for x, y in ((a.indices, b.indices), (a.codes, b.codes), (a.scales, b.scales)))
    )


@settings(max_examples=150, derandomize=True, deadline=None)
@given(
    st.integers(1, 2 * CHUNK + 10),
    st.sampled_from([0.0, 0.0001, 1 / 64, 0.25, 0.5, 0.99, 1.0]),
    st.sampled_from(sorted(CODEBOOKS)),
    st.integers(0, 2**32),
)
def test_round_trip(num_coordinates: int, density: float, codebook: str, seed: int) -> None:
    delta = random_delta(np.random.default_rng(seed), num_coordinates, density, CODEBOOKS[codebook])
    data = encode_delta(delta)
    assert len(data) <= max_delta_bytes(num_coordinates)
    decoded = decode_delta(data, num_coordinates=num_coordinates)
    assert has_same_fields(decoded, delta) and decoded == delta and hash(decoded) == hash(delta)
    assert encode_delta(decoded) == data
    assert decoded.indices.dtype == np.int64 and decoded.codes.dtype == decoded.scales.dtype == np.uint8


@settings(max_examples=200, derandomize=True, deadline=None)
@given(st.integers(1, 300), st.data())
def test_positions_take_the_smallest_form(num_coordinates: int, data: st.DataObject) -> None:
    index_set = data.draw(st.sets(st.integers(0, num_coordinates - 1)))
    positions = np.array(sorted(index_set), np.int64)
    form, encoded = positions_reference.encode_chunk(positions, num_coordinates)
    assert (
        positions_reference.decode_chunk(form, encoded, len(positions), num_coordinates).tolist() == positions.tolist()
    )
    gaps = np.diff(positions, prepend=-1) - 1
    sizes = [math.ceil(num_coordinates / 8)]
    sizes += [math.ceil(sum((int(gap) >> k) + 1 + k for gap in gaps) / 8) for k in range(20)]
    if len(positions) == num_coordinates:
        assert (form, len(encoded)) == (positions_reference.FULL, 0)
    else:
        assert len(encoded) == min(sizes) == sizes[form - positions_reference.BITMAP]
        assert all(size > len(encoded) for size in sizes[: form - positions_reference.BITMAP])


@pytest.mark.parametrize(
    "indices",
    [
        [],
        [0],
        [CHUNK - 1],
        [CHUNK],
        [CHUNK - 1, CHUNK],
        [2 * CHUNK],
        [0, 2 * CHUNK],
        list(range(CHUNK, 2 * CHUNK)),
        list(range(2 * CHUNK + 1)),
    ],
)
def test_round_trip_at_chunk_boundaries(indices: list[int]) -> None:
    delta = random_delta_at(np.random.default_rng(0), 2 * CHUNK + 1, np.array(indices, np.int64))
    assert has_same_fields(decode_delta(encode_delta(delta), num_coordinates=delta.num_coordinates), delta)


def test_golden_bytes() -> None:
    golden = bytes.fromhex((GOLDEN / "delta.hex").read_text())
    assert encode_delta(DELTA) == golden
    assert has_same_fields(decode_delta(golden, num_coordinates=40), DELTA)


def test_spec_shows_golden_bytes() -> None:
    dump = re.findall(r"^([0-9a-f]{4})  ((?:[0-9a-f]{2} )*[0-9a-f]{2})\b", SPEC.read_text(), re.MULTILINE)
    assert bytes.fromhex("".join(row for _, row in dump)) == encode_delta(DELTA)
    assert [int(offset, 16) for offset, _ in dump] == list(range(0, len(encode_delta(DELTA)), 16))


def test_spec_shows_codebooks() -> None:
    spec = SPEC.read_text()
    for codebook in CODEBOOKS.values():
        assert f"| `{codebook.name}` | {' '.join(map(str, codebook.levels))} |" in spec


@pytest.mark.parametrize(("codebook", "density"), DIGESTS)
def test_golden_digests(codebook: str, density: float) -> None:
    rng = np.random.Generator(np.random.PCG64(1))
    num_coordinates = CHUNK + 999
    indices = np.flatnonzero(rng.random(num_coordinates) < density)
    codes = (rng.random(len(indices)) * 16).astype(np.uint8)
    num_sent = np.diff(find_chunk_bounds(indices, num_coordinates))
    scales = (rng.random(num_groups(num_sent).sum()) * 136).astype(np.uint8)
    delta = QuantizedDelta(num_coordinates, indices, codes, scales, CODEBOOKS[codebook])
    assert blake3(encode_delta(delta)).hexdigest() == DIGESTS[codebook, density]


def test_delta_is_valid_safetensors() -> None:
    delta = random_delta(np.random.default_rng(2), 100_000, 0.25)
    tensors = safetensors_numpy.load(encode_delta(delta))
    assert sorted(tensors) == ["chunks", "sections"]
    assert all(tensor.dtype == np.uint8 for tensor in tensors.values())
    first = int(delta.num_sent[0])
    assert np.array_equal(tensors["sections"][: first // 2] & 15, delta.codes[: first // 2 * 2 : 2])


@pytest.mark.parametrize(("density", "target"), [(0.25, 0.2325), (1 / 64, 0.0235)])
def test_bytes_per_coordinate(density: float, target: float) -> None:
    delta = random_delta(np.random.default_rng(3), 1 << 20, density)
    assert len(encode_delta(delta)) / (1 << 20) < target


def test_fixed_point_values_and_dequantize_agree() -> None:
    for codebook in (DENSE, TOP_K):
        delta = random_delta(np.random.default_rng(4), 5000, 0.3, codebook)
        fixed_point = to_fixed_point(delta)
        assert fixed_point.values.dtype == np.int32 and np.array_equal(fixed_point.indices, delta.indices)
        assert np.array_equal(fixed_point.values * 2.0**-26, delta.dequantize(-26).astype(np.float64))
    level = TOP_K.levels[15]
    unit = 13 << 3
    assert to_fixed_point(DELTA).values[1] == level * unit


@pytest.mark.parametrize(
    "changes",
    [
        {"indices": np.array([3, 2, 11, 30, 39])},
        {"indices": np.array([2, 2, 11, 30, 39])},
        {"indices": np.array([2, 3, 11, 30, 40])},
        {"indices": np.array([-1, 3, 11, 30, 39])},
        {"indices": np.array([2, 3, 11, 30, 39], np.int32)},
        {"codes": np.array([0, 16, 7, 8, 10], np.uint8)},
        {"codes": np.array([0, 15, 7, 8], np.uint8)},
        {"scales": np.array([136], np.uint8)},
        {"scales": np.array([0, 0], np.uint8)},
        {"num_coordinates": 39},
        {"num_coordinates": 0},
        {"num_coordinates": (1 << 32) + 1},
    ],
)
def test_constructor_rejects_invalid_fields(changes: dict[str, object]) -> None:
    with pytest.raises(ValueError):
        QuantizedDelta(
            **{**{name: getattr(DELTA, name) for name in DELTA.__dataclass_fields__}, **changes}  # type: ignore[arg-type]
        )


@settings(max_examples=60, derandomize=True, deadline=None)
@given(
    st.integers(1, 2 * CHUNK + 10),
    st.sampled_from([0.0, 0.0001, 1 / 64, 0.25, 0.99, 1.0]),
    st.sampled_from([1, -1, 4096]),
    st.integers(0, 2**32),
)
def test_packed_and_unpacked_deltas_accumulate_equally(
    num_coordinates: int, density: float, weight: int, seed: int
) -> None:
    delta = random_delta(np.random.default_rng(seed), num_coordinates, density, DENSE)
    packed = read_delta(encode_delta(delta), num_coordinates=num_coordinates)
    assert has_same_fields(packed.unpack(), delta)
    before = Accumulator.zero(num_coordinates).accumulate([(to_fixed_point(delta), 7)])
    digest = [blake3(chunk.values.tobytes()).digest() for chunk in before.chunks]
    expected = before.accumulate([(to_fixed_point(delta), weight), (to_fixed_point(delta), 3)])
    assert before.accumulate([(packed, weight), (packed, 3)]) == expected
    assert before.accumulate([(packed, weight), (packed, 3), (packed, -3), (packed, -weight)]) == before
    assert [blake3(chunk.values.tobytes()).digest() for chunk in before.chunks] == digest


def test_accumulate_shares_untouched_chunks() -> None:
    delta = random_delta_at(np.random.default_rng(0), 3 * CHUNK, np.array([5, 2 * CHUNK]))
    packed = read_delta(encode_delta(delta), num_coordinates=3 * CHUNK)
    before = Accumulator.zero(3 * CHUNK)
    for addend in (packed, to_fixed_point(delta)):
        assert addend.touched_chunks() == [0, 2]
        after = before.accumulate([(addend, 1)])
        assert [new is old for new, old in zip(after.chunks, before.chunks, strict=True)] == [False, True, False]
        assert not any(chunk.values.flags.writeable for chunk in after.chunks)
    empty = read_delta(
        encode_delta(random_delta_at(np.random.default_rng(0), 9, np.array([], np.int64))), num_coordinates=9
    )
    zero = Accumulator.zero(9)
    assert empty.touched_chunks() == [] and zero.accumulate([(empty, 1)]) is zero
