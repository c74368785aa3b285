"""Decide whether a GPU may train with the Triton kernels of `FusedModel`, or must use the slower plain layers.

At start-up, the family calls `find_fused_problem`. This module pairs each kernel with its plain counterpart.
`layers.fused.trial` runs it as a child process, which compares their outputs and gradients. An operation that fails
falls back alone.

Operations are compared one at a time. In a whole model, rounding would make a few neurons fire differently, and only a
loose tolerance would pass. The inputs are fixed, and a test checks that none of their potentials is near a threshold.
Those cases would miss an edit to `blocks.py`, so the reference losses of the whole model are compared as well.

Shapes: L tokens (time), B batch, N neurons.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from spikemesh.errors import ModelMismatch
from spikemesh.lm.family import Family
from spikemesh.lm.reference import NUM_SEQUENCES, compute_reference_losses, losses_agree
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.lm.train.config import DevicePlan
from spikemesh.lm.train.losses import IGNORED_TARGET, cross_entropy
from spikemesh.models.spiking.layers.copy_head import compute_copy_head
from spikemesh.models.spiking.layers.functional import list_lif_cases
from spikemesh.models.spiking.layers.fused.check import Case, Operation, draw
from spikemesh.models.spiking.layers.fused.loss import fused_loss
from spikemesh.models.spiking.layers.fused.neurons import MAX_TAPS, Activity, Neurons, read_currents, read_stream
from spikemesh.models.spiking.layers.fused.recurrence import fused_recurrence
from spikemesh.models.spiking.layers.fused.trial import FusedOp, find_broken_ops, run_child
from spikemesh.models.spiking.model import fallbacks
from spikemesh.models.spiking.model.config import ModelConfig
from spikemesh.utils.hardware import explain_missing_triton

SURROGATE_SLOPE = 2.0
MAX_EVENT = 5
TEXT = b"the spike, then the spikes, and then a train of spikes. " * 3


class Shape(NamedTuple):
    """The size of the compared activations.

    By default, every kernel has several programs and the neurons load several groups of tokens. The last program and
    the last group are not full.
    """

    length: int = 11
    batch_size: int = 13
    num_neurons: int = 70
    vocab_size: int = 1101


DEFAULT_SHAPE = Shape()
ALIGNED_SHAPE = Shape(length=18, batch_size=2, num_neurons=9, vocab_size=1104)
"""Some kernels have a faster version for rows whose size is a multiple of 4."""


def explain_unsupported(config: ModelConfig, device: torch.device) -> str | None:
    """Return why `FusedModel` need not even be tried for a model on a device, or None."""
    if device.type != "cuda":  # torch's build for AMD's ROCm calls its devices "cuda" too.
        return f"{device} is not a CUDA device"
    if config.conv_size > MAX_TAPS:
        return f"the kernels support a conv_size of at most {MAX_TAPS}"
    return explain_missing_triton()


def find_fused_problem(family: Family, device: torch.device, dtype: torch.dtype) -> str | None:
    """Return why `FusedModel` cannot run a model on a device, in one line, or None if it can.

    It can if at least one of the model's operations works. `find_fallbacks` returns the others.

    Raises:
        torch.OutOfMemoryError: The GPU had no memory left for the comparison. The next call repeats it.
    """
    if reason := explain_unsupported(family.config, device):
        return reason
    broken = find_fallbacks(family.config, device, dtype)
    if len(broken) == len(_list_ops(family.config)):
        return broken[FusedOp.INPUT_NEURONS]
    # The next comparison needs this result, and would take a lack of memory for a fault of the model.
    find_broken_ops(device, torch.float32)
    return compare_with_module(family, device)


def find_fallbacks(config: ModelConfig, device: torch.device, dtype: torch.dtype) -> dict[FusedOp, str]:
    """Return the operations of a model that must run in plain torch, each with its reason. See `find_broken_ops`."""
    broken = find_broken_ops(device, dtype)
    return {op: broken[op] for op in _list_ops(config) if op in broken}


def _list_ops(config: ModelConfig) -> list[FusedOp]:
    is_used = {
        FusedOp.INPUT_NEURONS: True,
        FusedOp.GATED_NEURONS: config.gate,
        FusedOp.HIDDEN_NEURONS: not config.gate or config.d_memory > 0,
        FusedOp.RECURRENCE: config.d_memory > 0,
        FusedOp.COPY_HEAD: config.copy_length > 0,
    }
    return [op for op in is_used if is_used[op]]


def compare_with_module(family: Family, device: torch.device) -> str | None:
    """Return how `FusedModel` differs from the torch module, or None. Half precision would hide a small difference."""
    expected = compute_reference_losses(family)
    plan = DevicePlan(device=device.type, precision="fp32", micro_batch=NUM_SEQUENCES, fused=True)
    try:
        losses = compute_reference_losses(family, plan)
    except ModelMismatch as error:
        return f"they cannot run the torch module: {error.__cause__!r:.200}"
    return None if losses_agree(losses, expected) else "they differ from the torch module, which may have been edited"


def iter_cases(dtype: torch.dtype, shape: Shape = DEFAULT_SHAPE) -> Iterator[Case]:
    """Yield cases that launch every kernel for events of `dtype`."""
    length, batch_size, num_neurons, vocab_size = shape
    random = partial(draw, torch.Generator().manual_seed(0))
    # `random` is between -2 and 2, so the decays are between 0 and 1.
    beta = (random(num_neurons) + 2.1) / 4.3
    threshold = random(num_neurons) / 3 + 0.31
    neurons = beta, threshold, random(batch_size, num_neurons)

    stream = random(num_neurons, length, batch_size), random(num_neurons, length, batch_size).to(dtype)
    conv = random(num_neurons, MAX_TAPS) / 2, random(batch_size, MAX_TAPS - 1, num_neurons)
    fused: Operation = partial(_run_input, read_stream)
    plain: Operation = partial(_run_input, fallbacks.read_stream)
    yield Case(FusedOp.INPUT_NEURONS, fused, plain, (*stream, *conv, *neurons))

    fused = partial(_run_hidden, read_currents)
    plain = partial(_run_hidden, fallbacks.read_currents)
    for op, num_rows in ((FusedOp.GATED_NEURONS, 2 * num_neurons), (FusedOp.HIDDEN_NEURONS, num_neurons)):
        yield Case(op, fused, plain, (random(num_rows, length, batch_size).to(dtype), *neurons))

    inputs = random(2 * num_neurons, length, batch_size).to(dtype)
    bias = random(num_neurons)
    state = random(batch_size, num_neurons)
    yield Case(FusedOp.RECURRENCE, fused_recurrence, fallbacks.run_recurrence, (inputs, bias, state))

    # The second row has a short document, and then one that repeats it. Large logits reach the exponent's limits.
    tokens = torch.tensor([[*TEXT], [*TEXT[:-40], END_OF_TEXT, *TEXT[:19], END_OF_TEXT, *TEXT[:19]]]).T
    tokens = torch.where(tokens == ord(" "), vocab_size - 1, tokens)
    logits = (random(length, 2, vocab_size) ** 5).to(dtype)
    factors = random(7).exp(), random(len(TEXT) - 20).exp(), torch.tensor([0.75]), torch.tensor([1.25])
    targets = tokens.roll(-1, 0)[-length:].clone()
    targets[0, 0] = IGNORED_TARGET
    yield Case(FusedOp.COPY_HEAD, _fused_copy_head, _plain_copy_head, (logits, targets, tokens, *factors))


def list_all_cases(dtype: torch.dtype) -> list[Case]:
    """Return cases that launch every version of every kernel."""
    return [*iter_cases(dtype), *iter_cases(dtype, ALIGNED_SHAPE), *list_lif_cases(dtype)]


def _describe(beta: Tensor, threshold: Tensor) -> Neurons:
    """Return neurons that write their events one row down, which tests the kernel's permutation of its output."""
    destination = torch.arange(len(beta), device=beta.device).roll(-1)
    return Neurons(
        beta=beta,
        threshold=threshold,
        destination=destination,
        surrogate_slope=SURROGATE_SLOPE,
        max_event=MAX_EVENT,
        normalize=True,
    )


def _run_input(read: Callable[..., tuple[Tensor, Tensor, Activity]], *inputs: Tensor) -> tuple[Tensor, ...]:
    u, branch, taps, past, beta, threshold, v = inputs
    u, past, activity = read(u, branch, taps, past, _describe(beta, threshold), v)
    return u, past, *activity


def _run_hidden(read: Callable[..., Activity], x: Tensor, beta: Tensor, threshold: Tensor, v: Tensor) -> Activity:
    events = x.new_empty(len(beta), *x.shape[1:])
    return read(x, _describe(beta, threshold), v, is_gated=len(x) > len(beta), events=events)


def _fused_copy_head(*inputs: Tensor) -> list[Tensor]:
    return [fused_loss(*inputs)]


def _plain_copy_head(logits: Tensor, targets: Tensor, *others: Tensor) -> list[Tensor]:
    return [cross_entropy(compute_copy_head(logits, *others), targets)]


if __name__ == "__main__":
    run_child(list_all_cases, sys.argv[1:])
