"""Tests for `TrainConfig` and its learning-rate schedule."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.errors import InvalidData
from spikemesh.lm.train import TrainConfig


def test_train_config_round_trip_and_validation() -> None:
    train_config = TrainConfig(learning_rate=0.01, budget_tokens=3)
    assert TrainConfig.from_dict(train_config.to_dict()) == train_config
    attacks: list[dict[str, object]] = [
        {"learning_rate": float("inf")},
        {"learning_rate": "fast"},
        {"budget_tokens": 0},
        {"budget_tokens": 1.5},
        {"batch_size": 1 << 16, "seq_len": 1 << 16},
        {"batch_size": 1 << 70},
        {"muon_step_rms": 1.5},
        {"optimizer": "adam"},
    ]
    for values in attacks:
        with pytest.raises(InvalidData):
            TrainConfig.from_dict(values)


def test_learning_rate_warms_up_stays_constant_and_decays() -> None:
    train_config = TrainConfig(learning_rate=0.1, warmup_steps=10, decay_ratio=0.2, min_lr_ratio=0.02)
    lrs = list(train_config.iter_lrs(100))
    assert lrs[:10] == pytest.approx([0.01 * step for step in range(1, 11)])
    assert lrs[9:81] == pytest.approx([0.1] * 72)
    assert all(earlier > later for earlier, later in pairwise(lrs[81:]))
    assert train_config.compute_lr(1.0, lrs[-1]) == train_config.compute_lr(1.5, lrs[-1]) == pytest.approx(0.002)


@pytest.mark.parametrize("budget_tokens", [10**6, 10**12])
def test_new_workers_warmup_does_not_depend_on_the_length_of_the_run(budget_tokens: int) -> None:
    """A new key's warmup does not grow with the run."""
    train_config = TrainConfig(budget_tokens=budget_tokens)
    lr = 0.0
    for _ in range(train_config.warmup_steps):
        assert lr < train_config.learning_rate
        lr = train_config.compute_lr(0.3, lr)
    assert lr == pytest.approx(train_config.learning_rate)


@given(st.lists(st.floats(0, 1)), st.floats(0, 1))
def test_learning_rate_never_rises_faster_than_the_warmup(progresses: list[float], decay_ratio: float) -> None:
    """Progress jumps back when the budget is raised, or when updates are removed."""
    train_config = TrainConfig(warmup_steps=4, decay_ratio=decay_ratio)
    last_lr = 0.0
    for progress in progresses:
        lr = train_config.compute_lr(progress, last_lr)
        assert 0 < lr <= min(train_config.learning_rate, last_lr + train_config.learning_rate / 4)
        last_lr = lr
