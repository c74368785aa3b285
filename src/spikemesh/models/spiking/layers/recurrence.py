"""A gated recurrence, which is a block's memory of the earlier text.

Shapes: L tokens (time), B batch, N channels.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from spikemesh.kernels.spiking.recurrence import recurrence_backward, recurrence_forward
from spikemesh.models.spiking.layers.compiled import Draw, has_kernels, matches_torch
from spikemesh.models.spiking.layers.functional import call_with_recomputation
from spikemesh.models.spiking.layers.fused.check import Case
from spikemesh.models.spiking.layers.memory_format import split_features

Scan = Callable[[Tensor, Tensor, Tensor], tuple[Tensor, Tensor]]


class GatedRecurrence(nn.Module):
    """A moving average per channel, whose forget gate depends on the token: the minGRU of Feng et al. (2024).

        keep[t] = sigmoid(gate[t] + bias)
        y[t]    = keep[t] * y[t - 1] + (1 - keep[t]) * x[t]

    An average never exceeds its inputs, so the state stays bounded in a text of any length.

    Attributes:
        bias: The gates' biases [N]. The constructor leaves them at zero.
    """

    def __init__(self, num_channels: int) -> None:
        super().__init__()
        self.bias = nn.Parameter(torch.zeros(num_channels))

    def initial_state(self, batch_size: int) -> Tensor:
        """Return the output before the first token: zeros [B, N]."""
        return self.bias.new_zeros(batch_size, len(self.bias))

    def forward(self, inputs: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
        """Run the recurrence over a sequence.

        Args:
            inputs: All values `x`, and then all gates, [L, B, 2 * N].
            state: The previous output [B, N]. The arithmetic uses its dtype, also under autocast.

        Returns:
            The output [L, B, N] with the dtype of `inputs`, and the new state.
        """
        return gated_recurrence(inputs, self.bias, state)


def gated_recurrence(inputs: Tensor, bias: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
    """Compute `GatedRecurrence.forward` with the given `bias`."""
    if has_kernels(bias, state) and matches_torch(_list_cases):
        return _gate_and_scan(_run_kernel, inputs, bias, state)
    # The intermediate results are several times as large as the inputs, so the backward pass computes them again.
    return call_with_recomputation(_gate_and_scan, _scan, inputs, bias, state)


def _gate_and_scan(scan: Scan, inputs: Tensor, bias: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
    x, gate = split_features(inputs, 2)
    keep = torch.sigmoid(gate + bias).to(state.dtype)
    y, state = scan(x.to(state.dtype), keep, state)
    return y.to(inputs.dtype), state


def _scan(x: Tensor, keep: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
    y = _accumulate((1 - keep) * x, keep, state)
    return y, y[-1].clone()


def _accumulate(written: Tensor, keep: Tensor, state: Tensor) -> Tensor:
    """Compute y[t] = keep[t] * y[t - 1] + written[t] with a parallel scan (Blelloch 1990).

    A loop would launch several GPU kernels per token. But two consecutive steps combine into one of the same form, so a
    sequence of half the length gives every second output. One more step gives the others.
    """
    if len(written) <= 1:
        return torch.addcmul(written, keep, state)
    written_even, written_odd = _split_even_and_odd(written)
    keep_even, keep_odd = _split_even_and_odd(keep)
    written_by_pair = torch.addcmul(written_odd, keep_odd, written_even)
    y_odd = _accumulate(written_by_pair, keep_even * keep_odd, state)
    previous = torch.cat([state.unsqueeze(0), y_odd[:-1]])
    y_even = torch.addcmul(written_even, keep_even, previous)
    y = torch.stack([y_even, y_odd], 1).flatten(0, 1)
    return y[: len(written)]


def _split_even_and_odd(x: Tensor) -> tuple[Tensor, ...]:
    """Return the even and the odd steps of `x` [L, B, N]. Zeros complete the last pair."""
    if len(x) % 2:
        x = F.pad(x, (0, 0, 0, 0, 0, 1))
    return torch.unflatten(x, 0, (-1, 2)).unbind(1)


def _run_kernel(x: Tensor, keep: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
    by_channel = [values.movedim(-1, 0).contiguous() for values in (x, keep, state)]
    y = _CompiledScan.apply(*by_channel).movedim(0, -1)  # type: ignore[no-untyped-call]
    # Without the copy, the state would keep the whole sequence in memory.
    return y, y[-1].clone()


def _list_cases(random: Draw) -> list[Case]:
    return [Case("gated_recurrence", _run_kernel, _scan, (random(6, 2, 8), random(6, 2, 8).sigmoid(), random(2, 8)))]


class _CompiledScan(torch.autograd.Function):
    """`_scan` for contiguous CPU tensors [N, L, B], and a state [N, B]."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, keep: Tensor, state: Tensor) -> Tensor:
        y = torch.empty_like(x)
        inputs = [values.detach().numpy() for values in (x, keep, state)]
        recurrence_forward(*inputs, y=y.numpy(), num_threads=torch.get_num_threads())
        ctx.save_for_backward(x, keep, state, y)
        return y

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_y: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        x, keep, state, y = ctx.saved_tensors
        grad_x = torch.empty_like(x)
        grad_keep = torch.empty_like(keep)
        grad_state = torch.empty_like(state)
        inputs = [values.detach().numpy() for values in (x, keep, state, y, grad_y.contiguous())]
        recurrence_backward(
            *inputs,
            grad_x=grad_x.numpy(),
            grad_keep=grad_keep.numpy(),
            grad_state=grad_state.numpy(),
            num_threads=torch.get_num_threads(),
        )
        return grad_x, grad_keep, grad_state
