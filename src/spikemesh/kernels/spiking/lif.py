"""Forward and backward kernels for leaky integrate-and-fire (LIF) neurons over a sequence.

    u[t] = leak * v[t-1] + x[t]
    s[t] = 1 if u[t] >= threshold else 0
    v[t] = 0 if s[t] else u[t]

Here x is the input current, s is the spike, and u and v are the membrane potential before and after the reset.

`lm/layers/functional.py` has the gradient equations and the torch reference implementation. Spikes and potentials
match the reference bit for bit, provided that both implementations use the CPU's fused multiply-add instruction.

Arrays are float32 with the shape [L, B, N] or [B, N]. All arrays of a call must have the same memory layout. In the
*time-major* layout they are C-contiguous. In the *feature-major* layout their shapes are still [L, B, N] and [B, N],
but they are transposed views of contiguous arrays [N, L, B] and [N, B].

Shapes: L tokens, B batch, N neurons.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import native

Floats = npt.NDArray[np.float32]


def lif_forward(
    x: Floats,
    v0: Floats | None,
    leak: Floats,
    threshold: Floats | None,
    *,
    bursts: bool = False,
    v: Floats,
    y: Floats,
    num_threads: int = 1,
) -> None:
    """Run the neurons over a sequence.

    Args:
        x: Input currents [L, B, N].
        v0: Initial potentials [B, N], or None for zeros.
        leak: Fraction of the potential that is kept at each step [N], often called beta.
        threshold: Firing thresholds [N]. If None, the neurons never fire and `y` receives the potentials.
        bursts: Whether to emit one spike per multiple of the threshold that u reaches, up to 3 per token.
        v: Receives the final potentials [B, N].
        y: Receives the spike counts [L, B, N].
    """
    layout = _Layout(x)
    inputs = layout.flatten(x), layout.flatten_optional(v0), leak, threshold, bursts
    outputs = layout.flatten(y), layout.flatten(v)
    native.lif_forward(*inputs, *outputs, *layout.arguments, num_threads)


def lif_backward(
    x: Floats,
    v0: Floats | None,
    leak: Floats,
    threshold: Floats | None,
    surrogate_slope: float,
    grad_y: Floats,
    grad_v: Floats | None,
    *,
    bursts: bool = False,
    grad_x: Floats,
    grad_v0: Floats | None,
    grad_leak: Floats,
    grad_threshold: Floats | None,
    num_threads: int = 1,
) -> None:
    """Write the gradients of the inputs of `lif_forward`, given the gradients of its outputs `y` and `v`.

    A `grad_v` of None counts as zero. The potentials are recomputed from `x`, so the forward pass does not have to
    store them. `surrogate_slope` is the slope of the arctangent surrogate gradient. The gradients of `leak` and
    `threshold` are summed in double precision, in an order that does not depend on `num_threads`.
    """
    layout = _Layout(x)
    inputs = layout.flatten(x), layout.flatten_optional(v0), leak, threshold, bursts, surrogate_slope
    output_grads = layout.flatten(grad_y), layout.flatten_optional(grad_v)
    input_grads = layout.flatten(grad_x), layout.flatten_optional(grad_v0), grad_leak, grad_threshold
    native.lif_backward(*inputs, *output_grads, *input_grads, *layout.arguments, num_threads)


class _Layout:
    """The memory layout of a call, which is detected from `x` and enforced for the other arrays."""

    def __init__(self, x: Floats) -> None:
        self.feature_major = not x.flags.c_contiguous
        self.arguments = (x.shape[0], x.shape[1], self.feature_major)

    def flatten_optional(self, array: Floats | None) -> Floats | None:
        return None if array is None else self.flatten(array)

    def flatten(self, array: Floats) -> Floats:
        view = array
        if self.feature_major:
            view = array.transpose(2, 0, 1) if array.ndim == 3 else array.T
        if not view.flags.c_contiguous:
            raise ValueError(
                f"expected all arrays to be stored as [L, B, N] or all as [N, L, B], got strides {array.strides}"
            )
        return view.reshape(-1)
