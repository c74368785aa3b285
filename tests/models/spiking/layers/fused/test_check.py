"""The start-up comparison, with the CPU standing in for a GPU."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.layers import functional
from spikemesh.models.spiking.layers.fused.check import Case, find_problem
from spikemesh.models.spiking.layers.fused.launch import launch
from spikemesh.models.spiking.model import fused_check
from spikemesh.models.spiking.model.fused_check import find_fused_problem, iter_cases
from spikemesh.utils import hardware
from tests.models.spiking.model.conftest import FULL_CONFIG

FAMILY = SpikingFamily(FULL_CONFIG)
CPU = torch.device("cpu")
GPU = torch.device("cuda", 0)


def compare(*cases: Case) -> str | None:
    return find_problem(lambda: cases, CPU, torch.float32)


def test_a_gpu_that_rounds_differently_fires_the_same_events() -> None:
    """Approximate square roots and exponentials are off by a few parts in ten million."""
    for case in list(iter_cases(torch.float32))[:3]:
        *others, threshold, v = case.inputs
        lower, higher = (case.plain(*others, threshold + shift, v)[-3] for shift in (-5e-6, 5e-6))
        assert torch.equal(lower, higher), case.name
        assert 0.1 < lower.sign().mean() < 0.9 and len(lower.unique()) == fused_check.MAX_EVENT + 1


def test_one_wrong_number_is_found_in_any_output_or_gradient() -> None:
    (case, _) = functional.list_lif_cases(torch.float32)

    def damage(x: Tensor) -> Tensor:
        x = x.clone()
        x.view(-1)[-1] += 0.05
        return x

    def with_wrong_output(index: int, *inputs: Tensor) -> list[Tensor]:
        outputs = list(case.plain(*inputs))
        outputs[index] = damage(outputs[index])
        return outputs

    def with_wrong_gradient(index: int, *inputs: Tensor) -> Any:
        inputs[index].register_hook(damage)
        return case.plain(*inputs)

    faults = [partial(with_wrong_output, index) for index in range(2)]
    faults += [partial(with_wrong_gradient, index) for index in range(4)]
    faults.append(lambda *inputs: [y * torch.nan for y in case.plain(*inputs)])
    for fault in faults:
        assert compare(case._replace(fused=fault)) is not None


def test_a_kernel_rejects_mixed_devices() -> None:
    with pytest.raises(RuntimeError, match="mixes the devices"):
        launch("neurons.forward", (1,), x=torch.ones(1), beta=torch.ones(1, device="meta"))


def test_integers_must_be_equal() -> None:
    rows = [torch.tensor([1 << 24])]
    assert compare(Case("rows", lambda x: [x + 1], lambda x: [x], rows)) is not None


def test_comparison_does_not_disturb_a_forward_pass() -> None:
    def make_cases() -> list[Case]:
        return [case._replace(fused=case.plain) for case in functional.list_lif_cases(torch.float32, (2, 1, 3))]

    def layer(x: Tensor) -> Tensor:
        assert find_problem(make_cases, CPU, torch.float32) is None
        return x.sin()

    x = torch.zeros(3, requires_grad=True)
    random_state = torch.get_rng_state()
    with torch.autocast("cpu", torch.float16):
        y = checkpoint(layer, x, use_reentrant=False)
    assert torch.equal(torch.autograd.grad(y.sum(), x)[0], torch.ones(3))
    assert torch.equal(torch.get_rng_state(), random_state)
    with torch.inference_mode():
        layer(x)


def test_kernels_need_cuda_triton_and_a_short_convolution(monkeypatch: pytest.MonkeyPatch) -> None:
    assert find_fused_problem(FAMILY, torch.device("mps"), torch.float16) == "mps is not a CUDA device"
    assert "conv_size" in str(find_fused_problem(SpikingFamily(FULL_CONFIG.replace(conv_size=5)), GPU, torch.float16))
    with monkeypatch.context() as patch:
        patch.setenv(hardware.TRITON_VARIABLE, "0")
        assert find_fused_problem(FAMILY, GPU, torch.float16) == "SPIKEMESH_TRITON is 0"
        currents: Any = SimpleNamespace(is_cuda=True, device=GPU, dtype=torch.float16)
        assert not functional._has_gpu_kernel(currents, torch.ones(1))
    monkeypatch.setattr(hardware, "find_spec", lambda _: None)
    assert find_fused_problem(FAMILY, GPU, torch.float16) == "Triton is not installed"
