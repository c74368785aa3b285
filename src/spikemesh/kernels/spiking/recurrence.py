"""Kernels for a gated recurrence over time.

    y[n, t] = keep[n, t] * y[n, t - 1] + (1 - keep[n, t]) * x[n, t]

`models/spiking/layers/recurrence.py` has the torch reference implementation. All arrays are contiguous float32.

Shapes: N channels, L tokens, B batch.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import flat_view, native

Floats = npt.NDArray[np.float32]


def recurrence_forward(x: Floats, keep: Floats, state: Floats, *, y: Floats, num_threads: int = 1) -> None:
    """Compute `y` from `x` and `keep`, which are all [N, L, B]. `state` [N, B] is the output before the first token.

    Raises:
        ValueError: The sizes do not match.
    """
    _, length, batch = x.shape
    arrays = [flat_view(array) for array in (x, keep, state, y)]
    native.recurrence_forward(*arrays, length, batch, num_threads)


def recurrence_backward(
    x: Floats,
    keep: Floats,
    state: Floats,
    y: Floats,
    grad_y: Floats,
    *,
    grad_x: Floats,
    grad_keep: Floats,
    grad_state: Floats,
    num_threads: int = 1,
) -> None:
    """Write the gradients of the inputs of `recurrence_forward`, given its output and the gradient of that."""
    _, length, batch = x.shape
    arrays = [flat_view(array) for array in (x, keep, state, y, grad_y, grad_x, grad_keep, grad_state)]
    native.recurrence_backward(*arrays, length, batch, num_threads)
