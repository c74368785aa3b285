"""The comparison of a device with the CPU. The CPU under autocast stands in for the device."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor

from spikemesh.errors import SpikemeshError
from spikemesh.lm.presets import PRESET_NAMES, load_preset
from spikemesh.lm.train import DeviceModel, DevicePlan
from spikemesh.lm.train.optimizer import InnerOptimizer
from spikemesh.models.spiking import agreement
from spikemesh.models.spiking.agreement import MAX_ERROR, MAX_LOSS_DIFFERENCE_BPB, compare_with_cpu
from spikemesh.models.spiking.layers import block_sparse, compiled
from spikemesh.models.spiking.model import SpikingLM

PLAN = DevicePlan(precision="bf16", micro_batch=64)


@pytest.mark.long
@pytest.mark.parametrize("preset", PRESET_NAMES)
def test_rounding_stays_well_within_the_limits(preset: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """bf16 rounds more than fp16."""
    monkeypatch.setattr(compiled, "KERNEL_DEVICES", ())
    family, train_config, _ = load_preset(preset)
    result = compare_with_cpu(family, train_config, PLAN)
    assert 0 < result.error < MAX_ERROR / 2
    assert abs(result.loss_difference_bpb) < MAX_LOSS_DIFFERENCE_BPB / 2


@pytest.mark.long
def test_step_uses_the_given_plan_and_a_small_model(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []
    compute_gradients = agreement._compute_gradients

    def record(model: DeviceModel, batch: Any) -> Any:
        assert model.family.config.embedding_divisor > 1, "the step must have the narrow output layer of the preset"
        calls.append((model.plan, model.family.num_parameters))
        return compute_gradients(model, batch)

    monkeypatch.setattr(agreement, "_compute_gradients", record)
    plan = DevicePlan(precision="fp16", micro_batch=1, checkpointing=True)
    family, train_config, _ = load_preset("sparse-10b")
    assert compare_with_cpu(family, train_config, plan).is_close
    assert plan in dict(calls) and max(size for _, size in calls) < 1e6


def break_products(change: Callable[[Tensor, Tensor], Tensor]) -> Callable[[pytest.MonkeyPatch], None]:
    def multiply(left: Tensor, right: Tensor) -> Tensor:
        return torch.bmm(left, right) if left.dtype == torch.float32 else change(left, right)

    return lambda patch: patch.setattr(block_sparse, "_bmm", multiply)


def lose_gradient(name: str) -> Callable[[pytest.MonkeyPatch], None]:
    def inject(patch: pytest.MonkeyPatch) -> None:
        forward = SpikingLM.forward

        def faulty(model: SpikingLM, *args: Any) -> Any:
            if torch.is_autocast_enabled("cpu"):
                model.get_parameter(name).register_hook(torch.zeros_like)
            return forward(model, *args)

        patch.setattr(SpikingLM, "forward", faulty)

    return inject


def skip_first_optimizer_step(patch: pytest.MonkeyPatch) -> None:
    step = InnerOptimizer.step
    patch.setattr(InnerOptimizer, "step", lambda *_: patch.setattr(InnerOptimizer, "step", step))


FAULTS = {
    "products lack a term": (break_products(lambda a, b: torch.bmm(a[:, :, 1:], b[:, 1:])), "gradient"),
    "products are a fifth too large": (break_products(lambda a, b: 1.2 * torch.bmm(a, b)), "gradient"),
    "products are NaN": (break_products(lambda a, b: torch.nan * torch.bmm(a, b)), "gradient"),
    "zero gradient of the embedding": (lose_gradient("embedding.weight"), "embedding"),
    "zero gradient of a matrix": (lose_gradient("blocks.0.w_memory.weight"), "w_memory"),
    "zero gradient of one number": (lose_gradient("copy_head.gain"), "copy_head.gain"),
    "optimizer does nothing": (skip_first_optimizer_step, "optimizer step"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_fault_is_refused(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    inject, culprit = FAULTS[fault]
    inject(monkeypatch)
    family, train_config, _ = load_preset("sparse-1b")
    with pytest.raises(SpikemeshError, match=f"{culprit}.*--set precision=fp32.*--device cpu"):
        compare_with_cpu(family, train_config, PLAN).require_close("the GPU")
