"""Tests for the length of a round, and for the most tokens that an update may claim."""

from __future__ import annotations

import pytest

from spikemesh.public.limits import compute_max_update_tokens
from spikemesh.swarm.crdt.aggregates import compute_default_round_s, estimate_delta_bytes


def test_a_round_is_as_short_as_the_daily_traffic_permits_but_leaves_time_to_train() -> None:
    num_rounds = 86_400 / compute_default_round_s(10**9, num_aggregators=3)
    assert num_rounds * 3 * estimate_delta_bytes(10**9, 0.15) == pytest.approx(24e9)
    assert compute_default_round_s(1000, num_aggregators=3) == 2


@pytest.mark.parametrize(("budget_tokens", "expected"), [(10**12, 4_000_000), (64_000, 1000), (640, 100)])
def test_a_claim_is_limited_by_the_fastest_card_and_by_the_budget(budget_tokens: int, expected: int) -> None:
    assert compute_max_update_tokens(10**9, round_s=60, budget_tokens=budget_tokens, round_tokens=100) == expected
