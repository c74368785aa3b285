"""A vector in 16 bits keeps its values, and loses no small addends on average."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.public.screening.short_vector import GROUP_SIZE, MAX_UNITS, ShortVector


@given(st.integers(1, 700), st.integers(-30, 30), st.integers(0, 700), st.integers(0, 700))
def test_any_slice_is_within_one_unit(size: int, exponent: int, start: int, stop: int) -> None:
    rng = np.random.default_rng(size)
    values = rng.standard_normal(size, np.float32) * np.float32(10.0**exponent)
    values[::5] = 0
    short = ShortVector.from_vector(values)
    assert short[start:stop].dtype == np.float32 and not short[:][::5].any()
    unit = np.abs(values).max() / MAX_UNITS
    np.testing.assert_allclose(short[start:stop], values[start:stop], rtol=0, atol=1.02 * unit)


@pytest.mark.parametrize("addend", [0.01, -0.01])
def test_addends_far_below_one_unit_add_up(addend: float) -> None:
    values = np.full(16 * GROUP_SIZE, MAX_UNITS / 2, np.float32)
    values[::GROUP_SIZE] = MAX_UNITS
    is_added = values < MAX_UNITS
    short = ShortVector.from_vector(values)
    for _ in range(300):
        short[:] = short[:] + np.float32(addend) * is_added
    assert (short[:] - values)[is_added].mean() == pytest.approx(300 * addend, rel=0.1)


def test_large_values_leave_other_groups_their_precision() -> None:
    values = np.repeat(np.array([1e6, 1e-6], np.float32), GROUP_SIZE)
    np.testing.assert_allclose(ShortVector.from_vector(values)[:], values, rtol=1e-4)


def test_part_of_a_group_cannot_be_written() -> None:
    with pytest.raises(ValueError, match="whole groups"):
        ShortVector(1000)[:10] = np.ones(10, np.float32)
