"""One token of the fast weights in NumPy. It matches the compiled forward pass bit for bit."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.spiking.fast_weights import HEAD_DIM, KEYS_PER_GROUP, NUM_KEY_GROUPS, NUM_KEYS, ROW_DECAY, Floats


def step_fast_weights(x: Floats, state: Floats) -> Floats:
    """Advance heads by one token: map `x` [heads, 97] to [heads, 32], updating `state` [heads, 2112] in place."""
    heads = np.arange(len(x))[:, None]
    rows = state[:, : NUM_KEYS * HEAD_DIM].reshape(-1, NUM_KEYS, HEAD_DIM)
    winner_flags = state[:, NUM_KEYS * HEAD_DIM :]
    last = _find_winners(winner_flags)
    current = _find_winners(x[:, :NUM_KEYS])
    gate = np.float32(1) + x[:, NUM_KEYS + HEAD_DIM :]
    error = x[:, NUM_KEYS : NUM_KEYS + HEAD_DIM] - _sum_rows(rows[heads, last]) / np.float32(NUM_KEY_GROUPS)
    strength = np.float32(1) / (np.float32(1) + gate * gate)
    old_rows = rows[heads, last]
    new_rows = old_rows * np.float32(ROW_DECAY) + (error * strength)[:, None]
    rows[heads, last] = np.where(winner_flags.max(1, keepdims=True)[:, :, None] > 0, new_rows, old_rows)
    winner_flags[:] = 0
    winner_flags[heads, current] = 1
    return _sum_rows(rows[heads, current]) * np.float32(2 / NUM_KEY_GROUPS)


def _find_winners(x: Floats) -> npt.NDArray[np.int64]:
    """Return the index of the highest-scoring key in each group, as [heads, 8]."""
    best: npt.NDArray[np.int64] = x.reshape(len(x), NUM_KEY_GROUPS, KEYS_PER_GROUP).argmax(2)
    return best + np.arange(NUM_KEY_GROUPS) * KEYS_PER_GROUP


def _sum_rows(rows: Floats) -> Floats:
    """Sum `rows` [heads, 8, 32] over the groups one at a time, to round exactly like the compiled kernel."""
    total = rows[:, 0].copy()
    for row in rows.swapaxes(0, 1)[1:]:
        total += row
    return total
