"""Output buffers with guard values, which detect out-of-bounds and missing writes by a kernel."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float32]

GUARD = np.full(19, -1.5e30, np.float32)


class GuardedArrays:
    """Allocates NaN-filled outputs. `check` asserts that they were fully written and that their guards are intact."""

    def __init__(self) -> None:
        self._buffers: list[tuple[Floats, Floats]] = []

    def allocate(self, shape: tuple[int, ...], axes: tuple[int, ...] | None = None) -> Floats:
        """Return a new output array. `axes` is the order of its axes in memory."""
        order = tuple(range(len(shape))) if axes is None else axes
        size = int(np.prod(shape))
        memory = np.concatenate([GUARD, np.full(size, np.nan, np.float32), GUARD])
        array = memory[len(GUARD) : len(GUARD) + size].reshape([shape[axis] for axis in order])
        self._buffers.append((memory, array))
        return array.transpose(np.argsort(order))

    def check(self) -> None:
        for memory, array in self._buffers:
            assert np.array_equal(memory[: len(GUARD)], GUARD)
            assert np.array_equal(memory[len(GUARD) + array.size :], GUARD)
            assert not np.isnan(array).any()
