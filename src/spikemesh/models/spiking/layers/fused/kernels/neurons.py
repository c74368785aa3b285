"""Triton kernels for leaky integrate-and-fire neurons. `layers/fused/neurons.py` launches them.

A *lane* is one neuron in one batch row. It walks through time with its state in registers, and computes:

    current = conv(x * silu(gate) * scale)      without the gate or the convolution if `gate` or `taps` is None
    v = beta * v + current
    if v >= threshold: send unit * min(1 + floor((v - threshold) / unit), max_event), and set v = 0

Neuron n stores its events in row `destination[n]`, which shuffles them for the next matrix. The convolution is causal
and has four taps. In it, a name that ends in k refers to a distance of k tokens.

A layer has too few lanes to hide the memory's latency by switching between them. A lane therefore requests the next
*group* of tokens before it computes the current one. It takes whole groups first, and then the remaining tokens one by
one. A group has no branch, so the arithmetic of its tokens overlaps.

Shapes, for N neurons, L steps and a batch of B: `x`, `gate`, `events` and `excess` are [N, L, B] with the given
strides. `scale`, the factor of the RMS norm, is [L, B]. `taps` is [N, 4], and `past`, the convolution's earlier inputs,
is [3, N, B]. Potentials and `event_counts` are [N, B].
"""

import triton
import triton.language as tl

from spikemesh.models.spiking.layers.fused.kernels import kernel
from spikemesh.models.spiking.layers.fused.kernels.norm import apply_gate


@triton.jit
def locate_lanes(batch_size, num_lanes, block_size: tl.constexpr):
    """Return this program's lanes, their neurons and batch rows, and which of them exist."""
    # Lanes have 32-bit indices, which saves registers. A neuron's offset in the activations can need 64 bits.
    index = tl.program_id(0) * block_size + tl.arange(0, block_size)
    lane = tl.minimum(index, num_lanes - 1)  # Spare threads repeat the last lane, so that only stores need the mask.
    neuron = (lane // batch_size).to(tl.int64)
    return lane, neuron, lane % batch_size, index < num_lanes


@triton.jit
def load_group(pointer, stride, num_left, size: tl.constexpr):
    """Request the values of the next `size` tokens as a tuple, unless fewer than that are left."""
    values = ()
    for step in tl.static_range(size):
        values += (tl.load(pointer + step * stride, mask=num_left >= size),)  # type: ignore[assignment]
    return values


@triton.jit
def receive_group(requested, size: tl.constexpr):
    """Convert a result of `load_group` to float32. This is where the lane waits for the memory."""
    values = ()
    for step in tl.static_range(size):
        values += (requested[step].to(tl.float32),)  # type: ignore[assignment]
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


@kernel()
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
    group_size: tl.constexpr,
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
    x += neuron * neuron_stride + row
    if gate is not None:
        gate += neuron * neuron_stride + row
    excess += neuron * neuron_stride + row
    events += tl.load(destination + neuron) * neuron_stride + row
    scale += row

    num_left = num_steps
    for size in tl.static_range(group_size, 0, 1 - group_size):  # `group_size`, and then 1
        next_x = load_group(x, step_stride, num_left, size)
        next_scale = load_group(scale, batch_size, num_left, size)
        if gate is not None:
            next_gate = load_group(gate, step_stride, num_left, size)
        for _ in range(num_left // size):
            num_left -= size
            group_x = receive_group(next_x, size)
            group_scale = next_scale
            x += size * step_stride
            scale += size * batch_size
            if gate is not None:
                group_gate = receive_group(next_gate, size)
                gate += size * step_stride
                next_gate = load_group(gate, step_stride, num_left, size)
            next_x = load_group(x, step_stride, num_left, size)
            next_scale = load_group(scale, batch_size, num_left, size)

            for step in tl.static_range(size):
                current = group_x[step]
                if gate is not None:
                    current = apply_gate(current, group_gate[step])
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
                tl.store(events + step * step_stride, tl.where(fires, level * unit, 0.0), mask=mask)
                tl.store(excess + step * step_stride, v - theta, mask=mask)
                count += tl.where(fires, 1.0, 0.0)
                v = tl.where(fires, 0.0, v)
            events += size * step_stride
            excess += size * step_stride

    tl.store(last_v + lane, v, mask=mask)
    tl.store(event_counts + lane, count, mask=mask)
    if taps is not None:
        _store_past(last_past + lane, x1, x2, x3, num_lanes, mask)


@kernel()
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
    group_size: tl.constexpr,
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
    last = row + (num_steps - 1) * tl.cast(step_stride, tl.int64)
    excess += neuron * neuron_stride + last
    grad_normed += neuron * neuron_stride + last
    grad_events += tl.load(destination + neuron) * neuron_stride + last
    if taps is not None:
        x += neuron * neuron_stride + last
        scale += row + (num_steps - 1) * batch_size

    num_left = num_steps
    for size in tl.static_range(group_size, 0, 1 - group_size):
        next_excess = load_group(excess, -step_stride, num_left, size)
        next_grad = load_group(grad_events, -step_stride, num_left, size)
        if taps is not None:
            next_x = load_group(x, -step_stride, num_left, size)
            next_scale = load_group(scale, -batch_size, num_left, size)
        for _ in range(num_left // size):
            num_left -= size
            group_excess = receive_group(next_excess, size)
            group_grad = receive_group(next_grad, size)
            excess -= size * step_stride
            grad_events -= size * step_stride
            if taps is not None:
                group_x = next_x
                group_scale = next_scale
                x -= size * step_stride
                scale -= size * batch_size
                next_x = load_group(x, -step_stride, num_left, size)
                next_scale = load_group(scale, -batch_size, num_left, size)
            next_excess = load_group(excess, -step_stride, num_left, size)
            next_grad = load_group(grad_events, -step_stride, num_left, size)

            for step in tl.static_range(size):
                above = group_excess[step]
                fires = above >= 0.0
                distance = slope * (above - tl.minimum(tl.maximum(above, 0.0), span))
                grad0 = group_grad[step] * (height / (1.0 + distance * distance))
                sum_threshold -= grad0
                grad0 += tl.where(fires, 0.0, grad_v)
                sum_beta += grad1 * tl.where(fires, 0.0, above + theta)
                grad_v = decay * grad0
                if taps is None:
                    tl.store(grad_normed - step * step_stride, grad0, mask=mask)
                else:
                    tl.store(grad_normed - step * step_stride, grad_x1 + tap0 * grad0, mask=mask)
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
            grad_normed -= size * step_stride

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
