"""The outer step follows its four equations, and nothing that is not sent is lost faster than the decay says."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.errors import InvalidData
from spikemesh.outer import OuterState, contribution_weight
from spikemesh.outer.step import Trend
from spikemesh.train import TrainConfig

GRID = -26


def random_progress(seed: int, size: int = 1000) -> np.ndarray:
    return (np.random.default_rng(seed).standard_normal(size) * 0.05).astype(np.float32)


def test_sent_and_error_add_up_to_what_was_carried() -> None:
    recipe, state = TrainConfig(), OuterState.zero(1000)
    for seed in range(5):
        progress = random_progress(seed)
        momentum, error = state.momentum.copy(), state.error.copy()
        delta = state.step(progress.copy(), recipe, GRID)
        np.testing.assert_allclose(state.momentum, np.float32(recipe.momentum) * momentum + progress, rtol=1e-6)
        sent = np.zeros(1000, np.float32)
        sent[delta.indices] = delta.values(GRID)
        np.testing.assert_allclose(sent + state.error, 0.95 * error + state.momentum, atol=1e-6)
        assert len(delta.indices) == 250 and delta.codebook.name == "topk"


@pytest.mark.parametrize(("num_authors", "gain"), [(1, 1.0), (2, 1.5), (4, 2.5), (100, 2.5)])
def test_a_trend_lengthens_what_lasts_and_not_what_swings(num_authors: int, gain: float) -> None:
    recipe, state = TrainConfig(momentum=0.0, trend_gain=6.0, sent_density=1.0, error_decay=0.0), OuterState.zero(2)
    for number in range(101):
        progress = np.array([1, (-1) ** number], np.float32) / 100
        delta = state.step(progress, recipe, GRID, trend=Trend.at(recipe, 0.5, num_authors))
    lasting, swinging = 100 * (delta.values(GRID) + state.error)
    assert lasting == pytest.approx(gain, rel=1e-3) and swinging == pytest.approx(1, abs=0.08)


def test_a_trend_ends_with_the_learning_rate_and_excludes_momentum() -> None:
    assert Trend.at(TrainConfig(momentum=0.0, trend_gain=6.0, final_rate_scale=0.0), 1.0, 4) == Trend(0, 0)
    with pytest.raises(ValueError, match="momentum or trend_gain"):
        TrainConfig(trend_gain=6.0)


def test_with_all_sent_and_no_momentum_the_sum_follows_the_progress() -> None:
    recipe = replace(TrainConfig(), sent_density=1.0, momentum=0.0, error_decay=1.0)
    state, total, wanted = OuterState.zero(300), np.zeros(300), np.zeros(300)
    for seed in range(20):
        progress = random_progress(seed, 300)
        delta = state.step(progress.copy(), recipe, GRID)
        assert delta.codebook.name == "dense"
        total[delta.indices] += delta.values(GRID)
        wanted += progress
    assert np.abs(total - wanted).max() < 0.02 * np.abs(wanted).max(), "quantisation errors do not accumulate"


def test_progress_beyond_the_grid_is_sent_in_parts() -> None:
    progress = np.full(64, 5.0, np.float32)
    recipe = replace(TrainConfig(), momentum=0.0, error_decay=1.0, sent_density=1.0)
    state, total = OuterState.zero(64), np.zeros(64)
    for number in range(8):
        delta = state.step(progress * (number == 0), recipe, GRID)
        total[delta.indices] += delta.values(GRID)
    np.testing.assert_allclose(total, 5.0, rtol=0.01)


@given(st.integers(1, 1000), st.floats(0, 100), st.floats(0, 2))
def test_weights_are_in_range_and_fall_with_authors_and_staleness(n: int, staleness: float, power: float) -> None:
    recipe = replace(TrainConfig(), weight_power=power)
    weight = contribution_weight(recipe, n, staleness)
    assert 1 <= contribution_weight(recipe, n + 1, staleness + 1) <= weight <= 4096


def test_known_weights() -> None:
    average, root = replace(TrainConfig(), weight_power=1.0), replace(TrainConfig(), weight_power=0.5)
    assert contribution_weight(average, 4, 0) == 1024
    assert contribution_weight(average, 4, 1) == 512
    assert contribution_weight(root, 4, 0) == 2048
    assert contribution_weight(root, 1, 0) == 4096
    for authors, staleness in ((0, 0.0), (1, -1.0), (1, float("nan"))):
        with pytest.raises(ValueError):
            contribution_weight(average, authors, staleness)


def test_recipe_round_trip_and_refusals() -> None:
    recipe = TrainConfig(learning_rate=0.01, num_rounds=3)
    assert TrainConfig.from_dict(recipe.to_dict()) == recipe
    attacks: list[dict[str, object]] = [
        {"learning_rate": float("inf")},
        {"learning_rate": "fast"},
        {"num_rounds": 0},
        {"num_rounds": 1.5},
        {"batch_size": 1 << 16, "num_tokens": 1 << 16},
        {"batch_size": 1 << 70},
        {"optimizer": "adam"},
    ]
    for values in attacks:
        with pytest.raises(InvalidData):
            TrainConfig.from_dict(values)


def test_the_rate_rises_then_falls() -> None:
    recipe = TrainConfig(learning_rate=0.1, warmup=0.1, final_rate_scale=0.02)
    rates = [recipe.rate_at(p / 100) for p in range(101)]
    assert rates[0] == 0 and rates.index(max(rates)) == 10
    assert rates[100] == pytest.approx(0.002) and recipe.rate_at(1.5) == rates[100]
    assert all(a >= b for a, b in pairwise(rates[10:]))


def test_a_latecomer_warms_up_on_its_own() -> None:
    recipe = TrainConfig(learning_rate=0.1, warmup=0.1)
    late = [recipe.rate_at(0.6 + own, own) for own in (0.0, 0.05, 0.1, 0.2)]
    others = [recipe.rate_at(0.6 + own) for own in (0.0, 0.05, 0.1, 0.2)]
    assert late[0] == 0.0
    assert late[1] == pytest.approx(others[1] / 2)
    assert late[2:] == others[2:]


def test_tensors_that_learn_in_small_steps_are_sent_as_often() -> None:
    """Two tensors that moved alike, but for their learning rates, and one that does not learn at all."""
    moved = random_progress(3, 1000)
    progress = np.concatenate([moved, moved / 8, np.zeros(100, np.float32)])
    state = OuterState.zero(2100)
    delta = state.step(progress.copy(), TrainConfig(), GRID, [(1000, 2.0), (1000, 0.25), (100, 0.0)])
    first, second = (delta.indices[(delta.indices // 1000) == number] % 1000 for number in (0, 1))
    assert abs(len(first) - len(second)) <= 1 and len(set(first) ^ set(second)) <= 1
    alike = OuterState.zero(2100).step(progress.copy(), TrainConfig(), GRID)
    assert (alike.indices < 1000).mean() > 0.9
