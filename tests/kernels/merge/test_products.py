"""Test that every implementation of `add_products` gives the same bytes as exact fractions."""

from __future__ import annotations

from fractions import Fraction
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from spikemesh.kernels import ALL_DTYPES, DType, LowRankFactors, add_products
from spikemesh.kernels.merge.products import ProductStats
from tests.kernels.implementations import ALL, using
from tests.kernels.merge import oracle
from tests.kernels.merge.strategies import FLOATS

F32, BF16, F64 = (ALL_DTYPES[name] for name in ("F32", "BF16", "F64"))
by_dtype = pytest.mark.parametrize("dtype", FLOATS, ids=lambda dtype: dtype.name)
PALETTES = ("normal", "few bits", "far apart", "zeros")


def sample_values(rng: np.random.Generator, palette: str, shape: tuple[int, ...]) -> np.ndarray[Any, Any]:
    """Sample values whose sums hit rounding ties, cancel, or need the full width of a big integer."""
    if palette == "few bits":  # ties
        return rng.choice([-2.0, -1.0, -0.5, 0.0, 0.5, 1.0, 1.5], shape)
    if palette == "far apart":
        return rng.standard_normal(shape) * 2.0 ** rng.integers(-60, 60, shape)
    if palette == "zeros":
        return rng.standard_normal(shape) * (rng.random(shape) < 0.2)
    return rng.standard_normal(shape)


def to_bytes(values: np.ndarray[Any, Any], dtype: DType) -> np.ndarray[Any, np.dtype[np.uint8]]:
    limit = oracle.max_finite(dtype) / 4
    representable = [
        oracle.round_to_dtype(Fraction(x), dtype) if abs(Fraction(x)) < limit else Fraction(0) for x in values.tolist()
    ]
    return np.frombuffer(b"".join(oracle.encode_one(x, dtype) for x in representable), np.uint8)


def compute_expected(
    base: bytes, f: LowRankFactors, in_dtype: DType, start: int, out_dtype: DType
) -> list[bytes | None]:
    """Compute the expected bytes of each element with fractions. None marks an overflow."""
    results: list[bytes | None] = []
    columns, width = f.right_KN.shape[1], in_dtype.size_bytes
    for index, x in enumerate(oracle.decode(base, in_dtype)):
        assert x is not None
        row, column = divmod(start + index, columns)
        terms = zip(
            f.weights_K.tolist(),
            f.scales_K.tolist(),
            f.left_MK[row].tolist(),
            f.right_KN[:, column].tolist(),
            strict=True,
        )
        increment = sum((w * Fraction(s) * Fraction(a) * Fraction(b) for w, s, a, b in terms), Fraction()) / f.divisor
        rounded = oracle.round_to_dtype(x + increment, out_dtype)
        if abs(rounded) > oracle.max_finite(out_dtype):
            results.append(None)
        elif increment == 0 and in_dtype == out_dtype:
            results.append(base[index * width : (index + 1) * width])
        else:
            results.append(oracle.encode_one(rounded, out_dtype))
    return results


def run(
    name: str, base: Any, f: LowRankFactors, in_dtype: DType, start: int, out_dtype: DType, *, predict: bool = False
) -> tuple[bytes, bytes, ProductStats]:
    out = np.zeros(len(base) // in_dtype.size_bytes * out_dtype.size_bytes, np.uint8)
    predicted = np.zeros(len(base), np.uint8) if predict else None
    with using(name):
        stats = add_products(base, f, dtype=in_dtype, start=start, out=out, out_dtype=out_dtype, predicted=predicted)
    return out.tobytes(), b"" if predicted is None else predicted.tobytes(), stats


@st.composite
def cases(draw: st.DrawFn, in_dtype: DType) -> tuple[Any, LowRankFactors, int, DType]:
    rng = np.random.default_rng(draw(st.integers(0, 2**32 - 1)))
    rows, terms, columns = draw(st.integers(1, 5)), draw(st.integers(0, 70)), draw(st.integers(1, 29))
    factor_dtype = draw(st.sampled_from([np.float32, np.float64]))
    left = sample_values(rng, draw(st.sampled_from(PALETTES)), (rows, terms)).astype(factor_dtype)
    right = sample_values(rng, draw(st.sampled_from(PALETTES)), (terms, columns)).astype(factor_dtype)
    start = draw(st.integers(0, rows * columns - 1))
    size = draw(st.integers(1, rows * columns - start))
    base = to_bytes(sample_values(rng, draw(st.sampled_from(PALETTES)), (size,)), in_dtype)
    factors = LowRankFactors(
        left_MK=left,
        right_KN=right,
        weights_K=rng.integers(-9, 10, terms),
        scales_K=rng.choice([0.5, 1.0, 2.0, 16 / 12, 8 / 3**0.5], terms),
        divisor=draw(st.sampled_from([1, 1, 2, 3, 10, 1 << 28])),
        right_max_K=np.abs(right).max(axis=1, initial=0).astype(np.float64),
    )
    return base, factors, start, draw(st.sampled_from([in_dtype, F32, BF16]))


@by_dtype
@settings(max_examples=15, deadline=None)
@given(data=st.data())
def test_the_sum_of_products_is_exact_and_rounded_once(dtype: DType, data: st.DataObject) -> None:
    base, factors, start, out_dtype = data.draw(cases(dtype))
    reference_bytes = compute_expected(base.tobytes(), factors, dtype, start, out_dtype)
    for name in ALL:
        out, _, stats = run(name, base, factors, dtype, start, out_dtype)
        actual = [out[offset : offset + out_dtype.size_bytes] for offset in range(0, len(out), out_dtype.size_bytes)]
        assert [
            g if w is not None else None for g, w in zip(actual, reference_bytes, strict=True)
        ] == reference_bytes, name
        assert stats.first_overflow == next((offset for offset, w in enumerate(reference_bytes) if w is None), -1), name
        assert stats.first_nonfinite == -1


@by_dtype
@settings(max_examples=8, deadline=None)
@given(data=st.data())
def test_prediction_equals_subtracting_the_update(dtype: DType, data: st.DataObject) -> None:
    base, factors, start, out_dtype = data.draw(cases(dtype))
    if None in compute_expected(base.tobytes(), factors, dtype, start, out_dtype):
        return
    negated = LowRankFactors(**{**vars(factors), "weights_K": -factors.weights_K})
    predictions = set()
    for name in ALL:
        out, predicted, _ = run(name, base, factors, dtype, start, out_dtype, predict=True)
        again, _, _ = run(name, np.frombuffer(out, np.uint8), negated, out_dtype, start, dtype)
        assert predicted == again, name
        predictions.add(predicted)
    assert len(predictions) == 1


@pytest.mark.parametrize("name", ALL)
def test_zero_update_preserves_bits(name: str) -> None:
    base = np.array([-0.0, 1.5, -0.0, 2.0], np.float32).view(np.uint8)
    factors = LowRankFactors(
        left_MK=np.array([[1.0, 1.0], [0.0, 0.0]], np.float32),
        right_KN=np.array([[3.0, 1.0], [-3.0, 1.0]], np.float32),
        weights_K=np.ones(2, np.int64),
        scales_K=np.ones(2),
        divisor=1,
        right_max_K=np.array([3.0, 1.0]),
    )
    out, _, _ = run(name, base, factors, F32, 0, F32)
    assert out == np.array([-0.0, 3.5, -0.0, 2.0], np.float32).tobytes()


@pytest.mark.parametrize("name", ALL)
def test_reports_nonfinite_inputs_and_overflow(name: str) -> None:
    factors = LowRankFactors(
        left_MK=np.full((1, 1), 2.0**100, np.float32),
        right_KN=np.array([[0.0, 0.0, 2.0**28]], np.float32),
        weights_K=np.ones(1, np.int64),
        scales_K=np.ones(1),
        divisor=1,
        right_max_K=np.full(1, 2.0**28),
    )
    base = np.array([0.0, np.nan, 1.0], np.float32).view(np.uint8)
    _, _, stats = run(name, base, factors, F32, 0, F32)
    assert stats.first_nonfinite == 1
    _, _, stats = run(name, np.zeros(12, np.uint8), factors, F32, 0, F32)
    assert (stats.first_nonfinite, stats.first_overflow) == (-1, 2)


@pytest.mark.parametrize("name", ALL)
def test_rejects_invalid_sizes_and_divisor(name: str) -> None:
    factors = LowRankFactors(
        left_MK=np.ones((2, 1), np.float32),
        right_KN=np.ones((1, 3), np.float32),
        weights_K=np.ones(1, np.int64),
        scales_K=np.ones(1),
        divisor=1,
        right_max_K=np.ones(1),
    )
    with pytest.raises(ValueError, match="expected a left factor"):
        run(name, np.zeros(28, np.uint8), factors, F32, 0, F32)
    with pytest.raises(ValueError, match="divisor"):
        run(name, np.zeros(24, np.uint8), LowRankFactors(**{**vars(factors), "divisor": 0}), F32, 0, F32)


@pytest.mark.parametrize("dtype", FLOATS, ids=lambda dtype: dtype.name)
def test_overflowing_error_bound_falls_back_to_exact_sum(dtype: DType) -> None:
    factors = LowRankFactors(
        left_MK=np.ones((1, 1), np.float32),
        right_KN=np.array([[0.0, 1.0, 2.0**120]], np.float32),
        weights_K=np.ones(1, np.int64),
        scales_K=np.array([2.0**900]),
        divisor=1,
        right_max_K=np.full(1, 2.0**120),
    )
    base = to_bytes(np.array([1.0]), dtype)
    for name in ALL:
        out, _, stats = run(name, base, factors, dtype, 0, dtype)
        assert (out, stats.first_overflow) == (base.tobytes(), -1)
