"""Test every implementation of `scan` against the exact oracle."""

from __future__ import annotations

import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import spikemesh.kernels as kernels
from spikemesh.kernels import ALL_DTYPES, DType
from spikemesh.kernels.merge.combine import ScanResult
from tests.kernels.implementations import COMPILED, scan
from tests.kernels.merge import oracle
from tests.kernels.merge.strategies import FLOATS, merge_cases

pytestmark = pytest.mark.filterwarnings("error")

by_implementation = pytest.mark.parametrize("implementation", COMPILED)
by_dtype = pytest.mark.parametrize("dtype", FLOATS, ids=lambda dtype: dtype.name)


@pytest.mark.long
@by_dtype
@settings(max_examples=40)
@given(data=st.data())
def test_matches_oracle_for_every_dtype(dtype: DType, data: st.DataObject) -> None:
    sample = data.draw(merge_cases(dtype=dtype, max_inputs=1)).inputs[0] * data.draw(st.sampled_from([1, 1, 29]))
    for name in COMPILED:
        assert scan(name, sample, dtype) == oracle.scan(sample, dtype)


@pytest.mark.long
@by_dtype
@by_implementation
def test_every_bit_pattern_of_small_dtypes(implementation: str, dtype: DType) -> None:
    bits = 8 * dtype.size_bytes
    sample = range(1 << bits) if bits <= 16 else range(0, 1 << bits, (1 << bits) // 9973)
    data = b"".join(code.to_bytes(dtype.size_bytes, "little") for code in sample)
    assert scan(implementation, data, dtype) == oracle.scan(data, dtype)


@by_implementation
def test_input_longer_than_one_block(implementation: str) -> None:
    values = np.zeros((1 << 15) + 3, np.float32)
    values[1000::7] = 0.5
    values[[-1, 5]] = -3, 8
    values[[6, -2]] = np.nan, np.inf
    result = scan(implementation, values.tobytes(), ALL_DTYPES["F32"])
    assert result == (np.count_nonzero(values), 2, -3.0, 8.0)


@by_dtype
@by_implementation
def test_bounds_are_zero_without_finite_values(implementation: str, dtype: DType) -> None:
    nan = (oracle.sign_bit(dtype) - 1).to_bytes(dtype.size_bytes, "little")
    assert scan(implementation, b"", dtype) == (0, 0, 0.0, 0.0)
    assert scan(implementation, nan * 9, dtype) == (9, 9, 0.0, 0.0)


@by_dtype
@by_implementation
def test_negative_zero_becomes_positive_zero(implementation: str, dtype: DType) -> None:
    minus_zero = oracle.sign_bit(dtype).to_bytes(dtype.size_bytes, "little")
    nonzero, non_finite, smallest, largest = scan(implementation, minus_zero * 9, dtype)
    assert (nonzero, non_finite) == (0, 0)
    assert math.copysign(1, smallest) == math.copysign(1, largest) == 1


@by_implementation
def test_rejects_invalid_arguments(implementation: str) -> None:
    for data, dtype in ((bytes(7), ALL_DTYPES["F32"]), (bytes(8), DType("F128", 4, "float", "", 6))):
        with pytest.raises(ValueError, match="expected a whole number of elements of a known dtype"):
            scan(implementation, data, dtype)


def test_public_wrapper() -> None:
    data = np.array([0, -2.5, np.nan, 4], np.float16).view(np.uint8)
    assert kernels.scan(data, ALL_DTYPES["F16"]) == ScanResult(nonzero=3, non_finite=1, smallest=-2.5, largest=4.0)
    with pytest.raises(ValueError, match="expected a float dtype, got BOOL"):
        kernels.scan(data, ALL_DTYPES["BOOL"])
