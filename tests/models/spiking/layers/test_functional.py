"""Tests of the hand-written forward and backward passes against plain autograd."""

from __future__ import annotations

import doctest
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from spikemesh.models.spiking.layers import LIF, BlockSparseLinear, lif, lif_step
from spikemesh.models.spiking.layers.functional import arctan_surrogate

SLOPE = 1.3


class _SurrogateEvent(torch.autograd.Function):
    """Counts the levels that a potential reaches. `excess` is its distance above the threshold."""

    @staticmethod
    def forward(ctx: Any, excess: Tensor, max_event: int) -> Tensor:
        ctx.unit = math.sqrt(2 / (max_event + 1))
        levels = ctx.unit * torch.arange(max_event, dtype=excess.dtype)
        ctx.distance = torch.relu(-excess) + torch.relu(excess - levels[-1])
        return ctx.unit * (excess.unsqueeze(-1) >= levels).sum(-1, dtype=excess.dtype)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, None]:
        return grads[0] * arctan_surrogate(ctx.distance / ctx.unit, SLOPE), None


def naive_lif(x: Tensor, v: Tensor, beta: Tensor, threshold: Tensor, *, max_event: int) -> tuple[Tensor, Tensor]:
    events = []
    for x_t in x:
        u = beta * v + x_t
        s = _SurrogateEvent.apply(u - threshold, max_event)
        events.append(s)
        v = u * (s == 0)
    return torch.stack(events), v


def make_inputs(seed: int) -> list[Tensor]:
    g = torch.Generator().manual_seed(seed)
    shapes = ((23, 3, 5), (3, 5), (5,), (5,))
    x, v, beta, threshold = (torch.rand(s, generator=g, dtype=torch.float64) for s in shapes)
    x[5] *= 20  # Some of these currents exceed the largest event.
    return [t.requires_grad_() for t in (2 * x - 0.4, v, beta, threshold + 0.4)]


@pytest.mark.parametrize("max_event", [1, 7, 15, 127])
@pytest.mark.parametrize("seed", range(2))
def test_lif_and_gradients_match_autograd_on_naive_loop(seed: int, max_event: int) -> None:
    actual = make_inputs(seed)
    naive = [t.detach().clone().requires_grad_() for t in make_inputs(seed)]
    results = lif(*actual, SLOPE, max_event=max_event), naive_lif(*naive, max_event=max_event)
    weights = torch.rand(results[0][0].shape, generator=torch.Generator().manual_seed(9), dtype=torch.float64)
    for (s, v), inputs in zip(results, (actual, naive), strict=True):
        ((s * weights).sum() + (v * weights[0]).sum()).backward()
        assert all(tensor.grad is not None and bool((tensor.grad != 0).any()) for tensor in inputs)
    assert torch.equal(results[0][0], results[1][0])
    events = results[0][0].detach()
    assert 0.1 < float(events.sign().mean()) < 0.9
    assert float(events.max()) == max_event * math.sqrt(2 / (max_event + 1))
    torch.testing.assert_close(results[0][1], results[1][1], rtol=0, atol=1e-12)
    for a, b in zip(actual, naive, strict=True):
        torch.testing.assert_close(a.grad, b.grad, rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_missing_initial_potential_means_zeros(dtype: torch.dtype) -> None:
    results = []
    for start in (None, torch.zeros(3, 5, dtype=dtype)):
        x, _, beta, threshold = (values.detach().to(dtype).requires_grad_() for values in make_inputs(2))
        spikes, v = lif(x, start, beta, threshold)
        spikes.sum().backward()
        results.append([spikes, v, x.grad, beta.grad, threshold.grad])
    assert all(torch.equal(one, other) for one, other in zip(*results, strict=True))


@pytest.mark.parametrize("float64_name", ["beta", "threshold", "v"])
def test_float64_parameters_get_float64_gradients(float64_name: str) -> None:
    """NumPy defaults to float64, whereas the compiled kernels support only float32."""
    names = ("x", "v", "beta", "threshold")
    all_float32 = [value.detach().float().requires_grad_() for value in make_inputs(3)]
    mixed = [
        v.detach().to(torch.float64 if n == float64_name else torch.float32).requires_grad_()
        for n, v in zip(names, all_float32, strict=True)
    ]
    for values in (all_float32, mixed):
        spikes, v = lif(*values, SLOPE)
        (spikes.sum() + v.sum()).backward()
    for name, one, other in zip(names, all_float32, mixed, strict=True):
        assert other.grad is not None and other.grad.dtype == other.dtype, name
        torch.testing.assert_close(one.grad, other.grad.float(), rtol=1e-4, atol=1e-5, msg=name)


@pytest.mark.parametrize(
    ("shapes", "expected_text"),
    [
        (((4, 8), None, (8,), (8,)), "currents [4, 8]"),
        (((4, 2, 7), None, (8,), (7,)), "[8] and [7]"),
        (((4, 2, 8), (3, 8), (8,), (8,)), "[3, 8]"),
    ],
)
def test_lif_rejects_mismatched_shapes(shapes: tuple[tuple[int, ...] | None, ...], expected_text: str) -> None:
    x, v, beta, threshold = (None if shape is None else torch.ones(shape) for shape in shapes)
    assert x is not None and beta is not None and threshold is not None
    with pytest.raises(ValueError, match="expected currents") as error:
        lif(x, v, beta, threshold)
    assert expected_text in str(error.value)


@pytest.mark.parametrize("beta", [0.0, 1.0, -0.5, math.nan])
def test_lif_module_rejects_beta_outside_unit_interval(beta: float) -> None:
    with pytest.raises(ValueError, match=rf"must be in \(0, 1\), got {beta}"):
        LIF(8, beta=beta, surrogate_slope=2.0)


@pytest.mark.parametrize("slope", [0.0, -2.0, math.nan])
def test_surrogate_slope_must_be_positive(slope: float) -> None:
    with pytest.raises(ValueError, match="surrogate_slope must be positive"):
        LIF(8, beta=0.5, surrogate_slope=slope)(torch.ones(1, 1, 8))


def test_integer_currents_give_the_events_of_float_currents() -> None:
    neurons = LIF(4, beta=0.5, surrogate_slope=2.0, max_event=15)
    currents = torch.tensor([[[1, 2, 3, 9]]])
    torch.testing.assert_close(neurons(currents), neurons(currents.float()))


@pytest.mark.parametrize("max_event", [0, 128, 1.5, 3.0])
def test_max_event_must_be_an_integer_from_1_to_127(max_event: Any) -> None:
    with pytest.raises(ValueError, match=f"from 1 to 127, got {max_event}"):
        LIF(8, beta=0.5, surrogate_slope=2.0, max_event=max_event)
    with pytest.raises(ValueError, match=f"from 1 to 127, got {max_event}"):
        lif(*make_inputs(0), max_event=max_event)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_graded_event_starts_at_one_unit_saturates_and_resets(dtype: torch.dtype) -> None:
    neurons = LIF(6, beta=0.5, surrogate_slope=2.0, max_event=7).to(dtype)
    events, v = neurons(torch.tensor([[[0.75, 1.0, 1.25, 1.5, 4.0, 100.0]]], dtype=dtype))
    assert neurons.unit == 0.5
    assert events.flatten().tolist() == [0.0, 0.5, 0.5, 1.0, 3.5, 3.5]
    assert v.flatten().tolist() == [0.75, 0, 0, 0, 0, 0]


@pytest.mark.long
def test_torch_compile_works_around_lif_and_block_sparse_linear() -> None:
    neurons = LIF(8, beta=0.9, surrogate_slope=SLOPE)
    synapses = BlockSparseLinear(8, 8, 4)
    torch.nn.init.constant_(synapses.weight, 2.0)
    x = (torch.rand(5, 2, 8, generator=torch.Generator().manual_seed(3)) < 0.5).float()

    def network(x: Tensor) -> Tensor:
        return neurons(synapses(x) + 0.1)[0]

    assert torch.equal(torch.compile(network, backend="eager")(x), network(x)) and network(x).any()


@pytest.mark.parametrize("max_event", [1, 127])
def test_lif_matches_repeated_lif_step(max_event: int) -> None:
    x, v, beta, threshold = (t.detach() for t in make_inputs(7))
    spikes, last = lif(x, v, beta, threshold, max_event=max_event)
    for t in range(len(x)):
        s, v = lif_step(x[t], v, beta, threshold, max_event=max_event)
        assert torch.equal(s, spikes[t])
    assert torch.equal(v, last)


def test_backward_twice_gives_the_same_gradient() -> None:
    x, v, beta, threshold = make_inputs(2)
    spikes, _ = lif(x, v, beta, threshold)
    first = torch.autograd.grad(spikes.sum(), (x, beta), retain_graph=True)
    second = torch.autograd.grad(spikes.sum(), (x, beta))
    assert all(torch.equal(a, b) for a, b in zip(first, second, strict=True))


def test_surrogate_is_derivative_of_arctangent() -> None:
    distance = torch.linspace(-3, 3, 41, dtype=torch.float64, requires_grad=True)
    step = torch.atan(torch.pi / 2 * SLOPE * distance) / torch.pi + 0.5
    (slope,) = torch.autograd.grad(step.sum(), distance)
    torch.testing.assert_close(arctan_surrogate(distance.detach(), SLOPE), slope)


def test_example_in_the_reference_runs() -> None:
    page = Path(__file__).parents[4] / "docs" / "reference" / "snn.md"
    failed, attempted = doctest.testfile(str(page), module_relative=False)
    assert attempted > 0 and failed == 0
