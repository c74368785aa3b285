"""Fast weights: a memory that the text itself writes, by the delta rule (Schlag, Irie & Schmidhuber 2021).

A head has 64 keys in eight groups, and a row of 32 numbers for each. At every token the key of each group wins that
hears most, so eight fire together. What comes is written behind the eight that won a token ago, as far as their rows
do not say it already; the eight that win now say what followed them before:

    error[t]  = value[t] - mean of the rows of the keys that won at t - 1
    rows      = 63/64 * rows + error[t] / (1 + (1 + gate[t])**2), those of the same keys
    y[t]      = 2 * mean of the rows of the keys that win at t

Keys [64], value [32] and gate are currents of synapses, trained as all others. The gradient of who wins is that of a
softmax over the group. Without the 63/64 rows grow in long texts, against each other, and say less.

Shapes: L token (time), B batch, H head.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from spikemesh.kernels.spiking.fast_weights import (
    FAST_CURRENTS,
    FAST_STATE,
    GROUPS,
    KEPT,
    KEYS,
    KEYS_OF_GROUP,
    VALUES,
    fast_weights_backward,
    fast_weights_forward,
)
from spikemesh.snn.compiled import has_kernels
from spikemesh.snn.memory_format import feature_major, is_feature_major, time_major

STRETCH = 128
"""Tokens whose errors are solved for at once in torch."""


def fast_weights(x: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
    """Currents x [L, B, H * 97], `state` [B, H, 2112] -> (currents [L, B, H * 32], state). At rest a state is zeros."""
    lay = feature_major if is_feature_major(x) else time_major
    x = time_major(x)
    if has_kernels(x):
        y, state = _Compiled.apply(x, state)  # type: ignore[no-untyped-call]
        return lay(y), state
    with torch.autocast(x.device.type, enabled=False):
        said = []
        for part in torch.split(x.to(state.dtype), STRETCH):
            y, state = _stretch(part, state)
            said.append(y)
        return lay(torch.cat(said)), state


def initial_state(like: Tensor, batch_size: int, num_heads: int) -> Tensor:
    """At rest: nothing was written yet, and no key has won."""
    return like.new_zeros(batch_size, num_heads, FAST_STATE)


def _stretch(x: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
    """All tokens at once: the errors are the solution of a triangular system, as each is made of those before."""
    heads = x.reshape(*x.shape[:2], -1, FAST_CURRENTS).permute(1, 2, 0, 3)  # [B, H, L, 97]
    heard, values, gate = torch.split(heads, [KEYS, VALUES, 1], 3)
    keys = _winners(heard)
    rows, won = state[:, :, : KEYS * VALUES].reshape(*state.shape[:2], KEYS, VALUES), state[:, :, KEYS * VALUES :]
    last = torch.cat([won.unsqueeze(2), keys[:, :, :-1]], 2)
    share = 1 / (1 + (1 + gate).square())
    # What is left of a row at each token, [B, H, L, 64]; what was written since has faded less by what was left then.
    left = KEPT ** last.detach().cumsum(2)
    reading, writing = last * left / KEPT ** last.detach(), last / left
    # What is written at a token is share * (value - what the rows said at first - what was written to them since).
    earlier = (reading @ writing.mT).tril(-1) * share / GROUPS
    at_first = share * (values - reading @ rows / GROUPS)
    written = torch.linalg.solve_triangular(earlier, at_first, upper=False, unitriangular=True)
    y = (keys * left @ rows + (keys * left @ writing.mT).tril() @ written) * (2 / GROUPS)
    rows = (rows + writing.mT @ written) * left[:, :, -1].unsqueeze(3)
    state = torch.cat([rows.flatten(2), keys[:, :, -1]], 2)
    return y.permute(2, 0, 1, 3).flatten(2), state


def _winners(heard: Tensor) -> Tensor:
    """Currents [..., 64] -> a one for the key that wins in each group. Its gradient is that of a softmax."""
    groups = _groups(heard)
    soft = torch.softmax(groups, -1)
    hard = torch.zeros_like(soft).scatter(-1, groups.argmax(-1, keepdim=True), 1.0)
    return (hard + (soft - soft.detach())).flatten(-2)


def _groups(keys: Tensor) -> Tensor:
    """[..., 64] -> [..., 8, 8], a view."""
    return keys.view(*keys.shape[:-1], GROUPS, KEYS_OF_GROUP)


class _Compiled(torch.autograd.Function):
    """`fast_weights` time-major, on the CPU."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, before: Tensor) -> tuple[Tensor, Tensor]:
        length, batch, currents = x.shape
        y, state = x.new_empty(length, batch, currents // FAST_CURRENTS * VALUES), before.detach().clone()
        fast_weights_forward(x.detach().numpy(), state.numpy(), y=y.numpy(), num_threads=torch.get_num_threads())
        ctx.save_for_backward(x, before)
        ctx.set_materialize_grads(False)
        return y, state

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_y: Tensor | None, grad_state: Tensor | None) -> tuple[Tensor, Tensor]:
        x, before = ctx.saved_tensors
        grad_x = torch.empty_like(x)
        if grad_y is None:
            grad_y = x.new_zeros(*x.shape[:2], x.shape[2] // FAST_CURRENTS * VALUES)
        grad_state = torch.zeros_like(before) if grad_state is None else grad_state.clone()
        fast_weights_backward(
            x.numpy(),
            before.detach().numpy(),
            grad_y.contiguous().numpy(),
            grad_state=grad_state.numpy(),
            grad_x=grad_x.numpy(),
            num_threads=torch.get_num_threads(),
        )
        heard, grad_keys = (_groups(each.view(-1, FAST_CURRENTS)[:, :KEYS]) for each in (x, grad_x))
        soft = torch.softmax(heard, -1)
        weighed = soft * grad_keys
        grad_keys.copy_(weighed - soft * weighed.sum(-1, keepdim=True))
        return grad_x, grad_state
