"""Test the compiled delta kernels against the NumPy reference implementation, on adversarial values and bytes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from spikemesh.kernels import native
from spikemesh.kernels.delta import delta
from spikemesh.kernels.delta.codes import GROUP_VALUES, MAX_SCALE, decode_fixed_point, num_groups
from spikemesh.swarm.codec import DENSE, TOP_K, Codebook
from spikemesh.utils.coordinates import CHUNK_COORDINATES, compute_chunk_sizes
from testbed.reference_kernels import delta as delta_reference
from tests.kernels.implementations import COMPILED, using

CHUNK = CHUNK_COORDINATES
GUARD = 67

Array = npt.NDArray[Any]

compiled = pytest.mark.parametrize("name", COMPILED)


def allocate_guarded(size: int, dtype: type[np.generic]) -> tuple[Array, Array]:
    """Return an output array and the buffer around it, for `guards_intact` to check."""
    memory = np.full(size + 2 * GUARD, 0x5A, dtype)
    return memory[GUARD : GUARD + size], memory


def guards_intact(memory: Array) -> bool:
    return bool((memory[:GUARD] == 0x5A).all() and (memory[-GUARD:] == 0x5A).all())


# ---- top-k selection -------------------------------------------------------------------------------------------------


@compiled
@settings(max_examples=30)
@given(values=hnp.arrays(np.float32, st.integers(0, 100), elements=st.floats(width=32)))
def test_histogram_and_sum_of_squares_match_reference(name: str, values: Array) -> None:
    with np.errstate(invalid="ignore"), using("numpy"):
        histogram = delta.count_magnitudes(values)
        total = delta.sum_squares(values)
    with using(name):
        assert np.array_equal(delta.count_magnitudes(values), histogram)
        assert delta.sum_squares(values) == pytest.approx(total, rel=1e-12, abs=0, nan_ok=True)


def run_select(name: str, values: Array, num_sent: int) -> list[int] | None:
    indices, memory = allocate_guarded(num_sent, np.int64)
    with using(name):
        finite = delta.native.select_largest(values, indices)
    assert guards_intact(memory)
    return indices.tolist() if finite else None


EDGE_VALUES = st.sampled_from([0.0, -0.0, 1.0, -1.0, 1.0000001, 2.0, -2.0, 1e-45, -1e-45, 1e-40, 3.4e38, -3.4e38])


@compiled
@given(hnp.arrays(np.float32, st.integers(1, 300), elements=EDGE_VALUES | st.floats(-4, 4, width=32)), st.floats(0, 1))
def test_select_largest_matches_reference(name: str, values: Array, fraction: float) -> None:
    num_sent = max(1, round(fraction * len(values)))
    assert run_select(name, values, num_sent) == run_select("numpy", values, num_sent)


def make_hard_values(size: int) -> dict[str, Array]:
    rng = np.random.default_rng(size)
    laplace = rng.laplace(size=size).astype(np.float32)
    samples = {
        "laplace": laplace,
        "sorted": np.sort(laplace),
        "all equal": np.full(size, -3.5, np.float32),
        "two values": np.where(laplace > 0.5, np.float32(2), np.float32(-1)),
        "nearly equal": np.float32(1) + rng.random(size).astype(np.float32) * np.float32(1e-5),
        "misleading sample": np.where(np.arange(size) % max(1, size // 4096) == 0, np.float32(1e6), laplace),
        "all magnitudes": (rng.integers(0, 0x7F800000, size, np.uint32)).view(np.float32),
        "mostly zero": np.where(rng.random(size) < 0.01, laplace, np.float32(0)),
    }
    return {kind: np.ascontiguousarray(values, np.float32) for kind, values in samples.items()}


@compiled
@pytest.mark.parametrize("size", [4097, 40_000])
def test_select_largest_matches_reference_on_large_inputs(name: str, size: int) -> None:
    for kind, values in make_hard_values(size).items():
        for num_sent in (1, size // 64, size // 4, size // 2 + 1, size - 1, size):
            assert run_select(name, values, num_sent) == run_select("numpy", values, num_sent), kind


@compiled
@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_select_largest_detects_nonfinite_values_at_any_index(name: str, bad: float) -> None:
    for size in (1, 15, 16, 17, 5000):
        for where in {0, size // 2, size - 1}:
            values = np.ones(size, np.float32)
            values[where] = bad
            assert run_select(name, values, 1) is None


# ---- codes and scales ------------------------------------------------------------------------------------------------

CODEBOOKS = (
    DENSE,
    TOP_K,
    Codebook("uneven", (-60, *range(100, 115))),
    Codebook("narrow", (-127, *range(-7, 7), 127)),
    Codebook("ends", (*range(-127, -119), *range(120, 128))),
)


def run_quantize(name: str, values: Array, codebook: Codebook, shift: int) -> tuple[bytes, bytes] | None:
    codes, memory = allocate_guarded(len(values), np.uint8)
    scales, scale_memory = allocate_guarded(-(-len(values) // GROUP_VALUES), np.uint8)
    with using(name):
        in_range = delta.native.quantize(values, codebook.level_array, codebook.nearest_codes, shift, codes, scales)
    assert guards_intact(memory) and guards_intact(scale_memory)
    return (codes.tobytes(), scales.tobytes()) if in_range else None


@compiled
@given(
    hnp.arrays(np.float32, st.integers(0, 200), elements=EDGE_VALUES | st.floats(-1.5, 1.5, width=32)),
    st.sampled_from(CODEBOOKS),
    st.sampled_from([26, 26, 26, 20, 0, -30, 64, 126, 127, 128, 149, 200, -126, -127, -150, 400, -400]),
)
def test_quantize_matches_reference(name: str, values: Array, codebook: Codebook, shift: int) -> None:
    assert run_quantize(name, values, codebook, shift) == run_quantize("numpy", values, codebook, shift)


@compiled
@pytest.mark.parametrize("codebook", CODEBOOKS, ids=lambda codebook: codebook.name)
def test_quantize_matches_reference_on_large_inputs(name: str, codebook: Codebook) -> None:
    """When two scales are almost equally good, a single rounding in the squared error decides between them."""
    rng = np.random.default_rng(5)
    for values in (rng.laplace(size=50_001), rng.standard_normal(20_000) ** 3, rng.integers(-40, 40, 20_000) / 8):
        scaled = (values * 1e-3).astype(np.float32)
        result = run_quantize(name, scaled, codebook, 26)
        assert result is not None and result == run_quantize("numpy", scaled, codebook, 26)


# ---- positions -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, eq=False)
class Chunks:
    """An untrusted chunk table and its position bytes."""

    num_coordinates: int
    forms: Sequence[int]
    num_sent: Sequence[int]
    num_bytes: Sequence[int]
    data: bytes

    def arrays(self) -> tuple[Array, Array, Array, Array, int]:
        forms, counts, sizes = (
            np.array(numbers, dtype)
            for numbers, dtype in ((self.forms, np.uint8), (self.num_sent, np.int64), (self.num_bytes, np.int64))
        )
        # The array is unaligned and ends at the end of its buffer, which exposes out-of-bounds reads.
        return forms, counts, sizes, np.frombuffer(b"\0" + self._sections(), np.uint8)[1:], self.num_coordinates

    def _sections(self) -> bytes:
        """Build each chunk's section from its positions, with zeros for the codes and scales."""
        sections = b""
        start = 0
        for count, size in zip(self.num_sent, self.num_bytes, strict=True):
            sections += bytes(-(-count // 2)) + self.data[start : start + size] + bytes(-(-count // GROUP_VALUES))
            start += size
        return sections


def decode(name: str, chunks: Chunks) -> list[int] | str:
    """Return the decoded positions, or the reason why they were rejected."""
    arguments = chunks.arrays()
    num_sent = arguments[1]
    size = int(num_sent[num_sent != compute_chunk_sizes(chunks.num_coordinates)].sum())
    positions, memory = allocate_guarded(size, np.uint16)
    kernels = delta_reference if name == "numpy" else native
    try:
        with using(name):
            kernels.decode_sections(*arguments, positions)
    except kernels.MalformedSection as error:
        return str(error)
    finally:
        assert guards_intact(memory)
    return positions.tolist()


def encode(name: str, indices: Array, num_coordinates: int) -> Chunks:
    with using(name):
        result = delta.encode_positions(indices, num_coordinates)
    return Chunks(
        num_coordinates,
        result.forms.tolist(),
        result.num_sent.tolist(),
        result.num_bytes.tolist(),
        result.data.tobytes(),
    )


def _make_indices(kind: str, size: int, seed: int) -> Array:
    rng = np.random.default_rng(seed)
    if kind == "all":
        return np.arange(size)
    if kind == "runs":
        return np.flatnonzero(np.repeat(rng.random(size // 50 + 1) < 0.5, 50)[:size])
    if kind == "ends":
        return np.unique(np.array([0, size // 2, size - 1]))
    if kind == "wild":
        gaps = (2.0 ** (rng.random(3000) * rng.integers(1, 17))).astype(np.int64)
        return np.cumsum(gaps)[np.cumsum(gaps) < size]
    return np.flatnonzero(rng.random(size) < float(kind))


KINDS = ("all", "runs", "ends", "wild", "0", "0.0001", "0.004", "0.0156", "0.06", "0.25", "0.4", "0.5", "0.7", "0.97")


@compiled
@settings(max_examples=100)
@given(
    st.sampled_from([1, 7, 64, 300, 5000, CHUNK - 1, CHUNK, CHUNK + 1, 2 * CHUNK + 77]),
    st.sampled_from(KINDS),
    st.integers(0, 1 << 32),
)
def test_position_coding_matches_reference(name: str, num_coordinates: int, kind: str, seed: int) -> None:
    indices = _make_indices(kind, num_coordinates, seed)
    chunks = encode(name, indices, num_coordinates)
    assert chunks.__dict__ == encode("numpy", indices, num_coordinates).__dict__
    sends_all = np.array(chunks.num_sent) == compute_chunk_sizes(num_coordinates)
    expected = (indices % CHUNK)[~sends_all[indices // CHUNK]].tolist()
    assert decode(name, chunks) == decode("numpy", chunks) == expected


@pytest.mark.long
@compiled
@settings(max_examples=300)
@given(st.integers(1, 300), st.integers(0, delta.NUM_FORMS - 1), st.integers(0, 40), st.binary(max_size=40))
@example(8, 2, 8, b"\xff")
@example(8, 1, 8, b"\xff")
@example(1, 17, 1, b"\xff\xff\xff")
@example(300, 2, 0, b"")
@example(300, 1, 0, bytes(38))
def test_decoding_arbitrary_bytes_matches_reference(name: str, size: int, form: int, count: int, data: bytes) -> None:
    chunks = Chunks(size, [form], [min(count, size)], [len(data)], data)
    assert decode(name, chunks) == decode("numpy", chunks)


def _mutate(rng: np.random.Generator, chunks: Chunks) -> Chunks:
    """Change the form or count, flip or swap bits, or add or remove bytes."""
    forms = list(chunks.forms)
    counts = list(chunks.num_sent)
    data = bytearray(chunks.data)
    bits = np.unpackbits(np.frombuffer(bytes(data), np.uint8), bitorder="little")
    match rng.integers(6):
        case 0:
            forms[0] = int(rng.integers(delta.NUM_FORMS))
        case 1:
            counts[0] = int(np.clip(counts[0] + rng.integers(-2, 3), 0, chunks.num_coordinates))
        case 2 if len(bits):
            bits[rng.integers(len(bits), size=rng.integers(1, 3))] ^= 1
            data = bytearray(np.packbits(bits, bitorder="little").tobytes())
        case 3 if len(bits):
            one, other = rng.integers(len(bits), size=2)
            bits[one], bits[other] = bits[other], bits[one]
            data = bytearray(np.packbits(bits, bitorder="little").tobytes())
        case 4:
            data = data + bytes(int(rng.integers(1, 3)))
        case _:
            data = data[: len(data) - int(rng.integers(1, 10))]
    return Chunks(chunks.num_coordinates, forms, counts, [len(data)], bytes(data))


@pytest.mark.long
@compiled
@pytest.mark.parametrize("kind", ["wild", "0.004", "0.0156", "0.06", "0.25", "0.4", "0.5", "0.97"])
def test_decoding_mutated_bytes_matches_reference(name: str, kind: str) -> None:
    rng = np.random.default_rng(8)
    accepted = 0
    for size in (3000, CHUNK):
        for _ in range(25):
            chunks = encode("numpy", _make_indices(kind, size, int(rng.integers(1 << 30))), size)
            for _ in range(4):
                mutated = _mutate(rng, chunks)
                expected = decode("numpy", mutated)
                assert decode(name, mutated) == expected
                accepted += isinstance(expected, list)
    assert accepted  # swapping bits often gives a valid encoding of other positions


def test_number_of_forms_matches_the_compiled_decoder() -> None:
    assert "malformed" in decode(COMPILED[0], Chunks(40, [delta.NUM_FORMS - 1], [1], [0], b""))
    with pytest.raises(ValueError, match="unknown position encoding"):
        decode(COMPILED[0], Chunks(40, [delta.NUM_FORMS], [1], [0], b""))


@compiled
def test_error_names_the_malformed_chunk(name: str) -> None:
    chunks = Chunks(CHUNK + 40, forms=[0, 1], num_sent=[CHUNK, 3], num_bytes=[0, 5], data=bytes([1, 0, 0, 0, 1]))
    assert "chunk 1 " in str(decode(name, chunks))


@compiled
def test_encode_rejects_invalid_indices(name: str) -> None:
    for bad in ([-1], [40], [3, 3], [3, 2], [1 << 40], [-(1 << 63), 3], [*range(30), 29]):
        for one in (name, "numpy"):
            with pytest.raises(ValueError, match="ascending"):
                encode(one, np.array(bad, np.int64), 40)


# ---- accumulation ----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, eq=False)
class PackedCase:
    """A packed delta and the accumulators of the chunks that it touches."""

    num_coordinates: int
    num_sent: Array
    num_bytes: Array
    positions: Array
    sections: Array
    before: list[Array]

    @classmethod
    def random(cls, num_coordinates: int, indices: Array, seed: int) -> PackedCase:
        """Build a random case. The position bytes in the sections are arbitrary, since `accumulate` skips them."""
        rng = np.random.default_rng(seed)
        sizes = compute_chunk_sizes(num_coordinates)
        counts = np.bincount(indices // CHUNK, minlength=len(sizes)).astype(np.int64)
        before = [rng.integers(-(1 << 60), 1 << 60, size) for size in sizes[counts > 0]]
        num_bytes = rng.integers(0, 7, len(sizes))
        sections = [np.empty(0, np.uint8)]
        for count, size, groups in zip(counts, num_bytes, num_groups(counts), strict=True):
            sections.append(rng.integers(0, 256, -(-count // 2) + size, np.uint8))
            sections.append(rng.integers(0, MAX_SCALE + 1, groups, np.uint8))
        positions = (indices % CHUNK)[(counts != sizes)[indices // CHUNK]].astype(np.uint16)
        return cls(num_coordinates, counts, num_bytes, positions, np.concatenate(sections), before)


def run_accumulate(
    name: str, packed: PackedCase, codebook: Codebook = TOP_K, weight: int = 1, *, in_place: bool = False
) -> list[Array] | None:
    buffers = [allocate_guarded(len(sums), np.int64) for sums in packed.before]
    after = [buffer for buffer, _ in buffers]
    if in_place:
        for buffer, sums in zip(after, packed.before, strict=True):
            buffer[:] = sums
    before = after if in_place else [sums.copy() for sums in packed.before]
    for sums in () if in_place else before:
        sums.flags.writeable = False
    head = packed.num_sent, packed.num_bytes, packed.num_coordinates, packed.positions, packed.sections
    with using(name):
        valid = delta.native.accumulate(*head, codebook.level_array, weight, before, after)
    assert all(guards_intact(memory) for _, memory in buffers)
    return after if valid else None


@pytest.mark.long
@compiled
@settings(max_examples=100)
@given(
    st.sampled_from([1, 7, 64, 300, 5000, CHUNK - 1, CHUNK, CHUNK + 1, 2 * CHUNK + 77]),
    st.sampled_from(KINDS),
    st.integers(0, 1 << 32),
    st.sampled_from(CODEBOOKS),
    st.sampled_from([1, -1, 1024, 4096, -4096]),
    st.booleans(),
)
def test_accumulate_matches_reference(
    name: str, num_coordinates: int, kind: str, seed: int, codebook: Codebook, weight: int, in_place: bool
) -> None:
    packed = PackedCase.random(num_coordinates, _make_indices(kind, num_coordinates, seed), seed)
    expected = run_accumulate("numpy", packed, codebook, weight)
    assert expected is not None
    np.testing.assert_equal(run_accumulate(name, packed, codebook, weight, in_place=in_place), expected)
    np.testing.assert_equal(run_accumulate("numpy", packed, codebook, weight, in_place=True), expected)


@pytest.mark.parametrize("name", ["numpy", *COMPILED])
def test_accumulate_matches_python_integers(name: str) -> None:
    """Recompute the result value by value with Python integers."""
    indices = _make_indices("0.06", 3000, 1)
    packed = PackedCase.random(3000, indices, 2)
    expected = packed.before[0].tolist()
    for k, index in enumerate(indices.tolist()):
        code = int(packed.sections[k // 2]) >> 4 * (k % 2) & 15
        scale = int(packed.sections[-(-len(indices) // 2) + int(packed.num_bytes[0]) + k // GROUP_VALUES])
        expected[index] += -7 * DENSE.levels[code] * ((8 + scale % 8) << scale // 8)
    result = run_accumulate(name, packed, DENSE, -7)
    assert result is not None and result[0].tolist() == expected


@pytest.mark.parametrize("name", ["numpy", *COMPILED])
@pytest.mark.parametrize("kind", ["0.0156", "0.25", "0.97"])
def test_accumulate_rejects_invalid_positions_and_scales(name: str, kind: str) -> None:
    size = 3000
    valid = PackedCase.random(size, _make_indices(kind, size, 3), 4)
    assert run_accumulate(name, valid) is not None
    for change in ("beyond", "beyond all", "twice", "back", "scale"):
        positions = valid.positions.copy()
        sections = valid.sections.copy()
        if change == "beyond":
            positions[-1] = size
        elif change == "beyond all":
            positions[:] = np.arange(len(positions)) + (CHUNK - len(positions))
        elif change == "twice":
            positions[len(positions) // 2] = positions[len(positions) // 2 - 1]
        elif change == "back":
            positions[[1, 0]] = positions[[0, 1]]
        else:
            sections[-1] = MAX_SCALE + 1
        bad = PackedCase(size, valid.num_sent, valid.num_bytes, positions, sections, valid.before)
        assert run_accumulate(name, bad) is None, change


def _assert_rejected(
    call: Callable[..., object], arguments: Sequence[object], changes: Sequence[tuple[int, object]]
) -> None:
    call(*arguments)
    for position, value in changes:
        changed = list(arguments)
        changed[position] = value
        with pytest.raises((ValueError, TypeError)):
            call(*changed)


def test_bindings_reject_mismatched_arrays() -> None:
    """Wrong sizes, wrong dtypes and read-only outputs are rejected before anything is written."""
    f32, i64, u8, u16 = (
        lambda size, dtype=dtype: np.zeros(size, dtype) for dtype in (np.float32, np.int64, np.uint8, np.uint16)
    )
    frozen = i64(40)
    frozen.flags.writeable = False
    _assert_rejected(
        native.select_largest, [f32(4), i64(2)], [(1, i64(5)), (1, i64(0)), (0, np.zeros(4)), (1, frozen[:2])]
    )
    _assert_rejected(native.count_magnitudes, [f32(4), i64(delta.NUM_BINS)], [(1, i64(delta.NUM_BINS - 1))])
    _assert_rejected(native.encode_sums, [i64(9), u8(75)], [(1, u8(74)), (0, f32(9))])
    malformed = [(0, u8(0)), (0, u8(5) + 1), (0, u8(6)), (0, u8(6) + 9), (1, frozen)]
    _assert_rejected(native.decode_sums, [u8(6) + 1, i64(40)], malformed)
    codebook = TOP_K.level_array, TOP_K.nearest_codes
    changes = [(4, u8(4)), (5, u8(2)), (1, codebook[0][:-1]), (2, codebook[1][:-1]), (2, codebook[1][::-1].copy())]
    _assert_rejected(native.quantize, [f32(5), *codebook, 26, u8(5), u8(1)], changes)
    one = np.array([3], np.int64)
    changes = [(1, 0), (1, CHUNK + 1), (1, 1 << 40), (2, u8(2)), (3, i64(0)), (4, i64(2))]
    _assert_rejected(native.encode_positions, [one, 40, u8(1), i64(1), i64(1), u8(5)], changes)
    assert native.encode_positions(one, 40, u8(1), i64(1), i64(1), u8(0)) == -1
    count = np.array([5])
    form = np.array([4], np.uint8)
    changes = [(0, np.array([18], np.uint8)), (1, np.array([41])), (1, np.array([-1])), (1, np.array([4]))]
    changes += [(2, np.array([-1])), (2, np.array([4])), (3, u8(6)), (4, 4), (4, CHUNK + 1), (5, u16(4)), (5, u16(6))]
    section = np.frombuffer(bytes.fromhex("f0870a b22c24 1d"), np.uint8)
    _assert_rejected(native.decode_sections, [form, count, np.array([3]), section, 40, u16(5)], changes)
    levels = TOP_K.level_array
    arguments = [count, np.array([3]), 40, np.arange(5, dtype=np.uint16), u8(7), levels, 1, [i64(40)], [i64(40)]]
    changes = [(0, np.array([7])), (0, np.array([41])), (0, np.array([0])), (1, np.array([2])), (1, np.array([-1]))]
    changes += [(1, i64(2)), (2, 39), (2, CHUNK + 1), (3, u16(4)), (4, u8(6))]
    changes += [(5, levels * 2), (5, levels[1:]), (6, 1 << 32), (7, []), (7, [i64(39)]), (8, [i64(41)]), (8, [frozen])]
    changes += [(7, [i64(40)] * 2), (8, [np.zeros(40)])]
    _assert_rejected(native.accumulate, arguments, changes)


def test_fixed_point_values_are_bounded() -> None:
    codes = np.arange(16, dtype=np.uint8)
    largest = decode_fixed_point(codes, np.array([MAX_SCALE], np.uint8), TOP_K.level_array, np.array([16]))
    assert np.abs(largest).max() == 127 * 15 << 16
