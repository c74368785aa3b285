"""Kernels for a depthwise causal convolution over time.

    y[d, t] = sum over k of weight[d, k] * x[d, t - k]

`models/spiking/layers/conv.py` has the torch reference implementation. All arrays are contiguous float32.

Shapes: D channels, L tokens, B batch, K taps.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import flat_view, native

Floats = npt.NDArray[np.float32]


def conv_forward(x: Floats, weight: Floats, *, y: Floats, num_threads: int = 1) -> None:
    """Convolve `x` [D, K - 1 + L, B], which starts with K - 1 earlier tokens, with `weight` [D, K] into `y` [D, L, B].

    Raises:
        ValueError: The sizes do not match.
    """
    _, length, batch = y.shape
    native.conv_forward(flat_view(x), flat_view(weight), flat_view(y), length, batch, weight.shape[1], num_threads)


def conv_backward(
    x: Floats, weight: Floats, grad_y: Floats, *, grad_x: Floats, grad_weight: Floats, num_threads: int = 1
) -> None:
    """Write the gradients of the inputs of `conv_forward`, given the gradient of its output."""
    _, length, batch = grad_y.shape
    arrays = [flat_view(array) for array in (x, weight, grad_y, grad_x, grad_weight)]
    native.conv_backward(*arrays, length, batch, weight.shape[1], num_threads)
