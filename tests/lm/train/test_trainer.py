"""Tests for `Trainer`: rebasing, computing updates, evaluating and resuming."""

from __future__ import annotations

from collections.abc import Callable
from unittest.mock import Mock

import numpy as np
import pytest
import safetensors.numpy
import torch

from spikemesh.diloco.outer import OuterConfig, ParameterVector
from spikemesh.diloco.outer.result import Participation, RoundResult
from spikemesh.diloco.outer.step import compute_update_weight
from spikemesh.errors import InsufficientMemory, InvalidData
from spikemesh.lm.data import TokenizedText, take_eval_sequences
from spikemesh.lm.data.documents import Bytes
from spikemesh.lm.train import TrainConfig, Trainer, evaluate_loss
from spikemesh.public.guest.sending import extract_signs
from spikemesh.public.signs import Selection
from spikemesh.swarm.codec import write_tensors
from testbed.deltas import decode_delta
from tests.lm.train.gru import GruFamily

MakeTrainer = Callable[..., Trainer]
HEAD_NAME = "head.w_out.weight"


def get_adam_state(trainer: Trainer, key: str) -> dict[str, torch.Tensor]:
    """Return one entry of AdamW's state by the name of each parameter that has taken a step."""
    (adam,) = trainer.step.optimizer.optimizers
    return {name: adam.state[values][key] for name, values in trainer.model.named_parameters() if adam.state[values]}


def get_live_weights(trainer: Trainer) -> np.ndarray:
    return ParameterVector(trainer.model)[:]


def round_trip_state(trainer: Trainer) -> dict[str, np.ndarray]:
    """Return the trainer's state after writing it to a file and reading it back."""
    return safetensors.numpy.load(write_tensors(trainer.learner.state()))


def finish_round(trainer: Trainer, num_workers: int) -> RoundResult:
    """End the round and compute its update, as the step hook does."""
    ended = trainer.learner.end_round(Participation(num_workers, staleness=0.0))
    return trainer.learner.compute_update(ended)


def make_remote_update(trainer: Trainer, seed: int) -> np.ndarray:
    rng = np.random.default_rng(seed)
    return (rng.standard_normal(trainer.learner.outer.num_coordinates) * 0.01).astype(np.float32)


def test_compute_update_sends_top_k(make_trainer: MakeTrainer, train_config: TrainConfig) -> None:
    trainer = make_trainer()
    trainer.train(3, 0.1)
    base = trainer.learner.outer.merged.copy()
    local_update = get_live_weights(trainer) - trainer.learner.outer.merged
    update = finish_round(trainer, num_workers=4)
    assert (update.num_tokens, update.weight) == (3 * 4 * 32, compute_update_weight(0.25, 4))
    delta = decode_delta(update.delta, num_coordinates=len(base))
    assert len(delta.indices) == -(-len(base) // 4)
    tensors = trainer.model.config.layout.tensor_specs()
    factors = {"embedding.weight": 2.0} | {t.name: 0.1 for t in tensors if t.name.endswith(".threshold")}
    lr_multipliers = np.repeat([factors.get(t.name, 1.0) for t in tensors], [t.num_coordinates for t in tensors])
    scores = np.abs(local_update) / lr_multipliers
    assert scores[delta.indices].min() >= np.sort(scores)[-len(delta.indices)], "top-k is relative to the learning rate"
    sent_values = delta.dequantize(-26)
    error = np.linalg.norm(sent_values - local_update[delta.indices]) / np.linalg.norm(local_update[delta.indices])
    assert error < 0.1


def test_first_round_uses_swarm_beta1(make_trainer: MakeTrainer, train_config: TrainConfig) -> None:
    trainers = [make_trainer(train_config=train_config.replace(**{name: 0.5})) for name in ("beta1", "swarm_beta1")]
    for trainer in trainers:
        trainer.train(3, 0.0)
    assert finish_round(trainers[0], 4).delta == finish_round(trainers[1], 4).delta


@pytest.mark.parametrize("num_workers", [1, 4])
def test_swarm_beta1_applies_only_with_peers_and_survives_restart(
    make_trainer: MakeTrainer, train_config: TrainConfig, num_workers: int
) -> None:
    first = make_trainer()
    first.train(1, 0.4)
    finish_round(first, num_workers)
    deltas = []
    for swarm_beta1 in (0.0, 0.7):
        trainer = make_trainer(train_config=train_config.replace(swarm_beta1=swarm_beta1))
        trainer.learner.load_state(round_trip_state(first))
        trainer.train(2, 0.5)
        deltas.append(finish_round(trainer, num_workers).delta)
    assert (deltas[0] == deltas[1]) == (num_workers == 1)


def test_resume_is_bit_exact(make_trainer: MakeTrainer) -> None:
    first = make_trainer()
    first.train(3, 0.0)
    finish_round(first, 2)
    first.learner.outer.rebase(first.learner.outer.merged + make_remote_update(first, 3))
    first.train(2, 0.25)  # mid-round: live and base differ
    state = round_trip_state(first)
    resumed = make_trainer(position=first.batches.position)
    for trainer in (first, resumed):
        trainer.learner.outer.rebase(first.learner.outer.merged)  # A node that starts does this first.
    resumed.learner.load_state(state)
    for trainer in (first, resumed):
        trainer.train(2, 0.4)
    updates = finish_round(first, 2), finish_round(resumed, 2)
    assert updates[0] == updates[1]
    for trainer in (first, resumed):
        trainer.train(1, 0.6)
    ours = round_trip_state(first)
    theirs = round_trip_state(resumed)
    assert {k: v.tobytes() for k, v in ours.items()} == {k: v.tobytes() for k, v in theirs.items()}


def test_evaluate_measures_the_merged_weights_without_side_effects(
    make_trainer: MakeTrainer, text: Bytes, tokenized: TokenizedText
) -> None:
    evaluating = make_trainer(held_out=text)
    other = make_trainer()
    merged = make_trainer()
    sequences = take_eval_sequences(tokenized, num_sequences=4, seq_len=32)
    assert other.learner.evaluate(other.learner.outer.merged) is None
    for _ in range(2):
        assert evaluating.learner.evaluate(evaluating.learner.outer.merged) == evaluate_loss(
            merged.step.model, sequences
        )
        for trainer in (evaluating, other):
            trainer.train(2, 0.1)
            finish_round(trainer, 1)
    assert write_tensors(evaluating.learner.state()) == write_tensors(other.learner.state())


def test_device_without_room_for_an_evaluation_is_explained(
    make_trainer: MakeTrainer, text: Bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    learner = make_trainer(held_out=text, in_background=True).learner
    monkeypatch.setattr(torch.Tensor, "clone", Mock(side_effect=torch.OutOfMemoryError))
    with pytest.raises(InsufficientMemory):
        learner.measure_loss(learner.outer.merged)


def test_device_without_room_for_the_saved_moments_is_explained(
    make_trainer: MakeTrainer, monkeypatch: pytest.MonkeyPatch
) -> None:
    trainer = make_trainer()
    trainer.train(1, 0.5)
    state = round_trip_state(trainer)
    monkeypatch.setattr(torch, "tensor", Mock(side_effect=torch.OutOfMemoryError))
    with pytest.raises(InsufficientMemory):
        trainer.load_state(state)


def test_load_state_rejects_invalid_state(make_trainer: MakeTrainer) -> None:
    trainer = make_trainer()
    state = round_trip_state(trainer)
    for bad_state in (
        {},
        state | {"local_update": state["local_update"][:-1]},
        state | {"local_update": state["local_update"].astype(np.float64)},
        state | {"learner.counters": np.array([-1, 0, 0])},
        state | {"learner.counters": np.array([0, -1, 0])},
        state | {"local_update": np.full_like(state["local_update"], np.nan)},
    ):
        with pytest.raises(InvalidData):
            trainer.learner.load_state(bad_state)


@pytest.mark.parametrize("num_workers", [1, 2])
def test_head_moments_get_a_floor_only_in_a_swarm(make_trainer: Callable[..., Trainer], num_workers: int) -> None:
    trainer = make_trainer()
    trainer.train(3, 0.5)
    moments = get_adam_state(trainer, "exp_avg_sq")
    before = {name: values.clone() for name, values in moments.items()}
    finish_round(trainer, num_workers)
    changed = [name for name, values in moments.items() if not torch.equal(values, before[name])]
    assert changed == ([HEAD_NAME] if num_workers > 1 else [])
    assert (moments[HEAD_NAME].min() == before[HEAD_NAME].mean()) == (num_workers > 1)


def test_guest_leaves_a_frozen_parameter_alone(train_config: TrainConfig, text: Bytes) -> None:
    """Its signs share a scale with those of the next tensor."""
    family = GruFamily(GruFamily.Config())
    module = family.build()
    trainer = Trainer(family, train_config, OuterConfig(), ParameterVector(module)[:], text, seed=0)
    trainer.train(1, 0.5)
    outer = trainer.learner.outer
    extract_signs(outer, slice(0, outer.num_coordinates), Selection(), momentum=0.2)
    assert trainer.model.frozen.equal(module.frozen)
