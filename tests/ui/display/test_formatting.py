"""Tests of number formatting."""

from __future__ import annotations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from spikemesh.ui.display.formatting import format_compact


@given(st.integers(1000, 10**14))
@example(9_996_307)  # Rounding carries into a new digit in these cases.
@example(99_960)
@example(999_600)
def test_a_large_count_has_three_significant_digits(count: int) -> None:
    text = format_compact(count)
    number = text[:-1]
    suffix = text[-1]
    assert len(number.replace(".", "")) == 3
    assert float(number) * 1000 ** " kMGT".index(suffix) == pytest.approx(count, rel=0.005)
