"""Tests for the most tokens that an update may claim."""

from __future__ import annotations

import pytest

from spikemesh.public.limits import MAX_CLAIM, compute_max_update_tokens


@pytest.mark.parametrize(("budget_tokens", "expected"), [(64_000, 1000), (640, 100), (10**15, MAX_CLAIM)])
def test_a_claim_is_limited_by_the_budget(budget_tokens: int, expected: int) -> None:
    limit = compute_max_update_tokens(budget_tokens=budget_tokens, round_tokens=100)
    assert limit == expected
