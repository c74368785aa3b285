"""Tests for the outer step's equations and for contribution weights."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.outer import OuterConfig, OuterState
from spikemesh.outer.step import EmaCoefficients, compute_contribution_weight
from spikemesh.train import TrainConfig

EXPONENT = -26


def random_update(seed: int, size: int = 1000) -> np.ndarray:
    return (np.random.default_rng(seed).standard_normal(size) * 0.05).astype(np.float32)


def test_sent_plus_error_equals_pending_update() -> None:
    config, state = OuterConfig(), OuterState.zero(1000)
    for seed in range(5):
        local_update = random_update(seed)
        momentum, error = state.momentum.copy(), state.error.copy()
        delta = state.step(local_update.copy(), config, EXPONENT)
        np.testing.assert_allclose(
            state.momentum, np.float32(config.outer_momentum) * momentum + local_update, rtol=1e-6
        )
        sent = np.zeros(1000, np.float32)
        sent[delta.indices] = delta.dequantize(EXPONENT)
        np.testing.assert_allclose(sent + state.error, 0.95 * error + state.momentum, atol=1e-6)
        assert len(delta.indices) == 250 and delta.codebook.name == "topk"


@pytest.mark.parametrize(("num_authors", "gain"), [(1, 1.0), (2, 1.5), (4, 2.5), (100, 2.5)])
def test_ema_amplifies_constant_but_not_oscillating_updates(num_authors: int, gain: float) -> None:
    config, state = (
        OuterConfig(outer_momentum=0.0, update_ema_gain=6.0, topk_fraction=1.0, error_decay=0.0),
        OuterState.zero(2),
    )
    for number in range(101):
        local_update = np.array([1, (-1) ** number], np.float32) / 100
        delta = state.step(
            local_update,
            config,
            EXPONENT,
            ema=EmaCoefficients.for_round(config, 0.5, TrainConfig().lr_decay_at(0.5), num_authors),
        )
    constant, oscillating = 100 * (delta.dequantize(EXPONENT) + state.error)
    assert constant == pytest.approx(gain, rel=1e-3) and oscillating == pytest.approx(1, abs=0.08)


def test_ema_vanishes_with_learning_rate_and_excludes_momentum() -> None:
    assert EmaCoefficients.for_round(
        OuterConfig(outer_momentum=0.0, update_ema_gain=6.0), 1.0, 0.0, 4
    ) == EmaCoefficients(0, 0)
    with pytest.raises(ValueError, match="momentum or update_ema_gain"):
        OuterConfig(update_ema_gain=6.0)


def test_error_feedback_cancels_quantization_error() -> None:
    config = OuterConfig(topk_fraction=1.0, outer_momentum=0.0, error_decay=1.0)
    state, total, expected = OuterState.zero(300), np.zeros(300), np.zeros(300)
    for seed in range(20):
        local_update = random_update(seed, 300)
        delta = state.step(local_update.copy(), config, EXPONENT)
        assert delta.codebook.name == "dense"
        total[delta.indices] += delta.dequantize(EXPONENT)
        expected += local_update
    assert np.abs(total - expected).max() < 0.02 * np.abs(expected).max(), "quantization errors do not accumulate"


def test_oversized_update_is_sent_over_several_rounds() -> None:
    local_update = np.full(64, 5.0, np.float32)
    config = OuterConfig(outer_momentum=0.0, error_decay=1.0, topk_fraction=1.0)
    state, total = OuterState.zero(64), np.zeros(64)
    for number in range(8):
        delta = state.step(local_update * (number == 0), config, EXPONENT)
        total[delta.indices] += delta.dequantize(EXPONENT)
    np.testing.assert_allclose(total, 5.0, rtol=0.01)


@given(st.integers(1, 1000), st.floats(0, 100), st.floats(0, 2))
def test_weights_are_in_range_and_fall_with_authors_and_staleness(n: int, staleness: float, power: float) -> None:
    config = OuterConfig(weight_exponent=power)
    weight = compute_contribution_weight(config, n, staleness)
    assert 1 <= compute_contribution_weight(config, n + 1, staleness + 1) <= weight <= 4096


def test_known_weights() -> None:
    average, root = OuterConfig(weight_exponent=1.0), OuterConfig(weight_exponent=0.5)
    assert compute_contribution_weight(average, 4, 0) == 1024
    assert compute_contribution_weight(average, 4, 1) == 512
    assert compute_contribution_weight(root, 4, 0) == 2048
    assert compute_contribution_weight(root, 1, 0) == 4096
    for authors, staleness in ((0, 0.0), (1, -1.0), (1, float("nan"))):
        with pytest.raises(ValueError):
            compute_contribution_weight(average, authors, staleness)


def test_top_k_is_relative_to_learning_rate() -> None:
    """Two tensors have the same update up to their learning rates, and a third is frozen."""
    base_update = random_update(3, 1000)
    local_update = np.concatenate([base_update, base_update / 8, np.zeros(100, np.float32)])
    state = OuterState.zero(2100)
    delta = state.step(local_update.copy(), OuterConfig(), EXPONENT, [(1000, 2.0), (1000, 0.25), (100, 0.0)])
    first, second = (delta.indices[(delta.indices // 1000) == number] % 1000 for number in (0, 1))
    assert abs(len(first) - len(second)) <= 1 and len(set(first) ^ set(second)) <= 1
    unscaled_delta = OuterState.zero(2100).step(local_update.copy(), OuterConfig(), EXPONENT)
    assert (unscaled_delta.indices < 1000).mean() > 0.9
