"""Record the launches of the GPU kernels that are not torch operators, and so cannot run on the `meta` device.

These are our Triton kernels, whose launches `kernel_counts.py` executes later, and the 8-bit Adam of bitsandbytes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any, NamedTuple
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
    """Call `record` instead of running a kernel. Neither Triton nor bitsandbytes is needed.

    Args:
        record: Gets each launch and its cost. That of a Triton kernel does not include its traffic.
        has_triton: Whether the plain modules run their neurons as a Triton kernel, instead of as torch loops.
    """

    def run_kernel(name: str, grid: tuple[int, ...], arguments: Mapping[str, object], num_warps: int) -> None:
        record(describe_launch(name, grid, arguments, num_warps), Cost(launches=1))

    def update_adam(_: str, **arguments: Any) -> None:
        # The kernel reads the gradient, and both reads and writes the weights and their moments.
        state_bytes = sum(arguments[key].nbytes for key in ("p", "state1", "state2", "absmax1", "absmax2"))
        record("bitsandbytes.adam", Cost(launches=1, traffic_bytes=arguments["g"].nbytes + 2 * state_bytes))

    bitsandbytes = SimpleNamespace(
        optimizer_update_8bit_blockwise=update_adam, create_dynamic_map=lambda signed: torch.zeros(256)
    )
    with (
        patch("spikemesh.lm.layers.fused.launch.run_kernel", run_kernel),
        patch("spikemesh.lm.layers.functional._has_gpu_kernel", lambda *tensors: has_triton),
        patch("spikemesh.lm.train.quantized_moments.import_kernels", return_value=bitsandbytes),
    ):
        yield
