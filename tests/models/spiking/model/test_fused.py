"""`FusedModel` computes what the plain modules do. Its kernels run in the PTX emulator."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from dataclasses import replace

import numpy as np
import numpy.typing as npt
import pytest
import torch
from torch import Tensor

from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import DevicePlan
from spikemesh.lm.train.step import Batch, DeviceModel, TrainingStep
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.layers import compiled
from spikemesh.models.spiking.layers.fused import launch
from spikemesh.models.spiking.layers.fused.trial import FusedOp
from spikemesh.models.spiking.model import ModelState, SpikingLM, fused_check, initialize
from tests.models.spiking.model.conftest import FULL_CONFIG, VARIANTS, perturb

pytestmark = pytest.mark.long

CONFIGS = {
    "full": FULL_CONFIG,
    "lif": VARIANTS["lif"],
    "no-gate": FULL_CONFIG.replace(num_layers=1, gate=False, conv_size=2, d_memory=4, max_event=127),
    "no-norm": FULL_CONFIG.replace(num_layers=1, norm=False, density=1.0, copy_length=1),
    "no-context": VARIANTS["no-context"].replace(num_layers=1, d_memory=0),
}


@pytest.fixture(autouse=True)
def use_emulator(emulated_t4: None) -> None:
    """Every test in this file launches kernels."""


def take_step(model: SpikingLM, batch: Batch, plan: DevicePlan) -> dict[str, Tensor]:
    """Return all that a step computes: the loss, the gradients, the spike rates and the carried state."""
    (loss, metrics, state), _ = DeviceModel(SpikingFamily(model.config), model, plan).backward(batch)
    results = {"loss": loss, "rate": metrics["spike_rate"]}
    results |= {name: values.grad for name, values in model.named_parameters()}
    if state is not None:
        state = model.initial_state(0).with_tensors(state)
        results["last_tokens"] = state.last_tokens
        for index, layer in enumerate(state.layers):
            results |= {f"state.{index}.{name}": values for name, values in layer.items()}
    return results


def read(model: SpikingLM, tokens: Tensor) -> ModelState:
    with torch.no_grad():
        return model(tokens)[1]


@pytest.mark.parametrize("name", CONFIGS)
def test_step_equals_that_of_the_plain_modules(name: str, tokens: npt.NDArray[np.int64]) -> None:
    """The 32 tokens continue an earlier text, and one row is reset, so gradients also pass through the state."""
    model = perturb(initialize(CONFIGS[name], tokens, seed=3))
    text = torch.from_numpy(tokens[:2])
    resets = torch.tensor([False, True])
    batch = Batch(text[:, -17:], resets, read(model, text[:, :-17]).to_tensors())
    plan = DevicePlan(micro_batch=2)
    expected = take_step(model, batch, plan)
    actual = take_step(model, batch, replace(plan, fused=True))
    torch.testing.assert_close(actual, expected, rtol=1e-3, atol=1e-5)
    assert all(values.any() for key, values in expected.items() if key.endswith(("weight", "threshold", "bias")))


def identify(kernel: str, arguments: Mapping[str, object]) -> FusedOp | None:
    """Return the operation that launches a kernel. The neurons are recognized by their forward kernel."""
    if kernel != "neurons.forward":
        return {"recurrence": FusedOp.RECURRENCE, "loss": FusedOp.COPY_HEAD}.get(kernel.partition(".")[0])
    if arguments["taps"] is not None:
        return FusedOp.INPUT_NEURONS
    return FusedOp.HIDDEN_NEURONS if arguments["gate"] is None else FusedOp.GATED_NEURONS


MODEL_OPS = set(FusedOp) - {FusedOp.LIF}


@pytest.mark.parametrize(
    ("broken", "name", "checkpointing"),
    [
        *(({op}, "full", False) for op in sorted(MODEL_OPS)),
        (MODEL_OPS - {FusedOp.RECURRENCE}, "no-norm", True),
    ],
)
def test_a_broken_operation_falls_back_alone(
    broken: set[FusedOp], name: str, checkpointing: bool, tokens: npt.NDArray[np.int64], monkeypatch: pytest.MonkeyPatch
) -> None:
    launched = set()
    emulate = launch.run_kernel

    def run_kernel(kernel: str, grid: tuple[int, ...], arguments: Mapping[str, object], num_warps: int) -> None:
        launched.add(identify(kernel, arguments))
        emulate(kernel, grid, arguments, num_warps)

    monkeypatch.setattr(launch, "run_kernel", run_kernel)
    monkeypatch.setattr(fused_check, "find_broken_ops", lambda *_: dict.fromkeys(broken, "wrong result"))
    monkeypatch.setattr(compiled, "KERNEL_DEVICES", ())  # The fallbacks run the torch code that a GPU would.
    model = perturb(initialize(CONFIGS[name].replace(num_layers=1), tokens[:4], seed=3))
    text = torch.from_numpy(tokens[:2])
    batch = Batch(text[:, -6:], torch.tensor([False, True]), read(model, text[:, :-6]).to_tensors())
    plan = DevicePlan(micro_batch=2)
    expected = take_step(model, batch, plan)
    actual = take_step(model, batch, replace(plan, fused=True, checkpointing=checkpointing))
    torch.testing.assert_close(actual, expected, rtol=1e-3, atol=1e-5)
    assert launched - {None} == MODEL_OPS - broken


def test_training_step_with_the_constants_of_1b_makes_the_same_update(tokens: npt.NDArray[np.int64]) -> None:
    """The model is narrow, but has the preset's vocabulary, sparsity and copy window. It trains on 32 tokens."""
    sizes = {"model.num_layers": 1, "model.d_model": 128, "model.d_ff": 256, "model.d_memory": 128}
    family, train_config, _ = load_preset("sparse-1b", sizes)
    initial = initialize(family.config, tokens[:4], seed=3)
    batch = Batch(torch.from_numpy(tokens[:8, :5]))

    def compute_update(fused: bool) -> dict[str, Tensor]:
        model = deepcopy(initial)
        on_device = DeviceModel(family, model, DevicePlan(micro_batch=8, fused=fused))
        TrainingStep(on_device, train_config).run(batch, 0.01)
        return {name: values.detach() - initial.get_parameter(name) for name, values in model.named_parameters()}

    actual = compute_update(fused=True)
    for name, expected in compute_update(fused=False).items():
        assert (actual[name] - expected).norm() <= 0.01 * expected.norm(), name
    assert actual["blocks.0.conv.weight"].all()


def test_micro_batches_and_checkpointing_do_not_change_the_gradient(tokens: npt.NDArray[np.int64]) -> None:
    model = perturb(initialize(FULL_CONFIG.replace(num_layers=1), tokens, seed=3))
    batch = Batch(torch.from_numpy(tokens[:3, :6]))
    plan = DevicePlan(micro_batch=2)
    expected = take_step(model, batch, plan)
    actual = take_step(model, batch, replace(plan, fused=True, checkpointing=True))
    torch.testing.assert_close(actual, expected, rtol=1e-3, atol=1e-5)


@pytest.mark.parametrize("broken", [set(), MODEL_OPS - {FusedOp.HIDDEN_NEURONS}], ids=["fused", "fallbacks"])
def test_fp16_gradient_points_the_same_way_as_fp32(
    broken: set[FusedOp], tokens: npt.NDArray[np.int64], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fused_check, "find_broken_ops", lambda *_: dict.fromkeys(broken, "wrong result"))
    model = initialize(FULL_CONFIG.replace(num_layers=1), tokens, seed=3)
    batch = Batch(torch.from_numpy(tokens[:2, :17]))
    expected = take_step(model, batch, DevicePlan(micro_batch=2))
    actual = take_step(model, batch, DevicePlan(micro_batch=2, precision="fp16", fused=True))
    assert actual["loss"] != expected["loss"] and abs(actual["loss"] - expected["loss"]) < 0.02
    for name, gradient in expected.items():
        if gradient.numel() >= 48:
            assert (actual[name] - gradient).norm() < 0.25 * gradient.norm(), name
