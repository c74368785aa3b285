"""Count the memory traffic of the GPU kernels that are not torch operators, and so cannot run on the `meta` device.

These are our Triton kernels and the 8-bit Adam of bitsandbytes. `tests/lm/layers/fused/test_kernels.py` checks the
counts of the Triton kernels against their loads and stores in Triton's interpreter.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor

from spikemesh.kernels.spiking.fast_weights import HEAD_INPUTS
from spikemesh.lm.layers.fused.fast_weights import PADDED_INPUTS


@contextmanager
def replace_kernels(record: Callable[[str, int], None]) -> Iterator[None]:
    """Call `record(name, num_bytes)` instead of running a kernel. Neither Triton nor bitsandbytes is needed."""

    def run_kernel(name: str, grid: tuple[int, ...], arguments: Mapping[str, Any], num_warps: int) -> None:
        record(name, count_kernel_bytes(name, grid, arguments))

    def update_adam(_: str, **arguments: Any) -> None:
        # The kernel reads the gradient, and both reads and writes the weights and their moments.
        state_bytes = sum(arguments[key].nbytes for key in ("p", "state1", "state2", "absmax1", "absmax2"))
        record("bitsandbytes.adam", arguments["g"].nbytes + 2 * state_bytes)

    bitsandbytes = SimpleNamespace(
        optimizer_update_8bit_blockwise=update_adam, create_dynamic_map=lambda signed: torch.zeros(256)
    )
    with (
        patch("spikemesh.lm.layers.fused.launch.run_kernel", run_kernel),
        patch("spikemesh.lm.train.quantized_moments.import_kernels", return_value=bitsandbytes),
    ):
        yield


def count_kernel_bytes(name: str, grid: tuple[int, ...], arguments: Mapping[str, Any]) -> int:
    """Return the bytes that one launch of a Triton kernel loads and stores, even those that a cache would hold."""
    accesses = _count_accesses(name, grid, arguments)
    tensors = {key: value for key, value in arguments.items() if isinstance(value, Tensor)}
    return sum(round(tensor.nbytes * accesses.get(key, 1)) for key, tensor in tensors.items())


def _count_accesses(name: str, grid: tuple[int, ...], arguments: Mapping[str, Any]) -> dict[str, float]:
    """Return how often a kernel accesses each element of a tensor on average, for the tensors where it is not once."""
    if name == "norm.backward":
        return dict.fromkeys(("scale", "correction"), grid[1])

    if name.startswith("fast_weights."):  # The kernels skip the padding.
        return dict.fromkeys(("x", "grad_x"), HEAD_INPUTS / PADDED_INPUTS)

    if name.startswith("neurons."):
        # Each batch row reads the parameters of its neuron, and each neuron reads the norm's scale of its tokens.
        num_neurons, _, batch_size = arguments["excess"].shape
        accesses: dict[str, float] = dict.fromkeys(("taps", "beta", "threshold", "destination"), batch_size)
        accesses["scale"] = num_neurons
        # These two tensors may also have rows for the other parts of the population.
        for key in arguments.keys() & {"events", "grad_events"}:
            accesses[key] = num_neurons / max(1, len(arguments[key]))
        return accesses

    if name.startswith("copy_head.raise_logits"):
        return dict.fromkeys(("gain", "damping"), math.prod(grid))

    if name.startswith("copy_head.sum_votes"):
        # The traffic depends on the text. This is the worst case, in which every age votes and matches at every step.
        batch_size, num_blocks = grid
        num_ages = arguments["num_ages"]
        num_votes = arguments["num_steps"] * num_ages
        num_comparisons = (arguments["max_match"] - 1 + arguments["num_steps"]) * (num_ages + num_blocks)
        return {
            "tokens": (num_comparisons + num_votes) / arguments["tokens"].shape[1],
            "num_voters": num_blocks,
            "weight": batch_size * num_votes / len(arguments["weight"]),
            "decay": batch_size,
            "votes": 2 * num_ages / arguments["vocab_size"],  # An atomic addition is a load and a store.
            "grad_votes": num_ages / arguments["vocab_size"],
            "grad_weight": 2 * (num_votes + num_blocks) / len(arguments["weight"]),
        }
    return {}
