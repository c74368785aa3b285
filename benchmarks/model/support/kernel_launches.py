"""Record the launches of our Triton kernels, which cannot run on the `meta` device.

`kernel_counts.py` executes them later.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple
from unittest.mock import patch

import torch
from torch import Tensor

from benchmarks.model.support.gpu_speed import Cost


class TensorLayout(NamedTuple):
    """A tensor without its values."""

    shape: tuple[int, ...]
    strides: tuple[int, ...]
    dtype: torch.dtype


class Launch(NamedTuple):
    """A launch of a Triton kernel, with a `TensorLayout` for each tensor. Equal launches do the same work."""

    name: str
    grid: tuple[int, ...]
    arguments: tuple[tuple[str, object], ...]
    num_warps: int


def describe_launch(name: str, grid: tuple[int, ...], arguments: Mapping[str, object], num_warps: int) -> Launch:
    """Return the `Launch` for a call of `launch.run_kernel`."""
    described = dict(arguments)
    for key, value in arguments.items():
        if isinstance(value, Tensor):
            described[key] = TensorLayout(tuple(value.shape), value.stride(), value.dtype)
    return Launch(name, tuple(grid), tuple(described.items()), num_warps)


@contextmanager
def replace_kernels(record: Callable[[str | Launch, Cost], None], *, has_triton: bool = True) -> Iterator[None]:
    """Call `record` instead of running a kernel. Triton is not needed.

    Args:
        record: Gets each launch and its cost, which does not include its traffic.
        has_triton: Whether the plain modules run their neurons as a Triton kernel, instead of as torch loops.
    """

    def run_kernel(name: str, grid: tuple[int, ...], arguments: Mapping[str, object], num_warps: int) -> None:
        record(describe_launch(name, grid, arguments, num_warps), Cost(launches=1))

    with (
        patch("spikemesh.models.spiking.layers.fused.launch.run_kernel", run_kernel),
        patch("spikemesh.models.spiking.layers.functional._has_gpu_kernel", lambda *tensors: has_triton),
    ):
        yield
