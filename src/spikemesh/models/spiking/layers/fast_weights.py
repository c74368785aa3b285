"""Fast weights: an associative memory that is updated at every token by the delta rule.

The method follows Schlag, Irie & Schmidhuber 2021, with sparse keys. The memory consists of independent *heads*. Each
head has a fixed set of 64 *keys*, and stores a row of 32 numbers for each key. At each token, a trained linear layer
gives the head 97 inputs: a score for each of the 64 keys, a value vector of 32 numbers, and a gate that controls the
write strength.

The keys form 8 groups of 8, and the highest-scoring key of each group *wins*. A write takes the 8 rows that won at the
previous token, and moves their mean toward the current token's value. A read averages the 8 rows that win at the
current token. If the same rows won at an earlier token, the read thus recalls the value of the token after that one:

    error[t] = value[t] - mean(rows[winners[t - 1]])
    rows[winners[t - 1]] = 63/64 * rows[winners[t - 1]] + error[t] / (1 + (1 + gate[t])**2)
    y[t] = 2 * mean(rows[winners[t]])

The factor 63/64 keeps the rows bounded. A write corrects only the mean of 8 rows, so without this decay, the rows could
grow large in opposite directions. In a later read of only some of these rows, the large values would not cancel.

The backward pass treats winner selection as a softmax over each group (a straight-through estimator).

Shapes: L tokens (time), B batch, H heads.
"""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from spikemesh.kernels.spiking.fast_weights import (
    HEAD_DIM,
    HEAD_INPUTS,
    HEAD_STATE_SIZE,
    KEYS_PER_GROUP,
    NUM_KEY_GROUPS,
    NUM_KEYS,
    ROW_DECAY,
    fast_weights_backward,
    fast_weights_forward,
)
from spikemesh.models.spiking.layers.compiled import Draw, has_kernels, matches_torch
from spikemesh.models.spiking.layers.functional import call_with_recomputation
from spikemesh.models.spiking.layers.fused.check import Case
from spikemesh.models.spiking.layers.memory_format import is_feature_major, to_feature_major, to_time_major

CHUNK_TOKENS = 128
"""Number of consecutive tokens that the torch implementation processes in parallel."""


def fast_weights(x: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
    """Run the fast-weight memory over a sequence.

    Args:
        x: Key scores, values and gate of each head, [L, B, H * 97].
        state: Each head's 64 rows of 32 numbers, flattened and followed by 64 flags that are 1 for the previous token's
            winners. The shape is [B, H, 2112]. `initial_state` creates an empty state.

    Returns:
        The output [L, B, H * 32] with the dtype and memory format of `x`, and the new state. The arithmetic uses the
        dtype of `state`, also under autocast.
    """
    restore_format = to_feature_major if is_feature_major(x) else to_time_major
    x = to_time_major(x)
    if has_kernels(state) and matches_torch(_list_cases):  # A float32 state on a CPU uses the C++ kernel.
        y, state = _CompiledFastWeights.apply(x.float(), state)  # type: ignore[no-untyped-call]
        return restore_format(y.to(x.dtype)), state
    outputs = []
    device_type = x.device.type
    with torch.autocast(device_type, enabled=False) if torch.amp.is_autocast_available(device_type) else nullcontext():
        for part in torch.split(x, CHUNK_TOKENS):
            # The intermediate results are over ten times as large as the input, so the backward pass recomputes them.
            y, state = call_with_recomputation(_forward_chunk, part, state)
            outputs.append(y.to(x.dtype))
        return restore_format(torch.cat(outputs)), state


def initial_state(like: Tensor, batch_size: int, num_heads: int) -> Tensor:
    """Return an empty memory with no previous winners, on the device and with the dtype of `like`."""
    return like.new_zeros(batch_size, num_heads, HEAD_STATE_SIZE)


def _forward_chunk(x: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
    """Process consecutive tokens in parallel, and return their output and the new state.

    An *update* is the vector that a write adds to its rows. Each token's update depends linearly on the updates of
    earlier tokens, so all updates can be found by solving one triangular system.
    """
    heads = x.to(state.dtype).reshape(*x.shape[:2], -1, HEAD_INPUTS).permute(1, 2, 0, 3)  # [B, H, L, 97]
    key_scores, values, gate = torch.split(heads, [NUM_KEYS, HEAD_DIM, 1], 3)
    keys = _select_winners(key_scores)
    matrix, last_winners = torch.split(state, [NUM_KEYS * HEAD_DIM, NUM_KEYS], 2)
    rows = matrix.reshape(*state.shape[:2], NUM_KEYS, HEAD_DIM)
    previous_keys = torch.cat([last_winners.unsqueeze(2), keys[:, :, :-1]], 2)
    write_rate = 1 / (1 + (1 + gate).square())
    # How much each row has decayed since the chunk began, [B, H, L, 64]. From token s to token t, a row is multiplied
    # by decay[t] / decay[s].
    decay = ROW_DECAY ** previous_keys.detach().cumsum(2)
    # The error reads the rows before this token's decay, and the update is added after it.
    read_keys = previous_keys * decay / ROW_DECAY ** previous_keys.detach()
    write_keys = previous_keys / decay
    # update[t] = write_rate[t] * (value[t] - read of the initial rows - read of this chunk's earlier updates)
    coupling = _matmul(read_keys, write_keys.mT).tril(-1) * write_rate / NUM_KEY_GROUPS
    initial_errors = write_rate * (values - _matmul(read_keys, rows) / NUM_KEY_GROUPS)
    updates = torch.linalg.solve_triangular(coupling, initial_errors, upper=False, unitriangular=True)
    overlaps = _matmul(keys * decay, write_keys.mT).tril()
    y = (_matmul(keys * decay, rows) + _matmul(overlaps, updates)) * (2 / NUM_KEY_GROUPS)
    rows = (rows + _matmul(write_keys.mT, updates)) * decay[:, :, -1].unsqueeze(3)
    state = torch.cat([rows.flatten(2), keys[:, :, -1]], 2)
    return y.permute(2, 0, 1, 3).flatten(2), state


def _matmul(left: Tensor, right: Tensor) -> Tensor:
    """Return `left @ right`, without a matrix product if an axis has size 1, as in a chunk of one token.

    Each axis is the inner one in the forward or the backward pass. On CUDA, torch sends a product with an inner size of
    1 to Triton, which fails without a C compiler.
    """
    if 1 in (*left.shape[-2:], right.shape[-1]):
        return (left.unsqueeze(-1) * right.unsqueeze(-3)).sum(-2)
    return left @ right


def _select_winners(key_scores: Tensor) -> Tensor:
    """One-hot encode the highest score in each group of `key_scores` [..., 64], with a softmax gradient."""
    groups = _split_groups(key_scores)
    soft = torch.softmax(groups, -1)
    hard = torch.zeros_like(soft).scatter(-1, groups.argmax(-1, keepdim=True), 1.0)
    return (hard + (soft - soft.detach())).flatten(-2)


def _split_groups(keys: Tensor) -> Tensor:
    """View [..., 64] as [..., 8, 8]."""
    return keys.view(*keys.shape[:-1], NUM_KEY_GROUPS, KEYS_PER_GROUP)


def _list_cases(random: Draw) -> list[Case]:
    x = random(8, 2, 2 * HEAD_INPUTS)
    _, state = _forward_chunk(random(*x.shape), initial_state(x, 2, 2))
    return [Case("fast_weights", _CompiledFastWeights.apply, _forward_chunk, (x, state))]


class _CompiledFastWeights(torch.autograd.Function):
    """Compiled `fast_weights` for time-major CPU tensors."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, state_in: Tensor) -> tuple[Tensor, Tensor]:
        length, batch, num_inputs = x.shape
        y = x.new_empty(length, batch, num_inputs // HEAD_INPUTS * HEAD_DIM)
        state = state_in.detach().clone()
        fast_weights_forward(x.detach().numpy(), state.numpy(), y=y.numpy(), num_threads=torch.get_num_threads())
        ctx.save_for_backward(x, state_in)
        ctx.set_materialize_grads(False)
        return y, state

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_y: Tensor | None, grad_state: Tensor | None) -> tuple[Tensor, Tensor]:
        x, state_in = ctx.saved_tensors
        grad_x = torch.empty_like(x)
        if grad_y is None:
            grad_y = x.new_zeros(*x.shape[:2], x.shape[2] // HEAD_INPUTS * HEAD_DIM)
        grad_state = torch.zeros_like(state_in) if grad_state is None else grad_state.clone()
        inputs = (x.numpy(), state_in.detach().numpy(), grad_y.contiguous().numpy())
        threads = torch.get_num_threads()
        fast_weights_backward(*inputs, grad_state=grad_state.numpy(), grad_x=grad_x.numpy(), num_threads=threads)
        # The kernel wrote the gradient of the 0/1 winner flags. Pass it back through the softmax to the key scores.
        key_scores, grad_keys = (_split_groups(tensor.view(-1, HEAD_INPUTS)[:, :NUM_KEYS]) for tensor in (x, grad_x))
        soft = torch.softmax(key_scores, -1)
        weighted = soft * grad_keys
        grad_keys.copy_(weighted - soft * weighted.sum(-1, keepdim=True))
        return grad_x, grad_state
