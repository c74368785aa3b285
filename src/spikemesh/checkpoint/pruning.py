"""Prune a merge's output to a density, by the magnitudes in each weight tensor.

Only the merged values and their positions decide what is kept, so the order of the inputs does not matter.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from spikemesh.checkpoint.elements import Flags, strip_sign
from spikemesh.checkpoint.hf.tied_and_pruned import PRUNING_MASK_SUFFIX, VALUES_SUFFIX
from spikemesh.checkpoint.io.tiles import Bytes
from spikemesh.checkpoint.plan.tensors import MergedTensor, Plan
from spikemesh.kernels import DType

NOT_WEIGHTS = ("bias", "mask")
"""The ends of the names of matrices that are never pruned. GPT-2 calls its causal mask `attn.bias`."""


def iter_pruned_groups(plan: Plan) -> Iterator[list[MergedTensor]]:
    """Yield each tensor to prune, followed by its mask if `torch.nn.utils.prune` has given it one."""
    by_name = {tensor.name: tensor for tensor in plan.tensors}
    for tensor in plan.tensors:
        is_weight = tensor.dtype.kind == "float" and len(tensor.result.shape) > 1
        if not is_weight or tensor.name.endswith(NOT_WEIGHTS) or tensor.copied or tensor.is_statistic:
            continue
        plain_name = tensor.name.removesuffix(VALUES_SUFFIX)
        mask = by_name.get(plain_name + PRUNING_MASK_SUFFIX) if plain_name in plan.pruned else None
        yield [tensor] if mask is None or mask.result.shape != tensor.result.shape else [tensor, mask]


def find_smallest(data: Bytes, dtype: DType, density: float) -> Flags:
    """Flag all but the fraction `density` of the largest magnitudes. Among equal ones, the first are kept."""
    magnitudes, _ = strip_sign(data, dtype)
    num_dropped = len(magnitudes) - round(density * len(magnitudes))
    if num_dropped == 0:
        return np.zeros(len(magnitudes), np.bool_)
    largest_dropped = np.partition(magnitudes, num_dropped - 1)[num_dropped - 1]
    is_dropped: Flags = magnitudes <= largest_dropped
    num_kept_ties = np.count_nonzero(is_dropped) - num_dropped
    if largest_dropped:  # A zero must not stay in a pruning mask only to reach the density.
        is_dropped[np.flatnonzero(magnitudes == largest_dropped)[:num_kept_ties]] = False
    return is_dropped
