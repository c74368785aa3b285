"""Triton kernels for the gated recurrence. `layers/fused/recurrence.py` launches them.

A *lane* is one channel in one batch row. Like those of `neurons.py`, it walks through time with its state in a
register, and requests a group of tokens in advance. It computes:

    keep = sigmoid(gate + bias)
    y = keep * y + (1 - keep) * x

Shapes, for N channels, L steps and a batch of B: `x`, `gate` and `y` are contiguous as [N, L, B]. States are [N, B].
"""

import triton.language as tl

from spikemesh.models.spiking.layers.fused.kernels import kernel
from spikemesh.models.spiking.layers.fused.kernels.neurons import load_group, locate_lanes, receive_group


@kernel()
def forward(
    x,
    gate,
    bias,
    state,
    y,
    last_state,
    num_steps,
    batch_size,
    num_lanes,
    block_size: tl.constexpr,
    group_size: tl.constexpr,
):
    """Run the recurrence. Only the stored outputs are rounded, so small changes of a slow channel add up."""
    lane, channel, row, mask = locate_lanes(batch_size, num_lanes, block_size)
    gate_bias = tl.load(bias + channel)
    average = tl.load(state + lane)
    offsets = channel * num_steps * batch_size + row

    num_left = num_steps
    for size in tl.static_range(group_size, 0, 1 - group_size):
        next_x = load_group(x + offsets, batch_size, num_left, size)
        next_gate = load_group(gate + offsets, batch_size, num_left, size)
        for _ in range(num_left // size):
            num_left -= size
            group_x = receive_group(next_x, size)
            group_gate = receive_group(next_gate, size)
            outputs = y + offsets
            offsets += size * batch_size
            next_x = load_group(x + offsets, batch_size, num_left, size)
            next_gate = load_group(gate + offsets, batch_size, num_left, size)

            for step in tl.static_range(size):
                keep = tl.sigmoid(group_gate[step] + gate_bias)
                average = keep * average + (1.0 - keep) * group_x[step]
                tl.store(outputs + step * batch_size, average, mask=mask)

    tl.store(last_state + lane, average, mask=mask)


@kernel()
def backward(
    x,
    gate,
    bias,
    y,
    grad_y,
    grad_last_state,
    grad_x,
    grad_gate,
    grad_bias,
    grad_state,
    num_steps,
    batch_size,
    num_lanes,
    block_size: tl.constexpr,
    group_size: tl.constexpr,
):
    """Walk back through time. The gradient of the bias is per lane, so the caller sums it over the batch.

    The derivative of y[t] by its gate is (1 - keep) * keep * (y[t - 1] - x[t]). That equals (1 - keep) * (y[t] - x[t]),
    so a step needs only the values of its own token.
    """
    lane, channel, row, mask = locate_lanes(batch_size, num_lanes, block_size)
    gate_bias = tl.load(bias + channel)
    grad_average = tl.load(grad_last_state + lane)
    sum_bias = tl.zeros((block_size,), tl.float32)
    offsets = (channel * num_steps + num_steps - 1) * batch_size + row

    num_left = num_steps
    for size in tl.static_range(group_size, 0, 1 - group_size):
        next_x = load_group(x + offsets, -batch_size, num_left, size)
        next_gate = load_group(gate + offsets, -batch_size, num_left, size)
        next_y = load_group(y + offsets, -batch_size, num_left, size)
        next_grad = load_group(grad_y + offsets, -batch_size, num_left, size)
        for _ in range(num_left // size):
            num_left -= size
            group_x = receive_group(next_x, size)
            group_gate = receive_group(next_gate, size)
            group_y = receive_group(next_y, size)
            group_grad = receive_group(next_grad, size)
            grad_values = grad_x + offsets
            grad_logits = grad_gate + offsets
            offsets -= size * batch_size
            next_x = load_group(x + offsets, -batch_size, num_left, size)
            next_gate = load_group(gate + offsets, -batch_size, num_left, size)
            next_y = load_group(y + offsets, -batch_size, num_left, size)
            next_grad = load_group(grad_y + offsets, -batch_size, num_left, size)

            for step in tl.static_range(size):
                keep = tl.sigmoid(group_gate[step] + gate_bias)
                grad_average += group_grad[step]
                grad_value = (1.0 - keep) * grad_average
                grad_logit = grad_value * (group_y[step] - group_x[step])
                tl.store(grad_values - step * batch_size, grad_value, mask=mask)
                tl.store(grad_logits - step * batch_size, grad_logit, mask=mask)
                sum_bias += grad_logit
                grad_average *= keep

    tl.store(grad_state + lane, grad_average, mask=mask)
    tl.store(grad_bias + lane, sum_bias, mask=mask)
