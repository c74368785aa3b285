"""Forward and backward kernels for leaky integrate-and-fire (LIF) neurons over a sequence.

    u[t] = leak * v[t-1] + x[t]
    s[t] = unit * min(1 + floor((u[t] - threshold) / unit), max_event) if u[t] >= threshold else 0
    v[t] = 0 if s[t] else u[t]

Here x is the input current, s is the event, and u and v are the membrane potential before and after the reset.

`models/spiking/layers/functional.py` has the gradient equations and the torch reference implementation. Events and
potentials match the reference bit for bit, provided that both implementations use the CPU's fused multiply-add
instruction, and that the unit is a power of two.

Arrays are float32 with the shape [L, B, N] or [B, N]. All arrays of a call must have the same memory layout. In the
*time-major* layout they are C-contiguous. In the *feature-major* layout their shapes are still [L, B, N] and [B, N],
but they are transposed views of contiguous arrays [N, L, B] and [N, B]. The block-sparse layers prefer that layout.

Shapes: L tokens, B batch, N neurons.
"""

from __future__ import annotations

import math
from numbers import Integral

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import native

Floats = npt.NDArray[np.float32]

MAX_EVENT = 127
"""The upper limit of `max_event`. An event is then a 7-bit integer times the unit."""


def get_event_unit(max_event: int) -> float:
    """Return the value of the smallest event: 1 for binary spikes, and 1 / 8 for a `max_event` of 127.

    Inputs have a standard deviation of about 1. Four times as many levels halve the unit and double the largest event,
    so they improve resolution and range equally.

    Raises:
        ValueError: `max_event` is not an integer from 1 to 127.
    """
    if not isinstance(max_event, Integral) or not 1 <= max_event <= MAX_EVENT:
        raise ValueError(f"max_event must be an integer from 1 to {MAX_EVENT}, got {max_event}")
    return math.sqrt(2 / (max_event + 1))


def lif_forward(
    x: Floats,
    v0: Floats | None,
    leak: Floats,
    threshold: Floats,
    *,
    max_event: int = 1,
    v: Floats,
    y: Floats,
    num_threads: int = 1,
) -> None:
    """Run the neurons over a sequence.

    Args:
        x: Input currents [L, B, N].
        v0: Initial potentials [B, N], or None for zeros.
        leak: Fraction of the potential that is kept at each step [N], often called beta.
        threshold: Firing thresholds [N].
        max_event: The largest event, in multiples of `get_event_unit(max_event)`.
        v: Receives the final potentials [B, N].
        y: Receives the events [L, B, N].
    """
    feature_major = not x.flags.c_contiguous
    unit = get_event_unit(max_event)
    inputs = *_flatten(feature_major, x, v0), leak, threshold, max_event, unit
    outputs = _flatten(feature_major, y, v)
    native.lif_forward(*inputs, *outputs, *x.shape[:2], feature_major, num_threads)


def lif_backward(
    x: Floats,
    v0: Floats | None,
    leak: Floats,
    threshold: Floats,
    surrogate_slope: float,
    grad_y: Floats,
    grad_v: Floats | None,
    *,
    max_event: int = 1,
    grad_x: Floats,
    grad_v0: Floats | None,
    grad_leak: Floats,
    grad_threshold: Floats,
    num_threads: int = 1,
) -> None:
    """Write the gradients of the inputs of `lif_forward`, given the gradients of its outputs `y` and `v`.

    A `grad_v` of None counts as zero. The potentials are recomputed from `x`, so the forward pass does not have to
    store them. `surrogate_slope` is the slope of the arctangent surrogate gradient. The gradients of `leak` and
    `threshold` are summed in double precision, in an order that does not depend on `num_threads`.
    """
    feature_major = not x.flags.c_contiguous
    unit = get_event_unit(max_event)
    inputs = *_flatten(feature_major, x, v0), leak, threshold, max_event, unit, surrogate_slope
    output_grads = _flatten(feature_major, grad_y, grad_v)
    input_grads = *_flatten(feature_major, grad_x, grad_v0), grad_leak, grad_threshold
    native.lif_backward(*inputs, *output_grads, *input_grads, *x.shape[:2], feature_major, num_threads)


def _flatten(feature_major: bool, *arrays: Floats | None) -> list[Floats | None]:
    """Return a flat view of each array, after checking that it has the layout of the call. None stays None."""
    views: list[Floats | None] = []
    for array in arrays:
        if array is None:
            views.append(None)
            continue
        stored = array
        if feature_major:
            stored = array.transpose(2, 0, 1) if array.ndim == 3 else array.T
        if not stored.flags.c_contiguous:
            raise ValueError(
                f"expected all arrays to be stored as [L, B, N] or all as [N, L, B], got strides {array.strides}"
            )
        views.append(stored.reshape(-1))
    return views
