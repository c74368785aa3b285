"""Tests for `TrainConfig` and its learning-rate schedule."""

from __future__ import annotations

from itertools import pairwise

import pytest

from spikemesh.errors import InvalidData
from spikemesh.lm.train import TrainConfig


def test_train_config_round_trip_and_validation() -> None:
    train_config = TrainConfig(learning_rate=0.01, num_rounds=3)
    assert TrainConfig.from_dict(train_config.to_dict()) == train_config
    attacks: list[dict[str, object]] = [
        {"learning_rate": float("inf")},
        {"learning_rate": "fast"},
        {"num_rounds": 0},
        {"num_rounds": 1.5},
        {"batch_size": 1 << 16, "seq_len": 1 << 16},
        {"batch_size": 1 << 70},
        {"moment_bits": 16},
        {"optimizer": "adam"},
    ]
    for values in attacks:
        with pytest.raises(InvalidData):
            TrainConfig.from_dict(values)


def test_learning_rate_warms_up_then_decays() -> None:
    train_config = TrainConfig(learning_rate=0.1, warmup_ratio=0.1, min_lr_ratio=0.02)
    lrs = [train_config.lr_at(p / 100) for p in range(101)]
    assert lrs[0] == 0 and lrs.index(max(lrs)) == 10
    assert lrs[100] == pytest.approx(0.002) and train_config.lr_at(1.5) == lrs[100]
    assert all(a >= b for a, b in pairwise(lrs[10:]))


def test_late_worker_has_its_own_warmup() -> None:
    train_config = TrainConfig(learning_rate=0.1, warmup_ratio=0.1)
    late = [train_config.lr_at(0.6 + own, own) for own in (0.0, 0.05, 0.1, 0.2)]
    others = [train_config.lr_at(0.6 + own) for own in (0.0, 0.05, 0.1, 0.2)]
    assert late[0] == 0.0
    assert late[1] == pytest.approx(others[1] / 2)
    assert late[2:] == others[2:]
