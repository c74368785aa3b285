"""Sparsity masks, shuffles, axonal delay groups, and the copy head's constants.

A *mask* is a fixed boolean matrix that selects which weights of a layer exist. Each selected weight is a *synapse*, and
a neuron's *fan-in* is its number of incoming synapses. An *axonal delay* holds a neuron's spikes back by some tokens.

The *copy head* (see `copy_head`) searches the earlier text for *matches* of the most recent bytes, and raises the
logits of the bytes that followed those matches.

This module must not import torch. The model configuration and the inference engine import this module, and they must
work without torch.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise

import numpy as np
import numpy.typing as npt

from spikemesh.kernels import sample_columns
from spikemesh.kernels.spiking.rng import sample_normals

COPY_GAIN_SCALE = 8.0
"""The copy head's output is scaled by this constant times a learned `gain`.

A small change of `gain` thus has a large effect, so the output's scale adapts quickly at an ordinary learning rate.
"""
COPY_WINDOW = 4096
"""How many tokens back the copy head searches for matches."""
MAX_MATCH_LOGIT = 40.0
"""The copy head weights each match by exp(a learned value). Clamping that value to this maximum prevents overflow."""
MIN_LOG_PRIOR = -20.0
"""The lower bound of the copy head's learned `prior`.

The head divides by `exp(prior) + total weight of the matches`. The bound prevents 0 / 0 when there is no match.
"""


def compute_fan_in(num_inputs: int, density: float) -> int:
    """Return the number of synapses per neuron, at least 1, if a fraction `density` of the inputs is connected."""
    return max(1, round(density * num_inputs))


def make_balanced_mask(
    num_outputs: int, num_inputs: int, fan_in: int | npt.NDArray[np.int64], *, seed: int = 0, name: str = ""
) -> npt.NDArray[np.bool_]:
    """Sample a boolean mask [num_outputs, num_inputs] with an exact number of ones in each row.

    No neuron gets more or fewer synapses by chance, so neurons with equal `fan_in` can share one initial weight scale.

    Args:
        fan_in: Ones per row, as one number or as an array [num_outputs].
        seed: Random seed. All masks of a model use the same seed.
        name: Name of the weight tensor. Different names give different masks for one seed.
    """
    mask = np.zeros((num_outputs, num_inputs), np.bool_)
    for rows, count in group_by_fan_in(np.broadcast_to(fan_in, num_outputs), range(num_outputs)):
        columns = sample_columns(seed, name, rows, num_columns=num_inputs, fan_in=count)
        np.put_along_axis(mask[rows.start : rows.stop], columns, True, axis=1)
    return mask


def sample_permutation(size: int, *, seed: int = 0, name: str = "") -> npt.NDArray[np.int64]:
    """Sample a random permutation of `range(size)`. The same `seed` and `name` give the same result on any machine."""
    return np.argsort(sample_normals(seed, f"{name}.shuffle", range(1), count=size, std=1.0)[0], kind="stable")


def group_by_fan_in(fan_ins: npt.NDArray[np.int64], rows: range) -> Iterator[tuple[range, int]]:
    """Split `rows` into consecutive ranges of equal fan-in, and yield each range with that fan-in."""
    counts = fan_ins[rows.start : rows.stop]
    for first, end in pairwise(np.flatnonzero(np.diff(counts, prepend=-1, append=-1)).tolist()):
        yield range(rows.start + first, rows.start + end), int(counts[first])


def compute_delay_bounds(num_neurons: int, num_delays: int) -> list[int]:
    """Split neurons into equal groups: `bounds[k]:bounds[k + 1]` are the neurons with a delay of k tokens."""
    return [num_neurons * k // num_delays for k in range(num_delays + 1)]
