"""Tests for sign deltas, the updates that guests send to an aggregator.

Shape letters: A is the number of coordinates.
"""

from __future__ import annotations

import math
import re

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.errors import InvalidData
from spikemesh.public.signs import (
    CODES_PER_OCTAVE,
    GROUP_SIZE,
    HEADER,
    MAGIC,
    SCALES,
    STRIDES,
    Selection,
    SignDelta,
    encode_signs,
    read_signs,
    select_groups,
)
from spikemesh.utils.coordinates import CHUNK_COORDINATES
from spikemesh.utils.files import scratch
from tests.swarm.codec.test_delta import SPEC

Floats = npt.NDArray[np.float32]

PERIOD = max(STRIDES) * GROUP_SIZE
SELECTIONS = [Selection(stride, offset) for stride in STRIDES for offset in range(stride)]

selections = st.sampled_from(SELECTIONS)
sizes = st.one_of(st.integers(1, GROUP_SIZE + 1), st.integers(1, 3 * PERIOD), st.just(PERIOD))


def draw_values(size: int, seed: int = 0) -> Floats:
    """Return values [A] whose magnitude differs from group to group."""
    rng = np.random.default_rng(seed)
    scales = np.repeat(10.0 ** rng.uniform(-5, 0, math.ceil(size / GROUP_SIZE)), GROUP_SIZE)
    return (rng.standard_normal(size) * scales[:size]).astype(np.float32)


def encode(values: Floats, selection: Selection) -> bytes:
    return bytes(encode_signs([SignDelta.from_values(values, selection)], len(values)))


@given(sizes, selections, st.integers(0, 1000))
def test_a_sent_group_has_its_signs_and_its_mean_magnitude(size: int, selection: Selection, seed: int) -> None:
    values = draw_values(size, seed)
    expected = np.zeros(size)
    for start in range(selection.offset * GROUP_SIZE, size, selection.stride * GROUP_SIZE):
        group = values[start : start + GROUP_SIZE]
        expected[start : start + GROUP_SIZE] = np.sign(group) * np.abs(group).mean()

    data = encode(values, selection)
    decoded = read_signs(data, num_coordinates=size)
    assert (len(data), decoded.selection, decoded[:].dtype) == (selection.count_bytes(size), selection, np.float32)
    half_a_code = 2 ** (0.5 / CODES_PER_OCTAVE) - 1
    np.testing.assert_allclose(decoded[:], expected, rtol=1.001 * half_a_code, atol=SCALES[1])


@given(sizes, selections, st.data())
def test_any_slice_can_be_read(size: int, selection: Selection, data: st.DataObject) -> None:
    delta = SignDelta.from_values(draw_values(size), selection)
    bounds = st.none() | st.integers(-size - 1, size + 1)
    span = slice(data.draw(bounds), data.draw(bounds))
    assert np.array_equal(delta[span], delta[:][span])


@pytest.mark.parametrize(("value", "expected"), [(0, 0), (-1e-30, 0), (1e30, SCALES[-1]), (-100, -SCALES[-1])])
def test_magnitudes_beyond_the_scales_are_dropped_or_clipped(value: float, expected: float) -> None:
    assert set(SignDelta.from_values(np.full(200, value, np.float32), Selection())[:]) == {expected}


@pytest.mark.parametrize("selection", [Selection(), Selection(2, 1), Selection(16, 0), Selection(16, 15)], ids=str)
@pytest.mark.parametrize("max_heap_bytes", [100, scratch.MAX_HEAP_BYTES], ids=["file", "memory"])
def test_tiles_encode_like_the_whole(
    selection: Selection, max_heap_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    values = draw_values(3 * CHUNK_COORDINATES + 200)
    expected = encode(values, selection)
    monkeypatch.setattr(scratch, "MAX_HEAP_BYTES", max_heap_bytes)
    tiles = np.split(values, [CHUNK_COORDINATES, 3 * CHUNK_COORDINATES])
    assert encode_signs((SignDelta.from_values(tile, selection) for tile in tiles), len(values)) == expected


@given(sizes, st.integers(0, 1000), st.integers(0, 100))
def test_the_densest_selection_that_fits_is_chosen(size: int, max_bytes: int, round_number: int) -> None:
    candidates = [Selection(stride, round_number % stride) for stride in sorted(STRIDES)]
    fitting = [selection for selection in candidates if selection.count_bytes(size) <= max_bytes]
    assert select_groups(size, max_bytes, round_number) == (fitting[0] if fitting else candidates[-1])


@given(st.integers(0, 100), st.lists(st.integers(0, 1000), min_size=max(STRIDES), max_size=max(STRIDES)))
def test_successive_rounds_send_all_groups_even_if_the_uplink_varies(first_round: int, limits: list[int]) -> None:
    ones = np.ones(3 * PERIOD + 5, np.float32)
    total = np.zeros_like(ones)
    for round_number, max_bytes in enumerate(limits, first_round):
        total += SignDelta.from_values(ones, select_groups(len(ones), max_bytes, round_number))[:]
    assert total.all()


@given(sizes, selections, st.data())
def test_any_groups_decode_to_bounded_values(size: int, selection: Selection, data: st.DataObject) -> None:
    num_bytes = selection.count_bytes(size) - HEADER.size
    groups = data.draw(st.binary(min_size=num_bytes, max_size=num_bytes))
    values = read_signs(HEADER.pack(MAGIC, *selection) + groups, num_coordinates=size)[:]
    assert values.shape == (size,)
    assert np.abs(values).max() <= SCALES[-1]


@given(sizes, selections, st.binary(min_size=1, max_size=40), st.data())
def test_a_delta_of_another_length_is_invalid(
    size: int, selection: Selection, extra: bytes, data: st.DataObject
) -> None:
    valid = encode(draw_values(size), selection)
    for invalid in (valid + extra, valid[: data.draw(st.integers(0, len(valid) - 1))]):
        with pytest.raises(InvalidData):
            read_signs(invalid, num_coordinates=size)


@pytest.mark.parametrize(
    ("magic", "stride", "offset"), [(b"Sign", 1, 0), (MAGIC, 0, 0), (MAGIC, 3, 0), (MAGIC, 32, 0), (MAGIC, 2, 2)]
)
def test_a_malformed_header_is_invalid_at_any_length(magic: bytes, stride: int, offset: int) -> None:
    for length in range(100):
        with pytest.raises(InvalidData):
            read_signs(HEADER.pack(magic, stride, offset) + bytes(length), num_coordinates=3 * GROUP_SIZE)


def test_the_example_of_the_specification() -> None:
    values = np.zeros(140, np.float32)
    values[128:] = [0.3, -0.1, -0.2, 0.4, 0.1, -0.5, -0.2, -0.3, -0.1, 0.2, -0.4, -0.2]
    section = SPEC.read_text(encoding="utf-8").split("## Sign deltas")[1]
    dump = re.search(r"```text\n(73 69[ 0-9a-f\n]+)```", section)
    assert dump is not None
    assert encode(values, Selection(2, 1)) == bytes.fromhex(dump[1])
    assert np.array_equal(read_signs(bytes.fromhex(dump[1]), num_coordinates=140)[:], np.sign(values) / 4)
