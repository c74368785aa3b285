"""Tests for the size and duration formatters and the loss conversion."""

from __future__ import annotations

import math

import pytest

from spikemesh.utils.units import format_bytes, format_duration, nats_to_bits


@pytest.mark.parametrize(
    ("num_bytes", "expected"),
    [(0, "0 B"), (999, "999 B"), (1234, "1.23 kB"), (999_600, "1.00 MB"), (45.6e6, "45.6 MB"), (2e15, "2000 TB")],
)
def test_format_bytes(num_bytes: float, expected: str) -> None:
    assert format_bytes(num_bytes) == expected


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [(-3, "0 s"), (5, "5 s"), (59.6, "1 min 00 s"), (7500, "2 h 05 min"), (76 * 3600, "3 d 04 h"), (math.inf, "–")],
)
def test_format_duration(seconds: float, expected: str) -> None:
    assert format_duration(seconds) == expected


def test_uniform_distribution_over_bytes_costs_eight_bits() -> None:
    assert nats_to_bits(math.log(256)) == pytest.approx(8)
