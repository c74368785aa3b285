"""Faults that a kernel's Python source does not show, or that a GPU would not report, fail in the emulator."""

import re
from collections.abc import Callable
from dataclasses import replace

import pytest
import torch
import triton
import triton.language as tl
from torch import Tensor

from spikemesh.models.spiking.layers.fused.check import draw, run_both_passes
from tests.models.spiking.layers.fused.targets import T4_FP16, list_cases
from tests.support.ptx import Kernel, KernelError, Launch, compile_kernel, execute, intercept_launches

pytestmark = pytest.mark.long


@triton.jit
def sum_tap_gradients(x, grad, grad_taps, num_steps, share_zeros: tl.constexpr):
    """The part of the neurons' backward pass that once was wrong. `grad2` is the gradient two tokens later."""
    lane = tl.arange(0, 32)
    grad1 = tl.zeros((32,), tl.float32)
    grad2 = grad1 if share_zeros else tl.zeros((32,), tl.float32)
    sum_tap1 = tl.zeros((32,), tl.float32)
    sum_tap2 = tl.zeros((32,), tl.float32)
    for num_done in range(num_steps):
        offsets = (num_steps - 1 - num_done) * 32 + lane
        x0 = tl.load(x + offsets)
        sum_tap1 += grad1 * x0
        sum_tap2 += grad2 * x0
        grad2 = grad1
        grad1 = tl.load(grad + offsets)
    tl.store(grad_taps + lane, sum_tap1)
    tl.store(grad_taps + 32 + lane, sum_tap2)


def test_loop_variables_that_start_as_one_value_give_a_wrong_gradient() -> None:
    """Both versions mean the same in Python. Triton concludes that `grad2 = grad1` changes nothing, and drops it."""
    x, grad = draw(torch.Generator().manual_seed(0), 2, 5, 32)

    def run(share_zeros: bool) -> Tensor:
        grad_taps = torch.empty(2, 32)
        arguments = {"x": x, "grad": grad, "grad_taps": grad_taps, "num_steps": len(x), "share_zeros": share_zeros}
        execute(compile_kernel(sum_tap_gradients, arguments, num_warps=1, capability=75), (1,), arguments)
        return grad_taps

    expected = torch.stack([(x[:-delay] * grad[delay:]).sum(0) for delay in (1, 2)])
    assert torch.equal(run(share_zeros=False), expected)
    assert not torch.equal(run(share_zeros=True), expected)


def run_mutants(mutate: Callable[[str], str]) -> dict[str, list[str]]:
    """Run the comparison's launches with changed PTX. Return the errors of each kernel whose code has changed."""
    errors: dict[str, list[str]] = {}

    def run(launch: Launch) -> None:
        kernel: Kernel = launch.compile(T4_FP16.capability)
        mutant = replace(kernel, ptx=mutate(kernel.ptx))
        if mutant != kernel:
            found = errors.setdefault(kernel.name, [])
            copies = {name: x.detach().clone() if isinstance(x, Tensor) else x for name, x in launch.arguments.items()}
            try:
                execute(mutant, launch.grid, copies)
            except KernelError as error:
                found.append(str(error))
        execute(kernel, launch.grid, launch.arguments)  # The next kernel needs real inputs.

    with intercept_launches(run):
        for case in list_cases(T4_FP16.dtype):
            run_both_passes(case.fused, case.inputs)
    return errors


def drop_barriers(ptx: str) -> str:
    return re.sub(r"\bbar\.sync[^;]*;", "", ptx)


def drop_masks(ptx: str) -> str:
    return re.sub(r"@%p\d+\s+(?=(ld|st|atom)\.global)", "", ptx)


def widen_masks(ptx: str) -> str:
    """Turn `index < size` into `index <= size` wherever the size is not a constant."""
    return re.sub(r"setp\.lt(?=\.s\d+\s+%\w+, %\w+, %)", "setp.le", ptx)


@pytest.mark.parametrize(
    ("mutate", "symptoms"),
    [(drop_barriers, "data race"), (drop_masks, "out of bounds|data race"), (widen_masks, "out of bounds|data race")],
)
def test_a_mutation_is_noticed(mutate: Callable[[str], str], symptoms: str) -> None:
    """It is harmless in a few kernels: some masks only keep threads from storing the same value twice."""
    errors = run_mutants(mutate)
    unnoticed = [name for name, found in errors.items() if not any(re.match(symptoms, error) for error in found)]
    assert len(unnoticed) < len(errors) / 2, unnoticed
