"""Where synapses are, how late axons deliver, the bounds of recall. No torch: a model is described by these too."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise

import numpy as np
import numpy.typing as npt

from spikemesh.kernels import draw_columns

GAIN_UNIT = 8.0
"""The gain of recall is this times its parameter, which so learns as fast as others."""
SPAN = 4096
"""Distances at which recall looks, in tokens."""
MOST_AGREEMENT = 40.0
"""Of the logarithm of what a place counts for recall: sums of more would be infinite, whatever a merge brings."""
LEAST_PRIOR = -20.0
"""Of the logarithm: with nothing to recall yet, nothing is divided by nothing."""


def balanced_fan_in(num_inputs: int, density: float) -> int:
    """Synapses per neuron: round(density * num_inputs), at least 1."""
    return max(1, round(density * num_inputs))


def balanced_mask(
    num_outputs: int, num_inputs: int, fan_in: int | npt.NDArray[np.int64], *, seed: int = 0, name: str = ""
) -> npt.NDArray[np.bool_]:
    """A random mask [N, I] with `fan_in` ones in every row, or as many as [N] says: that of the tensor `name` in a
    run's start.

    Neurons with the same fan-in can share one scale of their weights.
    """
    mask = np.zeros((num_outputs, num_inputs), np.bool_)
    for rows, count in alike(np.broadcast_to(fan_in, num_outputs), range(num_outputs)):
        chosen = draw_columns(seed, name, rows, num_columns=num_inputs, fan_in=count)
        np.put_along_axis(mask[rows.start : rows.stop], chosen, True, axis=1)
    return mask


def alike(fan_ins: npt.NDArray[np.int64], rows: range) -> Iterator[tuple[range, int]]:
    """Some rows of a matrix in runs that have as many synapses each, with that number."""
    some = fan_ins[rows.start : rows.stop]
    for first, end in pairwise(np.flatnonzero(np.diff(some, prepend=-1, append=-1)).tolist()):
        yield range(rows.start + first, rows.start + end), int(some[first])


def delay_bounds(num_neurons: int, num_delays: int) -> list[int]:
    """Neurons bounds[k]..bounds[k + 1] of a population deliver their spikes k tokens late: equal shares, in order."""
    return [num_neurons * k // num_delays for k in range(num_delays + 1)]
