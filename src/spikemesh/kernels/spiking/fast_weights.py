"""Kernels for fast weights, an associative memory that is updated at every token of the forward pass.

The memory consists of independent *heads*. A head has 64 keys in eight groups, and stores a row of 32 values per key.
At each token the head receives 97 inputs: a score for each key, 32 values to store, and a gate that controls the write
strength. In each group, the key with the highest score *wins*. The head updates the rows of the previous token's
winners so that the mean of these rows moves toward the 32 input values (the delta rule). It then outputs twice the mean
of the current winners' rows. `models/spiking/layers/fast_weights.py` has the equations and the torch reference
implementation.

All arrays are contiguous float32.

Shapes: L tokens, B batch, H heads.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import flat_view, native

Floats = npt.NDArray[np.float32]

NUM_KEY_GROUPS = 8
KEYS_PER_GROUP = 8
NUM_KEYS = NUM_KEY_GROUPS * KEYS_PER_GROUP
HEAD_DIM = 32
"""Values per row. Each head drives this many neurons."""
HEAD_INPUTS = NUM_KEYS + HEAD_DIM + 1
"""Inputs per head: the key scores, the values and one gate."""
HEAD_STATE_SIZE = NUM_KEYS * HEAD_DIM + NUM_KEYS
"""Floats of state per head: one row per key, then one flag per key that is 1 if the key won at the latest token."""
ROW_DECAY = 63 / 64
"""Factor applied to a row whenever it is written."""


def fast_weights_forward(x: Floats, state: Floats, *, y: Floats, num_threads: int = 1) -> None:
    """Map the currents `x` [L, B, H * 97] to `y` [L, B, H * 32], updating `state` [B, H, 2112] in place."""
    native.fast_weights_forward(flat_view(x), flat_view(state), flat_view(y), len(x), num_threads)


def fast_weights_backward(
    x: Floats, initial_state: Floats, grad_y: Floats, *, grad_state: Floats, grad_x: Floats, num_threads: int = 1
) -> None:
    """Backpropagate `grad_y` and write the input gradient to `grad_x`.

    `grad_state` holds the gradient of the final state on entry, and the gradient of `initial_state` on return.

    Choosing a winner is not differentiable. In place of the gradient of a key's score, `grad_x` therefore receives the
    gradient of the 0/1 flag that marks the key as a winner. The caller turns the flags' gradients into gradients of the
    scores with a straight-through estimator.
    """
    arrays = (flat_view(array) for array in (x, initial_state, grad_y, grad_state, grad_x))
    native.fast_weights_backward(*arrays, len(x), num_threads)
