"""The search for the tokens with which one worker equals a swarm. `models/trials` has the test of a whole rehearsal."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.lm.emulation.rehearsal import LoneTokens, find_lone_tokens

STEP_TOKENS = 128


def measure(num_tokens: float) -> float:
    return 10 - 0.3 * math.log(num_tokens)


@given(st.integers(4, 10_000), st.floats(0.001, 0.999))
def test_known_curve_is_inverted(budget_steps: int, position: float) -> None:
    num_tokens = STEP_TOKENS * (1.5 * budget_steps) ** position
    found = find_lone_tokens(measure, measure(num_tokens), budget_steps, STEP_TOKENS)
    assert found == (pytest.approx(num_tokens), "about")


def test_loss_beyond_the_curve_gives_a_bound() -> None:
    assert find_lone_tokens(measure, 0.0, 100, STEP_TOKENS) == LoneTokens(200 * STEP_TOKENS, "at least")
    assert find_lone_tokens(measure, 20.0, 100, STEP_TOKENS) == LoneTokens(STEP_TOKENS, "at most")
