"""Tests that the card computes what the CPU does, so that a node needs no fallback."""

from __future__ import annotations

import pytest
import torch

from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import DevicePlan
from spikemesh.lm.train.step import DTYPES
from spikemesh.models.spiking.agreement import compare_with_cpu
from spikemesh.models.spiking.layers.fused.trial import find_broken_ops
from spikemesh.models.spiking.model.fused_check import find_fused_problem

pytestmark = pytest.mark.long

CARD = torch.device("cuda")


def test_every_fused_kernel_passes_its_trial(precision: str) -> None:
    assert find_broken_ops(CARD, DTYPES[precision]) == {}


def test_fused_model_equals_the_torch_module() -> None:
    assert find_broken_ops(CARD, torch.float32) == {}
    for name in ("dense-85m", "sparse-1b", "sparse-deep"):
        assert find_fused_problem(load_preset(name).family, CARD, torch.float32) is None, name


@pytest.mark.parametrize("fused", [False, True])
def test_step_agrees_with_the_cpu(precision: str, fused: bool) -> None:
    plan = DevicePlan(device="cuda", precision=precision, micro_batch=2, fused=fused)
    for name in ("dense-85m", "sparse-1b"):
        family, train_config, _ = load_preset(name)
        agreement = compare_with_cpu(family, train_config, plan)
        assert agreement.is_close, (name, agreement)
