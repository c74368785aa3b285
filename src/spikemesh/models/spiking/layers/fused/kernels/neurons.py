"""Triton kernels for leaky integrate-and-fire neurons. `layers/fused/neurons.py` launches them.

A *lane* is one neuron in one batch row. It walks through time with its state in registers, and computes:

    current = conv(x * silu(gate) * scale)      without the gate or the convolution if `gate` or `taps` is None
    v = beta * v + current
    if v >= threshold: send unit * min(1 + floor((v - threshold) / unit), max_event), and set v = 0

Neuron n stores its events in row `destination[n]`, which shuffles them for the next matrix. The convolution is causal
and has four taps. In it, a name that ends in k refers to a distance of k tokens.

One token of a neuron is only B numbers in memory, and the next token follows them. A lane therefore loads a *group* of
tokens before it computes the first, so that it waits for the memory once and uses all that arrives. The test whether a
token exists allows any number of steps. As a branch, it also keeps the assembler from moving arithmetic in between the
loads, where it would wait for the first of them before the last has started.

Shapes, for N neurons, L steps and a batch of B: `x`, `gate`, `events` and `excess` are [N, L, B] with the given
strides. `scale`, the factor of the RMS norm, is [L, B]. `taps` is [N, 4], and `past`, the convolution's earlier inputs,
is [3, N, B]. Potentials and `event_counts` are [N, B].
"""

import triton
import triton.language as tl

from spikemesh.models.spiking.layers.fused.kernels import kernel
from spikemesh.models.spiking.layers.fused.kernels.norm import apply_gate

GROUP_SIZE = tl.constexpr(8)
"""Tokens per group. In a batch of 8, their 16-bit values fill a cache line of 128 bytes."""


@triton.jit
def locate_lanes(batch_size, num_lanes, block_size: tl.constexpr):
    """Return this program's lanes, their neurons and batch rows, and which of them exist."""
    # Lanes have 32-bit indices, which saves registers. A neuron's offset in the activations can need 64 bits.
    index = tl.program_id(0) * block_size + tl.arange(0, block_size)
    lane = tl.minimum(index, num_lanes - 1)  # Spare threads repeat the last lane, so that only stores need the mask.
    neuron = (lane // batch_size).to(tl.int64)
    return lane, neuron, lane % batch_size, index < num_lanes


@triton.jit
def load_group(pointer, stride, num_left, group_size: tl.constexpr):
    """Return a tuple with the values of the next `group_size` tokens, of which only the first `num_left` exist."""
    values = ()
    for step in tl.static_range(group_size):
        values += (tl.load(pointer, mask=step < num_left),)  # type: ignore[assignment]
        pointer += stride
    return values


@triton.jit
def _load_taps(taps, neuron):
    tap0 = tl.load(taps + 4 * neuron)
    tap1 = tl.load(taps + 4 * neuron + 1)
    tap2 = tl.load(taps + 4 * neuron + 2)
    tap3 = tl.load(taps + 4 * neuron + 3)
    return tap0, tap1, tap2, tap3


@triton.jit
def _load_past(past, num_lanes):
    """Load the values with a delay of 1, 2 and 3 tokens. In memory, the oldest comes first."""
    x3 = tl.load(past)
    x2 = tl.load(past + num_lanes)
    x1 = tl.load(past + 2 * num_lanes)
    return x1, x2, x3


@triton.jit
def _store_past(past, x1, x2, x3, num_lanes, mask):
    tl.store(past, x3, mask=mask)
    tl.store(past + num_lanes, x2, mask=mask)
    tl.store(past + 2 * num_lanes, x1, mask=mask)


@kernel
def forward(
    x,
    gate,
    scale,
    taps,
    past,
    beta,
    threshold,
    v0,
    destination,
    events,
    excess,
    last_past,
    last_v,
    event_counts,
    unit,
    inverse_unit,
    max_event,
    neuron_stride,
    step_stride,
    num_steps,
    batch_size,
    num_lanes,
    block_size: tl.constexpr,
):
    """Run the neurons. `excess` receives the potential minus the threshold, for the backward pass."""
    lane, neuron, row, mask = locate_lanes(batch_size, num_lanes, block_size)
    decay = tl.load(beta + neuron)
    theta = tl.load(threshold + neuron)
    v = tl.load(v0 + lane)
    if taps is not None:
        tap0, tap1, tap2, tap3 = _load_taps(taps, neuron)
        x1, x2, x3 = _load_past(past + lane, num_lanes)
    count = tl.zeros((block_size,), tl.float32)
    offsets = neuron * neuron_stride + row
    excess += offsets
    events += tl.load(destination + neuron) * neuron_stride + row

    for num_done in range(0, num_steps, GROUP_SIZE):
        num_left = num_steps - num_done
        group_x = load_group(x + offsets, step_stride, num_left, GROUP_SIZE)
        group_scale = load_group(scale + num_done * batch_size + row, batch_size, num_left, GROUP_SIZE)
        if gate is not None:
            group_gate = load_group(gate + offsets, step_stride, num_left, GROUP_SIZE)
        for step in tl.static_range(GROUP_SIZE):
            if step < num_left:
                current = group_x[step].to(tl.float32)
                if gate is not None:
                    current = apply_gate(current, group_gate[step].to(tl.float32))
                current *= group_scale[step]
                if taps is not None:
                    x0 = current
                    current = tap0 * x0 + tap1 * x1 + tap2 * x2 + tap3 * x3
                    x3 = x2
                    x2 = x1
                    x1 = x0
                v = tl.fma(decay, v, current)
                fires = v >= theta
                level = tl.minimum(tl.floor((v - theta) * inverse_unit) + 1.0, max_event)
                tl.store(events, tl.where(fires, level * unit, 0.0), mask=mask)
                tl.store(excess, v - theta, mask=mask)
                count += tl.where(fires, 1.0, 0.0)
                v = tl.where(fires, 0.0, v)
                events += step_stride
                excess += step_stride
        offsets += GROUP_SIZE * tl.cast(step_stride, tl.int64)

    tl.store(last_v + lane, v, mask=mask)
    tl.store(event_counts + lane, count, mask=mask)
    if taps is not None:
        _store_past(last_past + lane, x1, x2, x3, num_lanes, mask)


@kernel
def backward(
    x,
    scale,
    taps,
    past,
    beta,
    threshold,
    v0,
    destination,
    excess,
    grad_events,
    grad_last_past,
    grad_last_v,
    grad_normed,
    grad_taps,
    grad_past,
    grad_beta,
    grad_threshold,
    grad_v0,
    slope,
    height,
    span,
    neuron_stride,
    step_stride,
    num_steps,
    batch_size,
    num_lanes,
    block_size: tl.constexpr,
):
    """Walk back through time, and compute the gradient of the gated and scaled currents.

    The gradients of the parameters are per lane, so the caller sums them over the batch. Events grow while the excess
    is between 0 and `span`. At a distance d from that interval, the surrogate gradient is height / (1 + (slope * d)^2).
    """
    lane, neuron, row, mask = locate_lanes(batch_size, num_lanes, block_size)
    decay = tl.load(beta + neuron)
    theta = tl.load(threshold + neuron)
    grad_v = tl.load(grad_last_v + lane)
    # Each variable that the loop updates needs its own `tl.zeros`. Triton finds these variables by comparing values
    # before and after one iteration, so `grad2 = grad1` would look like no change if both started as the same value.
    sum_beta = tl.zeros((block_size,), tl.float32)
    sum_threshold = tl.zeros((block_size,), tl.float32)
    grad1 = tl.zeros((block_size,), tl.float32)  # the gradient of the potential before the reset, one token later
    if taps is not None:
        tap0, tap1, tap2, tap3 = _load_taps(taps, neuron)
        grad_x1, grad_x2, grad_x3 = _load_past(grad_last_past + lane, num_lanes)
        grad2 = tl.zeros((block_size,), tl.float32)
        grad3 = tl.zeros((block_size,), tl.float32)
        sum_tap0 = tl.zeros((block_size,), tl.float32)
        sum_tap1 = tl.zeros((block_size,), tl.float32)
        sum_tap2 = tl.zeros((block_size,), tl.float32)
        sum_tap3 = tl.zeros((block_size,), tl.float32)
        scales = scale + row + (num_steps - 1) * batch_size
    last = row + (num_steps - 1) * tl.cast(step_stride, tl.int64)
    offsets = neuron * neuron_stride + last
    shuffled_offsets = tl.load(destination + neuron) * neuron_stride + last
    # The convolution doubles the loads per token. A whole group of them would take too many registers.
    group_size: tl.constexpr = GROUP_SIZE if taps is None else GROUP_SIZE // 2

    for num_done in range(0, num_steps, group_size):
        num_left = num_steps - num_done
        group_excess = load_group(excess + offsets, -step_stride, num_left, group_size)
        group_grad = load_group(grad_events + shuffled_offsets, -step_stride, num_left, group_size)
        shuffled_offsets -= group_size * tl.cast(step_stride, tl.int64)
        if taps is not None:
            group_x = load_group(x + offsets, -step_stride, num_left, group_size)
            group_scale = load_group(scales, -batch_size, num_left, group_size)
            scales -= group_size * batch_size
        for step in tl.static_range(group_size):
            if step < num_left:
                above = group_excess[step].to(tl.float32)
                fires = above >= 0.0
                distance = slope * (above - tl.minimum(tl.maximum(above, 0.0), span))
                grad0 = group_grad[step].to(tl.float32) * (height / (1.0 + distance * distance))
                sum_threshold -= grad0
                grad0 += tl.where(fires, 0.0, grad_v)
                sum_beta += grad1 * tl.where(fires, 0.0, above + theta)
                grad_v = decay * grad0
                if taps is None:
                    tl.store(grad_normed + offsets, grad0, mask=mask)
                else:
                    tl.store(grad_normed + offsets, grad_x1 + tap0 * grad0, mask=mask)
                    grad_x1 = grad_x2 + tap1 * grad0
                    grad_x2 = grad_x3 + tap2 * grad0
                    grad_x3 = tap3 * grad0
                    x0 = group_x[step] * group_scale[step]
                    sum_tap0 += grad0 * x0
                    sum_tap1 += grad1 * x0
                    sum_tap2 += grad2 * x0
                    sum_tap3 += grad3 * x0
                    grad3 = grad2
                    grad2 = grad1
                grad1 = grad0
                offsets -= step_stride

    sum_beta += grad1 * tl.load(v0 + lane)
    tl.store(grad_v0 + lane, grad_v, mask=mask)
    tl.store(grad_beta + lane, sum_beta, mask=mask)
    tl.store(grad_threshold + lane, sum_threshold, mask=mask)
    if taps is not None:
        x1, x2, x3 = _load_past(past + lane, num_lanes)
        _store_past(grad_past + lane, grad_x1, grad_x2, grad_x3, num_lanes, mask)
        sum_tap1 += grad1 * x1
        sum_tap2 += grad1 * x2 + grad2 * x1
        sum_tap3 += grad1 * x3 + grad2 * x2 + grad3 * x1
        tl.store(grad_taps + lane, sum_tap0, mask=mask)
        tl.store(grad_taps + lane + num_lanes, sum_tap1, mask=mask)
        tl.store(grad_taps + lane + 2 * num_lanes, sum_tap2, mask=mask)
        tl.store(grad_taps + lane + 3 * num_lanes, sum_tap3, mask=mask)
