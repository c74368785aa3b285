"""Compare fused (Triton) operations on a GPU with the plain torch layers on the CPU, before anything relies on them.

Triton does not officially support GPUs below compute capability 8.0, such as the T4. It also needs a C compiler at run
time. Whatever goes wrong, the caller gets a reason and can use the plain layers instead. `trial.py` calls this for each
Triton operation, and `layers/compiled.py` for the C++ kernels.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import torch
from torch import Tensor

from spikemesh.errors import SpikemeshError

Operation = Callable[..., Sequence[Tensor]]


class Case(NamedTuple):
    """A fused operation, its plain counterpart, and CPU inputs. The plain one gets all floats in float32."""

    name: str
    fused: Operation
    plain: Operation
    inputs: Sequence[Tensor]


def draw(generator: torch.Generator, *shape: int) -> Tensor:
    """Draw random multiples of 1/32 between -2 and 2, which are exact in every precision."""
    return torch.randint(-64, 65, shape, generator=generator, device="cpu").to(torch.float32) / 32


def find_problem(make_cases: Callable[[], Iterable[Case]], device: torch.device, dtype: torch.dtype) -> str | None:
    """Compare the outputs and the gradients of each case, allowing for the rounding errors of `dtype`.

    Returns:
        None if all agree, or else the reason why the fused operations cannot be used, in one line.

    Raises:
        torch.OutOfMemoryError: The GPU had no memory left for the comparison.
        SpikemeshError: A kernel has left the GPU unusable for this process.
    """
    # The caller may be inside autocast, inference mode or an activation checkpoint, which would change the results
    # or the gradients. These modes are per thread, so the comparison gets a new one.
    with ThreadPoolExecutor(1) as thread:
        comparison = thread.submit(_find_wrong_case, make_cases, device, dtype)
    try:
        wrong_case = comparison.result()
    except Exception as error:  # Triton, its C compiler and the driver raise many unrelated types.
        if isinstance(error, torch.OutOfMemoryError) or "out of memory" in str(error):
            raise torch.OutOfMemoryError(str(error)) from error
        cause = _find_cause(error)
        if not _still_works(device):
            raise SpikemeshError(f"a kernel has left {device} unusable ({cause})") from error
        return f"Triton failed to compile or run a kernel ({type(error).__name__}: {cause})"
    return None if wrong_case is None else f"wrong result for {wrong_case} in {dtype}"


def _find_cause(error: Exception) -> str:
    """Return one line. NVIDIA's assembler marks its errors, and Triton's own errors end with their cause."""
    if match := re.search(r"^ptxas .*error +: (.*)", str(error), re.MULTILINE):
        return match[1]
    return str(error).strip().rpartition("\n")[2][:200]


def _still_works(device: torch.device) -> bool:
    """After an illegal memory access, CUDA fails every later operation."""
    try:
        return bool(torch.ones(2, device=device).sum() == 2)
    except RuntimeError:
        return False


def _find_wrong_case(make_cases: Callable[[], Iterable[Case]], device: torch.device, dtype: torch.dtype) -> str | None:
    tolerance = max(1e-4, 4 * torch.finfo(dtype).eps)
    for case in make_cases():
        actual = run_both_passes(case.fused, [x.to(device) for x in case.inputs])
        expected = run_both_passes(case.plain, [x.float() if x.is_floating_point() else x for x in case.inputs])
        for one, other in zip(actual, expected, strict=True):
            limit = 0.0  # Integers must be equal, and an empty tensor has no maximum.
            if other.is_floating_point() and other.numel():
                limit = tolerance * float(other.abs().max())
            if not bool(((one.cpu() - other).abs() <= limit).all()):
                return case.name
    return None


def run_both_passes(operation: Operation, inputs: Sequence[Tensor]) -> list[Tensor]:
    """Return the outputs of `operation`, and then the gradients of its float inputs for a fixed random loss."""
    inputs = [x.detach().requires_grad_(x.is_floating_point()) for x in inputs]
    outputs = operation(*inputs)
    results = [y.detach() for y in outputs]
    generator = torch.Generator().manual_seed(1)
    losses = [(y * draw(generator, *y.shape).to(y.device)).sum() for y in outputs if y.requires_grad]
    if losses:
        results += torch.autograd.grad(losses, [x for x in inputs if x.requires_grad], materialize_grads=True)
    return results
