"""Launch a Triton kernel by name, so that Triton is imported only when a kernel runs."""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module

import torch
from torch import Tensor


def launch(name: str, grid: tuple[int, ...], *, num_warps: int = 4, **arguments: object) -> None:
    """Run a kernel on the device of its tensors.

    Args:
        name: The module in `kernels/` and the function in it, such as "neurons.forward".
        grid: The number of programs along each axis.
        num_warps: The warps (of 32 threads) per program.
        **arguments: The kernel's arguments.

    Raises:
        RuntimeError: The tensors are on different devices.
    """
    devices = {value.device for value in arguments.values() if isinstance(value, Tensor)}
    if len(devices) > 1:
        raise RuntimeError(f"the kernel {name} mixes the devices {sorted(map(str, devices))}")
    if 0 in grid:
        return
    (device,) = devices
    # Triton launches on the current GPU, wherever the tensors are. The index -1 keeps the current one.
    with torch.cuda.device(device.index if device.type == "cuda" else -1):
        run_kernel(name, grid, arguments, num_warps)


def run_kernel(name: str, grid: tuple[int, ...], arguments: Mapping[str, object], num_warps: int) -> None:
    """Call Triton. This is a function of its own so that tests and the memory counter can replace it."""
    module, _, function = name.partition(".")
    kernel = getattr(import_module(f"{__package__}.kernels.{module}"), function)
    kernel[grid](**arguments, num_warps=num_warps)


def count_blocks(size: int, block_size: int) -> int:
    """Return how many blocks cover `size` elements."""
    return (size + block_size - 1) // block_size


def find_alignment(row_size: int) -> int:
    """Return how many elements of a row a thread accesses at once. With 8, float32 would need another layout."""
    return 1 if row_size % 4 else 4
