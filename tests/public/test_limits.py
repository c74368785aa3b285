"""Tests for the most tokens that an update may claim."""

from __future__ import annotations

import pytest

from spikemesh.public.limits import compute_max_update_tokens


@pytest.mark.parametrize(("budget_tokens", "expected"), [(10**12, 4_000_000), (64_000, 1000), (640, 100)])
def test_a_claim_is_limited_by_the_fastest_card_and_by_the_budget(budget_tokens: int, expected: int) -> None:
    assert compute_max_update_tokens(10**9, round_s=60, budget_tokens=budget_tokens, round_tokens=100) == expected
