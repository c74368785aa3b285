"""Tests that micro-batches, checkpointing, failed allocations and fp16 overflows do not change what is learned."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch

from spikemesh.diloco.outer import ParameterVector
from spikemesh.errors import InsufficientMemory, SpikemeshError
from spikemesh.lm.data.documents import Bytes
from spikemesh.lm.data.stream import INTERLEAVE_STEPS
from spikemesh.lm.train import Batch, DevicePlan, TrainConfig, Trainer
from spikemesh.lm.train.failures import MAX_NON_FINITE_STEPS
from spikemesh.models.spiking.layers import compiled
from spikemesh.models.spiking.model import ModelConfig, SpikingLM, initialize
from spikemesh.notices import Code
from tests.lm.train.reference import on_device
from tests.lm.train.test_trainer import get_live_weights
from tests.models.spiking.model.conftest import FULL_CONFIG

MakeTrainer = Callable[..., Trainer]
OUT_OF_MEMORY = (
    torch.OutOfMemoryError("CUDA out of memory"),
    RuntimeError("MPS backend out of memory (MPS allocated: 5 GB)"),
    RuntimeError("DefaultCPUAllocator: can't allocate memory"),
)


@pytest.fixture(scope="module")
def config() -> ModelConfig:
    return FULL_CONFIG


@pytest.fixture(scope="module")
def initial_weights(config: ModelConfig, text: Bytes) -> Any:
    return ParameterVector(initialize(config, text[:512].reshape(8, 64).astype(np.int64), seed=2))[:]


def get_gradient(model: SpikingLM) -> torch.Tensor:
    gradient = torch.cat([values.grad.flatten() for values in model.parameters()])
    model.zero_grad()
    return gradient


def make_batch(text: Bytes, start: int = 0) -> torch.Tensor:
    return torch.from_numpy(text[start : start + 5 * 17].reshape(5, 17).astype(np.int64))


@pytest.mark.parametrize(("micro_batch", "checkpointing"), [(2, False), (1, False), (5, True), (3, True)])
def test_gradient_and_carried_state_do_not_depend_on_the_plan(
    make_trainer: MakeTrainer, text: Bytes, micro_batch: int, checkpointing: bool
) -> None:
    model = make_trainer().model
    resets = torch.tensor([False, True, False, True, False])
    with torch.no_grad():
        batch = Batch(make_batch(text), resets, model(make_batch(text, 900))[1].to_tensors())
    results = []
    for plan in (DevicePlan(micro_batch=5), DevicePlan(micro_batch=micro_batch, checkpointing=checkpointing)):
        loss, _, state = on_device(model, plan).accumulate_gradients(batch)
        results.append((loss, get_gradient(model), state))
    torch.testing.assert_close(*results, atol=1e-5, rtol=1e-4)


def test_bf16_on_a_cpu_still_uses_the_compiled_neurons(
    make_trainer: MakeTrainer, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = []
    forward = compiled.lif_forward
    monkeypatch.setattr(compiled, "lif_forward", lambda *args, **kwargs: calls.append(forward(*args, **kwargs)))
    trainer = make_trainer(plan=DevicePlan(precision="bf16", micro_batch=4))
    trainer.train(1, 0.5)  # The first call in a process also compares the kernel with the torch code.
    calls.clear()
    trainer.train(1, 0.5)
    assert len(calls) == len(trainer.model.config.layout.populations)


def fail_in_backward(model: SpikingLM, should_fail: Callable[[], bool], error: Exception) -> None:
    """Fail at the end of a backward pass, when most gradients have already been accumulated."""

    def hook(_: torch.Tensor) -> None:
        if should_fail():
            raise error

    model.embedding.weight.register_hook(hook)


@pytest.mark.long
@pytest.mark.parametrize("error", OUT_OF_MEMORY, ids=["cuda", "mps", "cpu"])
def test_running_out_of_memory_halves_the_micro_batch_and_loses_no_work(
    make_trainer: MakeTrainer, train_config: TrainConfig, error: Exception
) -> None:
    """The failure hits a step that continues from carried neuron state."""
    train_config = train_config.replace(tbptt_sequences=8)
    notices = []
    failing = make_trainer(train_config=train_config, emit=notices.append)
    expected = make_trainer(train_config=train_config)
    for trainer in (failing, expected):
        trainer.train(INTERLEAVE_STEPS, 0.5)
    fail_in_backward(failing.model, lambda: failing.plan.micro_batch > 1, error)
    expected.step.model.plan = DevicePlan(micro_batch=1)
    for trainer in (failing, expected):
        trainer.train(2, 0.6)
    assert [notice.code for notice in notices] == [Code.RAN_OUT_OF_MEMORY] * 2 and failing.plan.micro_batch == 1
    assert np.array_equal(get_live_weights(failing), get_live_weights(expected))


def test_the_smallest_plan_running_out_of_memory_is_a_clear_error(make_trainer: MakeTrainer) -> None:
    trainer = make_trainer()
    before = get_live_weights(trainer)
    fail_in_backward(trainer.model, lambda: True, OUT_OF_MEMORY[0])
    with pytest.raises(InsufficientMemory, match="micro-batch 1, activation checkpointing"):
        trainer.train(1, 0.5)
    assert trainer.learner.step == 0 and np.array_equal(get_live_weights(trainer), before)


def test_evaluation_also_recovers_from_running_out_of_memory(make_trainer: MakeTrainer, text: Bytes) -> None:
    trainer = make_trainer(held_out=text[:999])
    expected = trainer.learner.evaluate(trainer.learner.outer.merged)

    def refuse_large_batches(_: object, inputs: tuple[torch.Tensor]) -> None:
        if len(inputs[0]) > 2:
            raise OUT_OF_MEMORY[0]

    trainer.model.register_forward_pre_hook(refuse_large_batches)
    assert (
        trainer.learner.evaluate(trainer.learner.outer.merged) == pytest.approx(expected)
        and trainer.plan.micro_batch == 2
    )


def test_other_errors_are_not_retried(make_trainer: MakeTrainer) -> None:
    trainer = make_trainer()
    fail_in_backward(trainer.model, lambda: True, RuntimeError("illegal memory access"))
    with pytest.raises(RuntimeError, match="illegal"):
        trainer.train(1, 0.5)
    assert trainer.plan.micro_batch == 4


def test_fp16_overflow_repeats_the_batch_at_a_lower_scale(make_trainer: MakeTrainer, text: Bytes) -> None:
    model = make_trainer().model
    batch = Batch(make_batch(text))
    gradients = []
    for scale in (2.0**10, 2.0**34):
        half = on_device(model, DevicePlan(precision="fp16", micro_batch=5))
        half.loss_scale.value = scale
        half.backward(batch)
        gradients.append(get_gradient(model))
    assert 2.0**10 < half.loss_scale.value < 2.0**34
    torch.testing.assert_close(*gradients, atol=1e-4, rtol=1e-2)


def test_loss_scale_grows_after_enough_good_steps(make_trainer: MakeTrainer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("spikemesh.lm.train.failures.LOSS_SCALE_GROWTH_STEPS", 2)
    for precision, expected in (("fp16", 4.0), ("bf16", 1.0)):
        trainer = make_trainer(plan=DevicePlan(precision=precision, micro_batch=4))
        trainer.step.model.loss_scale.value = 1.0
        trainer.train(5, 0.5)
        assert trainer.step.model.loss_scale.value == expected


def test_non_finite_gradients_never_reach_the_weights(make_trainer: MakeTrainer) -> None:
    trainer = make_trainer()
    calls = itertools.count()
    trainer.model.embedding.weight.register_hook(lambda grad: grad if next(calls) == 1 else grad * torch.nan)
    trainer.train(2, 0.5)
    before = get_live_weights(trainer)
    with pytest.raises(SpikemeshError, match="diverged"):
        trainer.train(100, 0.5)
    assert trainer.learner.step == 1 + MAX_NON_FINITE_STEPS and np.array_equal(get_live_weights(trainer), before)
