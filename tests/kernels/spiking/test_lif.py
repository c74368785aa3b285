"""Test the compiled LIF kernels against `layers/functional.py`, in both layouts and on every instruction set.

Tests that compare events use small binary fractions as currents and leaks. Nothing is rounded, so fused multiply-add
makes no difference and the potentials must match exactly.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from spikemesh.kernels import lif_backward, lif_forward, native
from spikemesh.models.spiking.layers.functional import _Lif
from tests.kernels.guards import Floats, GuardedArrays
from tests.kernels.implementations import COMPILED, using


def test_rejects_output_of_wrong_dtype() -> None:
    """Otherwise the kernel would silently write to a converted copy."""
    one = np.ones(4, np.float32)
    sizes = {"num_steps": 1, "batch_size": 1, "feature_major": False, "num_threads": 1}
    given = {"x": one, "v0": None, "leak": one, "threshold": one, "max_event": 1, "unit": 1.0, **sizes}
    native.lif_forward(**given, y=one.copy(), v=one.copy())
    with pytest.raises(TypeError):
        native.lif_forward(**given, y=np.zeros(4), v=one.copy())


TIME_MAJOR = (0, 1, 2)
FEATURE_MAJOR = (2, 0, 1)
SURROGATE_SLOPE = 1.3


@dataclass(frozen=True)
class Case:
    """Inputs in double precision ([L, B, N], [B, N] or [N]) and the memory layout to test."""

    x: Tensor
    v0: Tensor
    leak: Tensor
    threshold: Tensor
    grad_y: Tensor
    grad_v: Tensor
    axes: tuple[int, ...]
    num_threads: int
    max_event: int = 1

    def to_layout(self, values: Tensor) -> Floats:
        """Convert `values` to float32 in this case's memory layout."""
        axes = self.axes if values.ndim == 3 else (1, 0) if self.axes == FEATURE_MAJOR and values.ndim == 2 else None
        array = values.numpy().astype(np.float32)
        return array if axes is None else np.ascontiguousarray(array.transpose(axes)).transpose(np.argsort(axes))


SIZES = st.one_of(st.integers(0, 5), st.sampled_from([8, 15, 16, 17, 32, 33, 64, 70]))


@st.composite
def cases(draw: st.DrawFn) -> Case:
    length = draw(st.integers(1, 8))
    batch = draw(SIZES)
    neurons = draw(SIZES)
    random = torch.Generator().manual_seed(draw(st.integers(0, 2**32)))

    def quarters(*shape: int, low: int, high: int) -> Tensor:
        return torch.randint(low, high, shape, generator=random).double() / 4

    x = quarters(length, batch, neurons, low=-4, high=7)
    return Case(
        x=torch.where(x > 1, quarters(*x.shape, low=4, high=80), x),  # Some currents exceed the largest event.
        v0=quarters(batch, neurons, low=-3, high=4),
        leak=quarters(neurons, low=0, high=4),
        threshold=quarters(neurons, low=-2, high=6),
        grad_y=torch.randn(length, batch, neurons, generator=random, dtype=torch.float64),
        grad_v=torch.randn(batch, neurons, generator=random, dtype=torch.float64),
        axes=draw(st.sampled_from([TIME_MAJOR, FEATURE_MAJOR])),
        num_threads=draw(st.integers(1, 3)),
        max_event=draw(st.sampled_from([1, 2, 7, 15, 127])),
    )


def run_reference(case: Case) -> list[Tensor]:
    """Return y, v and the gradients of x, v0, leak and threshold, computed by torch in double precision."""
    leaves = [values.clone().requires_grad_() for values in (case.x, case.v0, case.leak, case.threshold)]
    y, v = _Lif.apply(*leaves, SURROGATE_SLOPE, case.max_event)
    ((y * case.grad_y).sum() + (v * case.grad_v).sum()).backward()
    return [y.detach(), v.detach(), *(leaf.grad for leaf in leaves)]


def run_kernel(case: Case, *, omit_state: bool = False) -> list[Floats]:
    """Return the results of `run_reference`, computed by the compiled kernels, and check for stray writes.

    With `omit_state`, None is passed for v0 and for the gradients of the potentials.
    """
    (length, batch, neurons) = case.x.shape
    guarded = GuardedArrays()
    potentials = (1, 0) if case.axes == FEATURE_MAJOR else (0, 1)
    y, grad_x = (guarded.allocate((length, batch, neurons), case.axes) for _ in range(2))
    v = guarded.allocate((batch, neurons), potentials)
    grad_v0 = None if omit_state else guarded.allocate((batch, neurons), potentials)
    grad_leak, grad_threshold = (guarded.allocate((neurons,)) for _ in range(2))
    inputs = [case.to_layout(case.x), None if omit_state else case.to_layout(case.v0), case.to_layout(case.leak)]
    threshold = case.to_layout(case.threshold)
    lif_forward(*inputs, threshold, max_event=case.max_event, y=y, v=v, num_threads=case.num_threads)
    lif_backward(
        *inputs,
        threshold,
        SURROGATE_SLOPE,
        case.to_layout(case.grad_y),
        None if omit_state else case.to_layout(case.grad_v),
        max_event=case.max_event,
        grad_x=grad_x,
        grad_v0=grad_v0,
        grad_leak=grad_leak,
        grad_threshold=grad_threshold,
        num_threads=case.num_threads,
    )
    guarded.check()
    return [array for array in (y, v, grad_x, grad_v0, grad_leak, grad_threshold) if array is not None]


@pytest.mark.parametrize("name", COMPILED)
@given(case=cases())
def test_kernel_matches_torch_loop(name: str, case: Case) -> None:
    with using(name):
        results = run_kernel(case)
    expected = run_reference(case)
    np.testing.assert_allclose(results[0], expected[0].numpy(), rtol=2e-7)  # Some units are irrational.
    assert np.array_equal(results[1], expected[1].numpy())
    for actual, expected_part in zip(results[2:], expected[2:], strict=True):
        np.testing.assert_allclose(actual, expected_part.numpy(), rtol=2e-5, atol=2e-5)


def test_empty_sequence_leaves_state_unchanged() -> None:
    sizes = {"x": (0, 3, 5), "v0": (3, 5), "leak": (5,), "threshold": (5,), "grad_y": (0, 3, 5), "grad_v": (3, 5)}
    case = Case(**{name: torch.rand(size).double() for name, size in sizes.items()}, axes=TIME_MAJOR, num_threads=2)
    y, v, grad_x, grad_v0, *others = run_kernel(case)
    assert y.shape == grad_x.shape == (0, 3, 5)
    assert np.array_equal(v, case.to_layout(case.v0)) and np.array_equal(grad_v0, case.to_layout(case.grad_v))
    assert not any(grad.any() for grad in others)


@pytest.mark.parametrize("name", COMPILED)
@given(case=cases())
def test_omitted_state_arrays_act_as_zeros(name: str, case: Case) -> None:
    case = replace(case, v0=torch.zeros_like(case.v0), grad_v=torch.zeros_like(case.grad_v))
    with using(name):
        full = run_kernel(case)
        reduced = run_kernel(case, omit_state=True)
    del full[3]  # the gradient of v0
    assert all(np.array_equal(one, other) for one, other in zip(full, reduced, strict=True))


def make_large_case(axes: tuple[int, ...], num_threads: int) -> Case:
    """Build a case that is large enough to be split across threads and whose arithmetic is inexact."""
    random = torch.Generator().manual_seed(3)
    x, grad_y = (torch.randn(40, 48, 65, generator=random, dtype=torch.float64) for _ in range(2))
    v0 = torch.zeros(48, 65).double()
    leak = torch.full((65,), 0.7).double()
    threshold = torch.ones(65).double()
    return Case(x, v0, leak, threshold, grad_y, torch.zeros(48, 65).double(), axes, num_threads, max_event=127)


@pytest.mark.parametrize("axes", [TIME_MAJOR, FEATURE_MAJOR])
def test_results_do_not_depend_on_thread_count(axes: tuple[int, ...]) -> None:
    one, *others = ([part.tobytes() for part in run_kernel(make_large_case(axes, n))] for n in (1, 2, 3, 7))
    assert all(other == one for other in others)


def test_rejects_mismatched_arrays() -> None:
    x = np.zeros((4, 3, 5), np.float32)
    v = np.zeros((3, 5), np.float32)
    n = np.ones(5, np.float32)
    lif_forward(x, v, n, n, y=x.copy(), v=v.copy())
    feature_major = np.zeros((5, 4, 3), np.float32).transpose(1, 2, 0)
    for invalid in (
        {"x": feature_major},
        {"y": feature_major},
        {"v0": v[:2]},
        {"leak": n[:4]},
        {"threshold": np.ones(6, np.float32)},
        {"v": v.T.copy().T},
        {"y": x[:3].copy()},
        {"num_threads": 0},
        {"max_event": 0},
        {"max_event": 128},
    ):
        arguments = {"x": x, "v0": v, "leak": n, "threshold": n, "y": x.copy(), "v": v.copy()} | invalid
        with pytest.raises(ValueError):
            lif_forward(**arguments)
            pytest.fail(f"{list(invalid)} was accepted")
