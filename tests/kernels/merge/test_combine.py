"""Test that every implementation of `combine` gives the same bytes and statistics as the exact oracle."""

from __future__ import annotations

import random
import struct
from collections.abc import Sequence
from dataclasses import replace
from fractions import Fraction
from math import gcd

import numpy as np
import pytest
import torch
from blake3 import blake3
from hypothesis import given, settings
from hypothesis import strategies as st

import spikemesh.kernels as kernels
from spikemesh.kernels import ALL_DTYPES, MAX_WEIGHT, DType, Method
from spikemesh.kernels.merge.combine import MAX_INPUTS
from tests.kernels.implementations import COMPILED, combine
from tests.kernels.merge import oracle
from tests.kernels.merge.oracle import MergeCase, Stats
from tests.kernels.merge.strategies import FLOATS, merge_cases

pytestmark = pytest.mark.filterwarnings("error")

F64, F32, F16, BF16, F8 = (ALL_DTYPES[name] for name in ("F64", "F32", "F16", "BF16", "F8_E4M3"))

by_method = pytest.mark.parametrize("method", Method, ids=lambda method: method.name.lower())
by_dtype = pytest.mark.parametrize("dtype", FLOATS, ids=lambda dtype: dtype.name)
by_implementation = pytest.mark.parametrize("implementation", COMPILED)


def split_elements(data: bytes, dtype: DType) -> list[bytes]:
    return [data[index : index + dtype.size_bytes] for index in range(0, len(data), dtype.size_bytes)]


def check(case: MergeCase) -> oracle.Expected:
    """Assert that all instruction sets agree with the oracle, and return its result."""
    expected = oracle.combine(case)
    for name in COMPILED:
        data, stats = combine(name, case)
        assert stats == expected.stats, name
        for index, (actual, expected_bytes) in enumerate(
            zip(split_elements(data, case.out_dtype), expected.elements, strict=True)
        ):
            assert expected_bytes is None or actual == expected_bytes, (name, index, actual.hex(), expected_bytes.hex())
    return expected


def make_case(method: Method, dtype: DType, *inputs: Sequence[float], **rest: object) -> MergeCase:
    """Build a case from values that `dtype` can represent exactly."""
    result = MergeCase(
        method=method,
        dtype=dtype,
        out_dtype=dtype,
        inputs=tuple(to_bytes(values, dtype) for values in inputs),
        weights=(1,) * len(inputs),
    )
    return replace(result, **rest)  # type: ignore[arg-type]


def to_bytes(values: Sequence[float], dtype: DType) -> bytes:
    return b"".join(oracle.encode_one(Fraction(value), dtype) for value in values)


# ---- against the oracle ----------------------------------------------------------------------------------------------


@pytest.mark.long
@by_dtype
@by_method
@settings(max_examples=20)
@given(data=st.data())
def test_matches_oracle_for_every_method_and_dtype(method: Method, dtype: DType, data: st.DataObject) -> None:
    check(data.draw(merge_cases(method, dtype)))


@by_method
@settings(max_examples=6)
@given(data=st.data())
def test_many_inputs(method: Method, data: st.DataObject) -> None:
    check(data.draw(merge_cases(method, max_inputs=24)))


@pytest.mark.long
@by_method
@by_dtype
def test_maximum_inputs_and_total_weight(method: Method, dtype: DType) -> None:
    rng = random.Random(f"{method} {dtype}")
    palette = [0.0, 1.0, -1.0, 1.5, -0.5, 0.25]
    case = make_case(
        method,
        dtype,
        *([rng.choice(palette) for _ in range(9)] for _ in range(MAX_INPUTS)),
        weights=(MAX_WEIGHT // MAX_INPUTS - 1,) * MAX_INPUTS,
        divisor=MAX_INPUTS,
    )
    assert sum(case.weights) + case.divisor == MAX_WEIGHT
    check(case)


@by_implementation
@settings(max_examples=40)
@given(case=merge_cases(max_inputs=5), times=st.integers(20, 60))
def test_repeating_the_inputs_repeats_the_output(implementation: str, case: MergeCase, times: int) -> None:
    """Cross the compiled kernel's blocks of 512 coordinates, and cover every lane and tail length."""
    short, stats = combine(implementation, case)
    long, long_stats = combine(implementation, repeat_case(case, times))
    assert long == short * times
    assert long_stats == replace(
        stats, active=stats.active * times, nonzero=stats.nonzero * times, underflowed=stats.underflowed * times
    )


FAST_PATH_DTYPES = {F32: torch.float32, BF16: torch.bfloat16, F16: torch.float16}


@pytest.mark.long
@by_method
@pytest.mark.parametrize("dtype", FAST_PATH_DTYPES, ids=lambda dtype: dtype.name)
@pytest.mark.parametrize("out_dtype", FAST_PATH_DTYPES, ids=lambda dtype: dtype.name)
@by_implementation
def test_fast_path_matches_general_path(implementation: str, method: Method, dtype: DType, out_dtype: DType) -> None:
    """Any mask, even an all-zero one, disables the fast path, so the two calls take different paths."""
    rng = np.random.default_rng(0)
    for weights in ((1,), (5, 5), (7, 3), (1, 1, 2), (3, 1, 2) * 4, (1 << 24, (1 << 24) + 1), (1 << 20, 1, 1 << 20)):
        base, *inputs = make_related_tensors(rng, dtype, 1 + len(weights))
        for divisor, optional_base in ((1, None), (10, base), (1 << 27, None)):
            case = make_case(method, dtype, inputs=tuple(inputs), weights=weights, out_dtype=out_dtype)
            case = replace(case, base=optional_base, divisor=divisor if method == Method.SUM else 1)
            masked = replace(case, mask=bytes(case.num_coordinates))
            is_same = combine(implementation, case) == combine(implementation, masked)
            assert is_same, (weights, divisor)


@pytest.mark.parametrize("dtype", [BF16, F16], ids=lambda dtype: dtype.name)
def test_bits_below_float_precision_break_ties(dtype: DType) -> None:
    step = torch.finfo(FAST_PATH_DTYPES[dtype]).eps
    for epsilon in (2.0**-30, 2.0**-60):
        case = make_case(Method.SUM, F32, [1.0], [step / 2], [epsilon], out_dtype=dtype)
        assert check(repeat_case(case, 16)).elements[0] == to_bytes([1 + step], dtype)


def make_related_tensors(rng: np.random.Generator, dtype: DType, count: int) -> list[bytes]:
    """Return tensors whose values are equal, close, opposite or zero, at all magnitudes and with rare outliers."""
    size = 10_001
    common = rng.uniform(1, 2, size) * 2 ** np.linspace(*((-26, 16) if dtype == F16 else (-150, 128)), size)
    values = common * rng.choice([0, 1, 1, -1, 1.001, 1.01, -0.99, 3.3], (count, size))
    values *= np.where(rng.random(values.shape) < 0.004, 2 ** rng.uniform(-60, 0, values.shape), 1)
    values.flat[rng.choice(values.size, 12)] = [np.nan, np.inf, -np.inf, -0.0]
    return [torch.tensor(row).to(FAST_PATH_DTYPES[dtype]).view(torch.uint8).numpy().tobytes() for row in values]


@settings(max_examples=60)
@given(case=merge_cases(max_inputs=3), method=st.sampled_from(Method), equal_weights=st.booleans())
def test_hard_values_on_the_fast_path(case: MergeCase, method: Method, equal_weights: bool) -> None:
    """Repeat each value to fill a vector, so that no neighbor forces it off the fast path."""
    weights = (1,) * len(case.inputs) if equal_weights else case.weights
    case = replace(case, method=method, weights=weights, divisor=1, mask=None)
    size = case.dtype.size_bytes
    for index in range(0, min(case.num_coordinates, 4) * size, size):
        inputs = tuple(data[index : index + size] for data in case.inputs)
        check(repeat_case(replace(case, inputs=inputs, base=case.base and case.base[index : index + size]), 16))


def repeat_case(case: MergeCase, times: int) -> MergeCase:
    return replace(
        case,
        inputs=tuple(data * times for data in case.inputs),
        base=None if case.base is None else case.base * times,
        mask=None if case.mask is None else case.mask * times,
    )


@by_implementation
def test_reported_indices_are_relative_to_the_tile(implementation: str) -> None:
    offset = 1 << 14
    size = offset + 5000
    first, second, base = np.ones((3, size), np.float32)
    first[offset + 700 :: 11] = np.nan
    second[offset + 1300 :: 13] = -np.inf
    first[900] = 3e38
    second[901:903] = 3.2e38
    base[offset + 3] = np.inf
    case = make_case(Method.SUM, F32, inputs=(first.tobytes(), second.tobytes()), weights=(2, 1), base=base.tobytes())
    _, stats = combine(implementation, case)
    assert stats.first_nonfinite == (offset + 700, offset + 1300)
    assert stats.first_nonfinite_base == offset + 3
    assert stats.first_overflow == 900
    assert stats.active == 3


@by_dtype
@by_implementation
def test_nonfinite_coordinates_are_excluded_from_counts(implementation: str, dtype: DType) -> None:
    size = dtype.size_bytes
    nan = (oracle.sign_bit(dtype) - 1).to_bytes(size, "little")
    largest = oracle.encode_one(oracle.max_finite(dtype), dtype)
    for method in Method:
        case = make_case(method, dtype, inputs=(nan + largest, largest + nan), weights=(1, 1), mask=b"\1\1")
        _, stats = combine(implementation, case)
        assert stats == Stats(0, 0, 0, -1, (0, 1), -1)


# ---- numerically hard cases ------------------------------------------------------------------------------------------


def find_near_tie(rng: random.Random) -> tuple[int, int, int, int]:
    """Return (value, weight, divisor, quarters) such that value * weight / divisor is almost the tie quarters / 4.

    `quarters` is odd and has 25 bits, so it is halfway between two F32 values. The distance is 1 / (4 * divisor), which
    is too small for a double to resolve.
    """
    while True:
        value = rng.randrange(1 << 23, 1 << 24)
        quarters = rng.randrange(1 << 24, 1 << 25) | 1
        side = rng.choice([1, -1])
        if gcd(4 * value, quarters) != 1:
            continue
        weight = side * pow(4 * value, -1, quarters) % quarters
        divisor = (4 * value * weight - side) // quarters
        if weight + 8 < divisor < MAX_WEIGHT:
            return value, weight, divisor, quarters


@pytest.mark.parametrize("cancelled", [0.0, 2.0**40, 2.0**100])
def test_quotient_next_to_a_tie(cancelled: float) -> None:
    """Large terms that cancel push the whole sum into the low half of the pair of doubles."""
    rng = random.Random(0)
    for _ in range(50):
        value, weight, divisor, quarters = find_near_tie(rng)
        scale = 2.0 ** rng.choice([0, -20, -149]) * rng.choice([1, -1])
        exact = Fraction(value * weight, divisor)
        assert 0 < abs(exact - Fraction(quarters, 4)) * 4 * divisor <= 1
        case = make_case(
            Method.MEAN,
            F32,
            [cancelled],
            [value * scale],
            [-cancelled],
            [0.0],
            weights=(3, weight, 3, divisor - weight - 6),
        )
        check(case)


@pytest.mark.parametrize("epsilon", [0.0, 2.0**-30, -(2.0**-60), 2.0**-100, -(2.0**-100)])
def test_tiny_term_breaks_a_tie(epsilon: float) -> None:
    """The sum is a rounding tie times the divisor, plus or minus a tiny amount."""
    rng = random.Random(3)
    for _ in range(30):
        half_way = rng.randrange(1 << 24, 1 << 25) | 1
        divisor = rng.choice([4, 5, 6, 7, 1000, rng.randrange(4, 1 << 20)])
        shift = (half_way * divisor).bit_length() - 24
        high = half_way * divisor >> shift << shift
        scale = 2.0 ** rng.choice([0, -30, 60]) * rng.choice([1, -1])
        values = ([high * scale], [(half_way * divisor - high) * scale], [epsilon], [0.0])
        check(make_case(Method.MEAN, F32, *values, weights=(1, 1, 1, divisor - 3)))


def test_catastrophic_cancellation() -> None:
    """The high and low halves of the sum have similar magnitudes and nearly cancel."""
    rng = random.Random(1)
    for _ in range(60):
        weight = rng.randrange(1, 9)
        filler = rng.randrange(1, 1 << 24)
        ones = [1 + rng.randrange(1 << 23) * 2.0**-23 for _ in range(64)]
        others = [-(x + rng.randrange(1, 9) * 2.0**-23) for x in ones]
        case = make_case(
            Method.MEAN,
            F32,
            *([2.0**90] * 64, ones, [-(2.0**90)] * 64, others, [0.0] * 64),
            weights=(3, weight, 3, weight, filler),
        )
        check(case)


@pytest.mark.parametrize("dtype", [F32, F16, BF16, F8], ids=lambda dtype: dtype.name)
def test_double_results_are_rounded_once(dtype: DType) -> None:
    """With F64 output the quotient is the final result, and the sum does not always fit a double."""
    rng = random.Random(2)
    for method in Method:
        for _ in range(20):
            inputs = [[rng.randrange(-8, 9) * 2.0 ** rng.randrange(-6, 6) for _ in range(8)] for _ in range(3)]
            weights = tuple(rng.randrange(1, 1 << 20) for _ in inputs)
            check(make_case(method, dtype, *inputs, weights=weights, divisor=7, out_dtype=F64))


@by_method
def test_ties_round_to_even(method: Method) -> None:
    """Multiples of half an ulp, across the range of BF16, are either ties or exact."""
    last = [2.0**-7, 2.0**-130, 2.0**120, 1.0]
    for scale in last:
        values = [scale * (128 + k) for k in range(16)]
        check(make_case(method, F32, values, [x + scale / 2 for x in values], out_dtype=BF16))
        check(make_case(method, F32, values, [-x + scale / 4 for x in values], weights=(1, 3), out_dtype=BF16))


@by_implementation
def test_underflow_is_counted_and_gives_positive_zero(implementation: str) -> None:
    for dtype, tiny in ((F64, 5e-324), (F32, 2.0**-149), (F16, 2.0**-24), (BF16, 2.0**-133), (F8, 2.0**-9)):
        data, stats = combine(implementation, make_case(Method.MEAN, dtype, [tiny, -tiny], [0, 0], [0, 0]))
        assert data == bytes(2 * dtype.size_bytes)
        assert stats == Stats(2, 0, 2, -1, (-1,) * 3, -1)


@by_dtype
@by_implementation
def test_negative_zero_becomes_positive_zero(implementation: str, dtype: DType) -> None:
    zeros = oracle.sign_bit(dtype).to_bytes(dtype.size_bytes, "little") * 3
    for method in Method:
        case = make_case(method, dtype, inputs=(zeros, zeros), weights=(1, 1), base=zeros, mask=b"\0\1\0")
        data, stats = combine(implementation, case)
        assert data == bytes(3 * dtype.size_bytes)
        assert (stats.active, stats.nonzero, stats.underflowed) == (1, 0, 0)


# ---- algebraic properties --------------------------------------------------------------------------------------------


@pytest.mark.long
@by_dtype
@by_implementation
def test_single_input_is_unchanged(implementation: str, dtype: DType) -> None:
    """Cover all values of the small dtypes and a sample of the large ones. Only -0 changes, to +0."""
    size = 8 * dtype.size_bytes
    sample = range(1 << size) if size <= 16 else range(0, 1 << size, (1 << size) // 9973)
    codes = [code for code in sample if oracle.decode_one(code, dtype) is not None]
    zero = oracle.sign_bit(dtype)
    data = b"".join(code.to_bytes(dtype.size_bytes, "little") for code in codes)
    expected = b"".join((0 if code == zero else code).to_bytes(dtype.size_bytes, "little") for code in codes)
    for method in Method:
        case = MergeCase(method=method, dtype=dtype, out_dtype=dtype, inputs=(data,), weights=(3,), divisor=3)
        assert combine(implementation, case)[0] == expected


def test_max_magnitude_measures_from_base_and_prefers_larger_value() -> None:
    base = to_bytes([3, 2, 1, 0], F32)
    expected = check(make_case(Method.MAX_MAGNITUDE, F32, [1, 5, -1, 0], [4, -1, 3, 0], base=base))
    assert b"".join(x or b"" for x in expected.elements) == to_bytes([1, 5, 3, 0], F32)


# ---- invalid arguments -----------------------------------------------------------------------------------------------

VALID = make_case(Method.SUM, F32, [1.0, 2.0, 3.0], [4.0, 5.0, 6.0])
UNKNOWN = DType("F128", 4, "float", "", 9)

INVALID_CASES = [
    (replace(VALID, method=6), "unknown merge method"),
    (replace(VALID, method=-1), "unknown merge method"),
    (replace(VALID, dtype=UNKNOWN), "unknown dtype"),
    (replace(VALID, out_dtype=replace(UNKNOWN, code=-1)), "unknown dtype"),
    (replace(VALID, inputs=VALID.inputs * 129, weights=(1,) * 258), "expected 1 to 256 inputs"),
    (replace(VALID, weights=(1,)), "expected one weight per input"),
    (
        replace(VALID, inputs=(VALID.inputs[0], VALID.inputs[1][:-4])),
        "expected each input to have as many elements as `out`",
    ),
    (replace(VALID, dtype=F64), "expected each input to have as many elements as `out`"),
    (replace(VALID, weights=(1, 0)), r"expected weights between 1 and 2\*\*28"),
    (replace(VALID, weights=(1, -5)), r"expected weights between 1 and 2\*\*28"),
    (replace(VALID, weights=(1, 1 + MAX_WEIGHT)), r"expected weights between 1 and 2\*\*28"),
    (replace(VALID, weights=(1, MAX_WEIGHT - 1)), r"weights \+ divisor <= 2\*\*28"),
    (replace(VALID, divisor=0), r"weights \+ divisor <= 2\*\*28"),
    (replace(VALID, divisor=MAX_WEIGHT - 1), r"weights \+ divisor <= 2\*\*28"),
    (replace(VALID, divisor=(1 << 63) - 1), r"weights \+ divisor <= 2\*\*28"),
    (replace(VALID, base=VALID.inputs[0] + b"\0"), "expected `base` to have as many elements as `out`"),
    (replace(VALID, mask=b"\1\1"), "expected one mask byte per coordinate"),
]


@by_implementation
@pytest.mark.parametrize(("case", "message"), INVALID_CASES)
def test_rejects_invalid_arguments(implementation: str, case: MergeCase, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        combine(implementation, case)


@by_implementation
def test_rejects_no_inputs_and_partial_elements(implementation: str) -> None:
    with pytest.raises(ValueError, match="the size of `out` is not a multiple of its dtype size"):
        combine(implementation, VALID, num_out_bytes=11)
    with pytest.raises(ValueError, match="expected 1 to 256 inputs"):
        combine(implementation, replace(VALID, inputs=(), weights=()), num_out_bytes=12)


def test_rejects_integer_dtypes() -> None:
    out = np.zeros(4, np.uint8)
    with pytest.raises(ValueError, match="expected a float dtype, got I32"):
        kernels.combine(Method.SUM, [out], dtype=ALL_DTYPES["I32"], out=out, out_dtype=F32, weights=[1])


# ---- reproducibility -------------------------------------------------------------------------------------------------


def make_golden_case(method: Method, dtype: DType, out_dtype: DType) -> MergeCase:
    """Build a case without overflow. It uses only integer arithmetic, so it is identical on every machine."""
    layout = oracle.LAYOUTS[dtype.name]
    size = 1003
    width = dtype.size_bytes

    def data(slot: int) -> bytes:
        result = []
        for index in range(size):
            bits = (index * 5 + slot) * 0x9E3779B97F4A7C15 % (1 << 64) >> 7
            field = layout.bias - bits % 6
            code = field << layout.fraction_bits | bits // 64 % (1 << layout.fraction_bits)
            sign = oracle.sign_bit(dtype) * (bits >> 41 & 1)
            result.append((0 if bits >> 50 & 3 == 0 else code | sign).to_bytes(width, "little"))
        return b"".join(result)

    return MergeCase(
        method=method,
        dtype=dtype,
        out_dtype=out_dtype,
        inputs=tuple(data(slot) for slot in range(5)),
        weights=(1, 2, 70_001, 123_457, 3),
        divisor=200_000,
        base=data(5) if method % 2 else None,
        mask=bytes(index % 5 == 0 for index in range(size)) if method % 3 == 0 else None,
    )


@by_implementation
def test_golden_bytes(implementation: str) -> None:
    hasher = blake3()
    for method in Method:
        for dtype in FLOATS:
            for out_dtype in (dtype, BF16):
                data, stats = combine(implementation, make_golden_case(method, dtype, out_dtype))
                assert stats.first_overflow == -1
                hasher.update(data)
                hasher.update(struct.pack("<3q", stats.active, stats.nonzero, stats.underflowed))
    assert hasher.hexdigest() == "fb5d7e0c7a2c9769722f0d13f7751540a8a0b45785900037741b2efee7721197"


@by_implementation
def test_flush_to_zero_mode_does_not_affect_results(implementation: str) -> None:
    """Calling `torch.set_flush_denormal` must not change the result."""
    case = make_case(Method.MEAN, F16, inputs=(b"\x03\x00\x01\x80", b"\x05\x00\x01\x80"), weights=(1, 1))
    expected = combine(implementation, case)
    assert expected[0] == b"\x04\x00\x01\x80"
    if not torch.set_flush_denormal(True):
        pytest.skip("this CPU cannot flush subnormals")
    try:
        assert combine(implementation, case) == expected
    finally:
        torch.set_flush_denormal(False)
