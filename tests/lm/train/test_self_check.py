"""Tests of the self-check, by which a trainer withholds its own bad updates, and of the reset that follows it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch

from spikemesh.diloco.outer import ParameterVector
from spikemesh.diloco.outer.result import RoundResult
from spikemesh.errors import UpdateWithheld
from spikemesh.lm.data import TokenizedText, sample_batch
from spikemesh.lm.data.documents import Bytes
from spikemesh.lm.data.stream import INTERLEAVE_STEPS
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import TrainConfig, Trainer
from spikemesh.lm.train.optimizer import InnerOptimizer
from spikemesh.models.spiking.model import initialize
from spikemesh.swarm.codec import WEIGHT_ONE
from testbed.deltas import decode_delta
from tests.lm.train.test_trainer import finish_round, get_live_weights, make_remote_update, round_trip_state

MakeTrainer = Callable[..., Trainer]


def apply_update(theta: np.ndarray, update: RoundResult) -> np.ndarray:
    delta = decode_delta(update.delta, num_coordinates=len(theta))
    merged = theta.copy()
    merged[delta.indices] += delta.dequantize(-26) * np.float32(update.weight / WEIGHT_ONE)
    return merged


def train_round(trainer: Trainer, number: int) -> RoundResult | None:
    """Train a round as a volunteer does. Return its update, or None if it was withheld."""
    config = trainer.train_config
    base = trainer.learner.outer.merged.copy()
    trainer.train(config.inner_steps, number / config.num_updates)
    try:
        update = finish_round(trainer, num_workers=1)
    except UpdateWithheld:
        trainer.learner.reset(base)
        trainer.learner.update_model()
        return None
    trainer.learner.outer.rebase(apply_update(base, update))
    return update


def multiply_learning_rate(monkeypatch: pytest.MonkeyPatch, factor: float) -> None:
    step = InnerOptimizer.step
    monkeypatch.setattr(InnerOptimizer, "step", lambda self, lr: step(self, factor * lr))


@pytest.mark.long
@pytest.mark.parametrize("has_evaluator", [False, True])
@pytest.mark.parametrize("num_rounds", [10, 10_000])
def test_500_times_the_learning_rate_publishes_nothing(
    make_trainer: MakeTrainer,
    train_config: TrainConfig,
    text: Bytes,
    monkeypatch: pytest.MonkeyPatch,
    num_rounds: int,
    has_evaluator: bool,
) -> None:
    """The learning rate is a small fraction of its peak at the end, during warmup, and after each reset."""
    multiply_learning_rate(monkeypatch, 500)
    config = train_config.replace(warmup_steps=max(1, num_rounds // 10)).with_num_updates(num_rounds)
    trainer = make_trainer(train_config=config, held_out=text if has_evaluator else None)
    numbers = sorted({*range(0, num_rounds, num_rounds // 10), 1, num_rounds - 1})
    assert [number for number in numbers if train_round(trainer, number) is not None] == []


@pytest.mark.parametrize("number", [1, 5, 9])
def test_500_times_the_learning_rate_is_withheld_after_honest_rounds(
    make_trainer: MakeTrainer, train_config: TrainConfig, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    trainer = make_trainer(train_config=train_config.with_num_updates(10))
    assert all(train_round(trainer, earlier) for earlier in range(number))
    multiply_learning_rate(monkeypatch, 500)
    assert train_round(trainer, number) is None


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"inner_steps": 1},
        {"learning_rate": 0.07, "inner_steps": 4},
        {"learning_rate": 0.0},
        {"decay_ratio": 1.0, "min_lr_ratio": 0.0},
        {"warmup_steps": 36, "weight_decay": 10.0},
        {"beta1": 0.0, "beta2": 0.999, "inner_steps": 1},
        {"embedding_lr_mult": 20.0, "head_lr_mult": 0.0, "learning_rate": 0.002},
    ],
    ids=str,
)
def test_honest_training_is_never_withheld(
    make_trainer: MakeTrainer, train_config: TrainConfig, text: Bytes, options: dict[str, Any]
) -> None:
    trainer = make_trainer(train_config=train_config.replace(**options).with_num_updates(12), held_out=text)
    assert [number for number in range(12) if train_round(trainer, number) is None] == []


def test_tiny_preset_is_not_withheld(text: Bytes) -> None:
    """A lone worker's first updates are the most harmful honest ones."""
    family, config, outer_config = load_preset("tiny")
    sample = sample_batch(TokenizedText(text, family.tokenizer), seed=1, step=0, batch_size=16, seq_len=64)[:, :-1]
    weights = ParameterVector(initialize(family.config, sample, seed=2))[:]
    trainer = Trainer(family, config, outer_config, weights, text, seed=7, held_out=text)
    assert all(train_round(trainer, number) for number in range(6))


def test_moderate_rise_of_the_loss_is_not_withheld(
    make_trainer: MakeTrainer, text: Bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An honest update can overshoot. A little gradient ascent has the same effect, but does not depend on luck."""
    trainer = make_trainer(held_out=text)
    multiply_learning_rate(monkeypatch, -1)
    update = train_round(trainer, 0)
    assert update is not None and update.loss_change is not None
    assert update.loss_change > 0.1


def test_round_that_spans_a_restart_is_not_withheld(make_trainer: MakeTrainer, train_config: TrainConfig) -> None:
    """The limit must cover the steps before the restart, here all of them."""
    first = make_trainer()
    second = make_trainer()
    first.train(train_config.inner_steps, 0.3)
    second.learner.load_state(round_trip_state(first))
    assert finish_round(second, 1) == finish_round(first, 1)


@pytest.mark.parametrize(("value", "reason"), [(np.nan, "finite"), (np.inf, "finite"), (5.5, "rate explains at most")])
def test_one_broken_row_is_withheld(make_trainer: MakeTrainer, value: float, reason: str) -> None:
    trainer = make_trainer()
    trainer.train(3, 0.3)
    with torch.no_grad():
        trainer.model.embedding.weight[-1] = value
    with pytest.raises(UpdateWithheld, match=reason):
        finish_round(trainer, 1)


@pytest.mark.long
def test_gradient_ascent_is_withheld_only_with_an_evaluator(
    make_trainer: MakeTrainer, train_config: TrainConfig, text: Bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its update has the same scale as an honest one."""
    config = train_config.replace(inner_steps=20, learning_rate=0.07).with_num_updates(4)
    unchecked, checked = (make_trainer(train_config=config, held_out=held_out) for held_out in (None, text))
    assert train_round(unchecked, 0) and train_round(checked, 0)
    multiply_learning_rate(monkeypatch, -1)
    for trainer in (unchecked, checked):
        trainer.train(2 * config.inner_steps, 0.25)
    assert finish_round(unchecked, 1).loss_change is None
    with pytest.raises(UpdateWithheld, match=r"raise the held-out loss .* likely cause"):
        finish_round(checked, 1)


def test_update_reports_the_change_of_loss_that_merging_it_causes(make_trainer: MakeTrainer, text: Bytes) -> None:
    trainer = make_trainer(held_out=text)
    before = trainer.learner.evaluate(trainer.learner.outer.merged)
    base = trainer.learner.outer.merged.copy()
    trainer.train(3, 0.3)
    update = finish_round(trainer, num_workers=2)
    trainer.learner.outer.rebase(apply_update(base, update))
    after = trainer.learner.evaluate(trainer.learner.outer.merged)
    assert before is not None and after is not None and after < before
    assert update.loss_change == pytest.approx(after - before, abs=1e-5)


def test_reset_leaves_no_trace_of_earlier_training(make_trainer: MakeTrainer, train_config: TrainConfig) -> None:
    """Only the position in the data remains. The weights, both optimizers and the neuron states start over."""
    config = train_config.replace(tbptt_sequences=4, warmup_steps=10)
    trainers = [make_trainer(train_config=config) for _ in range(2)]
    theta = trainers[0].learner.outer.merged + make_remote_update(trainers[0], 1)
    for seed, trainer in enumerate(trainers):
        trainer.learner.outer.rebase(theta + 10 * make_remote_update(trainer, seed))
        train_round(trainer, 1)
        trainer.train(INTERLEAVE_STEPS, 0.5)  # The steps after the reset continue the spans of these.
    ParameterVector(trainers[1].model).copy_(np.full_like(theta, np.nan))
    for trainer in trainers:
        trainer.learner.reset(theta)
        trainer.learner.update_model()
        assert trainer.learner.round_steps == 0 and np.array_equal(get_live_weights(trainer), theta)
    for trainer in trainers:
        assert trainer.learner.step == config.inner_steps + INTERLEAVE_STEPS, "it reads new batches"
        trainer.train(1, 0.5)
        assert trainer._last_lr == config.learning_rate / config.warmup_steps, "it warms up again"
        trainer.train(2, 0.5)
    first, second = (finish_round(trainer, 1) for trainer in trainers)
    assert first == second and first.num_tokens == 3 * config.batch_size * config.seq_len
