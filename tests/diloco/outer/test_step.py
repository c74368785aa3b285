"""Tests for the outer step's equations and for the settings that it derives."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.diloco.outer.step import MAX_MOMENTUM, compute_momentum, compute_update_weight
from spikemesh.swarm.codec import WEIGHT_ONE

fractions = st.floats(1e-5, 1)
author_counts = st.integers(1, 100_000)


@given(fractions, author_counts, st.floats(0, 100))
def test_weight_is_in_range_and_falls_with_density_authors_and_staleness(f: float, n: int, staleness: float) -> None:
    weight = compute_update_weight(f, n, staleness)
    for larger in ((min(2 * f, 1), n, staleness), (f, n + 1, staleness), (f, n, staleness + 1)):
        assert 1 <= compute_update_weight(*larger) <= weight <= WEIGHT_ONE


@given(st.integers(1, 2000))
def test_default_updates_never_add_up_to_an_unstable_step(n: int) -> None:
    """If all workers send the same correction, a total weight above 2 would make the error grow."""
    assert n * compute_update_weight(0.25, n) < 2 * WEIGHT_ONE


def test_known_weights() -> None:
    assert compute_update_weight(1.0, 4) == WEIGHT_ONE / 4, "dense updates are averaged"
    assert compute_update_weight(1.0, 4, staleness=4) == WEIGHT_ONE / 4, "a slow worker counts fully"
    assert compute_update_weight(1.0, 4, staleness=9) == WEIGHT_ONE / 8
    assert compute_update_weight(1 / 64, 4) > 2 / 3 * WEIGHT_ONE, "sparse updates are hardly diluted"
    for signers, staleness in ((0, 0.0), (1, -1.0), (1, float("nan"))):
        with pytest.raises(ValueError):
            compute_update_weight(0.25, signers, staleness)


@given(fractions, st.integers(1, 10_000))
def test_lone_worker_has_full_weight_and_no_momentum(f: float, num_rounds: int) -> None:
    assert (compute_update_weight(f, 1), compute_momentum(f, 1, num_rounds)) == (WEIGHT_ONE, 0)


@given(fractions, author_counts, st.integers(1, 10_000))
def test_momentum_is_bounded_and_grows_with_authors_and_rounds(f: float, n: int, num_rounds: int) -> None:
    assert 0 <= compute_momentum(f, n, num_rounds) <= compute_momentum(f, n + 1, num_rounds + 1) <= MAX_MOMENTUM
    assert compute_momentum(f, n, 1) < 0.1
