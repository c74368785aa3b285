"""Tests of the plain-torch code that GPUs run: precision, saved memory, kernel launches and synchronization."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from spikemesh.models.spiking.layers.conv import CausalConv
from spikemesh.models.spiking.layers.copy_head import CopyHead
from spikemesh.models.spiking.layers.functional import lif
from spikemesh.models.spiking.layers.norm import rms_norm
from spikemesh.models.spiking.layers.recurrence import GatedRecurrence

BATCH = 2
NEURONS = 290
"""The copy head takes these as its vocabulary, which must have at least 257 tokens."""
Layer = Callable[[Tensor], Tensor]


def run_lif(x: Tensor) -> Tensor:
    beta = torch.full((NEURONS,), 0.9, device=x.device)
    return lif(x, None, beta, beta / 2, max_event=127)[0]


def run_conv(x: Tensor) -> Tensor:
    conv = CausalConv(NEURONS, 4).to(x.device)
    y: Tensor = conv(x, conv.initial_state(BATCH))[0]
    return y


def run_recurrence(x: Tensor) -> Tensor:
    memory = GatedRecurrence(NEURONS // 2).to(x.device)
    y: Tensor = memory(x, memory.initial_state(BATCH))[0]
    return y


def run_copy_head(x: Tensor) -> Tensor:
    head = CopyHead(4).to(x.device)
    logits: Tensor = head(x, (x[:, :, 0] > 0).long())
    return logits


class OperationLog(TorchDispatchMode):
    """Counts the operations that are not views, and records the dtypes of their results."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.count = 0
        self.dtypes = set[torch.dtype]()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **kwargs or {})
        if isinstance(result, Tensor) and not func.is_view:
            self.count += 1
            self.dtypes.add(result.dtype)
        return result


def make_meta_currents(length: int) -> Tensor:
    return torch.empty(length, BATCH, NEURONS, dtype=torch.float16, device="meta", requires_grad=True)


@pytest.mark.parametrize(
    ("layer", "max_per_step"), [(run_lif, 5), (run_conv, 0), (rms_norm, 0), (run_recurrence, 0), (run_copy_head, 0)]
)
def test_launches_per_step_without_synchronization_or_float64(layer: Layer, max_per_step: int) -> None:
    """Meta tensors have no values, so any operation that would wait for a GPU raises an error."""
    counts = []
    for length in (5, 6):
        with OperationLog() as log:
            layer(make_meta_currents(length)).sum().backward()  # type: ignore[no-untyped-call]
        assert torch.float64 not in log.dtypes
        counts.append(log.count)
    assert counts[1] - counts[0] <= max_per_step


@pytest.mark.parametrize(
    ("layer", "max_bytes_per_current"),
    [(run_lif, 4), (rms_norm, 2), (run_recurrence, 2), (run_copy_head, 2)],
)
def test_backward_pass_saves_little(layer: Layer, max_bytes_per_current: int) -> None:
    x = make_meta_currents(100)
    sizes = []

    def record(tensor: Tensor) -> Tensor:
        sizes.append(tensor.nbytes)
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor):
        layer(x)
    assert 0 < sum(sizes) < (max_bytes_per_current + 0.25) * x.numel()


@pytest.mark.parametrize("layer", [run_lif, run_recurrence, run_copy_head])
def test_float16_is_rounded_only_at_the_output(monkeypatch: pytest.MonkeyPatch, layer: Layer) -> None:
    monkeypatch.setattr("spikemesh.models.spiking.layers.compiled.KERNEL_DEVICES", ())
    half = torch.randn(20, BATCH, NEURONS, generator=torch.Generator().manual_seed(0)).half().requires_grad_()
    full = half.detach().float().requires_grad_()
    with torch.autocast("cpu", torch.float16):
        actual = layer(half)
    expected = layer(full)
    assert actual.dtype == (torch.float16 if layer in (run_lif, run_recurrence) else torch.float32)
    assert expected.any() and torch.equal(actual, expected.to(actual.dtype))
    (actual.sum() + expected.sum()).backward()  # type: ignore[no-untyped-call]
    if full.grad is not None:
        torch.testing.assert_close(half.grad, full.grad.half(), rtol=0, atol=0)


@pytest.mark.parametrize(("max_event", "largest"), [(1, 1.0), (127, 127 / 8)])
def test_neuron_recovers_from_a_current_that_overflowed_float16(
    monkeypatch: pytest.MonkeyPatch, max_event: int, largest: float
) -> None:
    monkeypatch.setattr("spikemesh.models.spiking.layers.compiled.KERNEL_DEVICES", ())
    x = torch.tensor([torch.inf, 0.5]).half().view(2, 1, 1)
    events, v = lif(x, None, torch.ones(1), torch.ones(1), max_event=max_event)
    assert events.flatten().tolist() == [largest, 0] and v.item() == 0.5
