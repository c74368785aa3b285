"""Decide whether a GPU may train with the Triton kernels of `FusedModel`, or must use the slower plain layers.

At start-up, the family calls `find_fused_problem`. This module pairs each kernel with its plain counterpart, and
`layers.fused.check` compares their outputs and gradients.

Operations are compared one at a time. In a whole model, rounding would make a few neurons fire differently, and only a
loose tolerance would pass. The inputs are fixed, and a test checks that none of their potentials is near a threshold.
Those cases would miss an edit to `blocks.py`, so the reference losses of the whole model are compared as well.

Shapes: L tokens (time), B batch, N neurons.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from functools import cache, partial
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from spikemesh.errors import ModelMismatch
from spikemesh.lm.family import Family
from spikemesh.lm.reference import NUM_SEQUENCES, compute_reference_losses, losses_agree
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.lm.train.config import DevicePlan
from spikemesh.models.spiking.layers.conv import causal_conv
from spikemesh.models.spiking.layers.copy_head import compute_copy_head
from spikemesh.models.spiking.layers.functional import lif
from spikemesh.models.spiking.layers.fused.check import Case, draw, explain_missing_triton, find_problem
from spikemesh.models.spiking.layers.fused.copy_head import fused_copy_head
from spikemesh.models.spiking.layers.fused.neurons import MAX_TAPS, Neurons, read_currents, read_stream
from spikemesh.models.spiking.layers.fused.recurrence import fused_recurrence
from spikemesh.models.spiking.layers.norm import rms_norm
from spikemesh.models.spiking.layers.recurrence import gated_recurrence
from spikemesh.models.spiking.model.config import ModelConfig

SURROGATE_SLOPE = 2.0
MAX_EVENT = 5
VOCAB_SIZE = 1100
TEXT = b"the spike, then the spikes, and then a train of spikes. " * 3


class Shape(NamedTuple):
    """The size of the compared activations.

    By default, every kernel has several programs and the neurons load several groups of tokens. The last program and
    the last group are not full.
    """

    length: int = 11
    batch_size: int = 13
    num_neurons: int = 70


DEFAULT_SHAPE = Shape()


def explain_unsupported(config: ModelConfig, device: torch.device) -> str | None:
    """Return why `FusedModel` need not even be tried for a model on a device, or None."""
    if device.type != "cuda":
        return f"{device} is not a CUDA device"
    if config.conv_size > MAX_TAPS:
        return f"the kernels support a conv_size of at most {MAX_TAPS}"
    return explain_missing_triton()


def find_fused_problem(family: Family, device: torch.device, dtype: torch.dtype) -> str | None:
    """Return why `FusedModel` cannot run a model on a device, in one line, or None if it can.

    The kernels are compared once per GPU and dtype, which takes some seconds if Triton has not cached them.

    Raises:
        torch.OutOfMemoryError: The GPU had no memory left for the comparison. The next call repeats it.
        SpikemeshError: A kernel has left the GPU unusable for this process.
    """
    if reason := explain_unsupported(family.config, device):
        return reason
    index = torch.cuda.current_device() if device.index is None else device.index
    return _compare_on_gpu(torch.device("cuda", index), dtype) or compare_with_module(family, device)


def compare_with_module(family: Family, device: torch.device) -> str | None:
    """Return how `FusedModel` differs from the torch module, or None. Half precision would hide a small difference."""
    expected = compute_reference_losses(family)
    plan = DevicePlan(device=device.type, precision="fp32", micro_batch=NUM_SEQUENCES, fused=True)
    try:
        losses = compute_reference_losses(family, plan)
    except ModelMismatch as error:
        return f"they cannot run the torch module: {error.__cause__!r:.200}"
    return None if losses_agree(losses, expected) else "they differ from the torch module, which may have been edited"


@cache
def _compare_on_gpu(device: torch.device, dtype: torch.dtype) -> str | None:
    problem = find_problem(partial(iter_cases, dtype), device, dtype)
    if problem is not None:
        log = logging.getLogger("spikemesh.models.spiking.layers")
        log.warning("The fused kernels cannot be used on %s: %s. Training will be slower.", device, problem)
    return problem


def iter_cases(dtype: torch.dtype, shape: Shape = DEFAULT_SHAPE) -> Iterator[Case]:
    """Yield cases that launch every version of every kernel for events of `dtype`."""
    length, batch_size, num_neurons = shape
    random = partial(draw, torch.Generator().manual_seed(0))
    # `random` is between -2 and 2, so the decays are between 0 and 1.
    beta = (random(num_neurons) + 2.1) / 4.3
    threshold = random(num_neurons) / 3 + 0.31
    neurons = beta, threshold, random(batch_size, num_neurons)

    stream = random(num_neurons, length, batch_size), random(num_neurons, length, batch_size).to(dtype)
    conv = random(num_neurons, MAX_TAPS) / 2, random(batch_size, MAX_TAPS - 1, num_neurons)
    yield Case("the input neurons", _fused_input, _plain_input, (*stream, *conv, *neurons))
    for name, num_rows in (("the gated neurons", 2 * num_neurons), ("the hidden neurons", num_neurons)):
        yield Case(name, _fused_hidden, _plain_hidden, (random(num_rows, length, batch_size).to(dtype), *neurons))

    inputs = random(2 * num_neurons, length, batch_size).to(dtype)
    bias = random(num_neurons)
    state = random(batch_size, num_neurons)
    yield Case("the recurrence", fused_recurrence, _plain_recurrence, (inputs, bias, state))

    # The second row has a short document, and then one that repeats it. Large logits reach the exponent's limits.
    tokens = torch.tensor([[*TEXT], [*TEXT[:-40], END_OF_TEXT, *TEXT[:19], END_OF_TEXT, *TEXT[:19]]]).T
    tokens = torch.where(tokens == ord(" "), VOCAB_SIZE - 1, tokens)
    logits = (random(length, 2, VOCAB_SIZE) ** 5).to(dtype)
    factors = random(7).exp(), random(len(TEXT) - 20).exp(), torch.tensor([0.75]), torch.tensor([1.25])
    yield Case("the copy head", _fused_copy_head, _plain_copy_head, (logits, tokens, *factors))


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


def _run_plain_neurons(x: Tensor, beta: Tensor, threshold: Tensor, v: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Return the fields of `Activity` for the currents `x` [L, B, N]."""
    events, v = lif(x, v, beta, threshold, SURROGATE_SLOPE, max_event=MAX_EVENT)
    events = events.permute(2, 0, 1)
    return events.roll(1, 0), v, events.detach().sign().sum(1)


def _fused_input(
    u: Tensor, branch: Tensor, taps: Tensor, past: Tensor, beta: Tensor, threshold: Tensor, v: Tensor
) -> tuple[Tensor, ...]:
    u, past, activity = read_stream(u, branch, taps, past, _describe(beta, threshold), v)
    return u, past, *activity


def _plain_input(u: Tensor, branch: Tensor, taps: Tensor, past: Tensor, *neurons: Tensor) -> tuple[Tensor, ...]:
    u = u + branch
    x, past = causal_conv(rms_norm(u.permute(1, 2, 0)), taps, past)
    return u, past, *_run_plain_neurons(x, *neurons)


def _fused_hidden(x: Tensor, beta: Tensor, threshold: Tensor, v: Tensor) -> tuple[Tensor, ...]:
    events = x.new_empty(len(beta), *x.shape[1:])
    return read_currents(x, _describe(beta, threshold), v, is_gated=len(x) > len(beta), events=events)


def _plain_hidden(x: Tensor, beta: Tensor, threshold: Tensor, v: Tensor) -> tuple[Tensor, ...]:
    if len(x) > len(beta):
        x, gate = x.chunk(2)
        x = x * F.silu(gate)
    return _run_plain_neurons(rms_norm(x.permute(1, 2, 0)), beta, threshold, v)


def _plain_recurrence(inputs: Tensor, bias: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
    y, state = gated_recurrence(inputs.permute(1, 2, 0), bias, state)
    return y.permute(2, 0, 1), state


def _fused_copy_head(*inputs: Tensor) -> list[Tensor]:
    return [fused_copy_head(*inputs)]


def _plain_copy_head(*inputs: Tensor) -> list[Tensor]:
    return [compute_copy_head(*inputs)]
