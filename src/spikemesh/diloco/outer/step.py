"""The outer step, which splits one round of a worker's training into a part to publish and a part to keep.

`local_update` is the worker's weights minus the merged weights. At the end of a round, `OuterOptimizer` computes:

    sent         = quantize(the top k values of local_update)
    local_update = UNSENT_DECAY * (local_update - sent) + momentum * sent

Every node, including the sender, then adds `weight * sent` to its merged weights.

The step needs no extra state, because the new local update stays in the worker's model:

- **Unsent changes** remain visible to the next round's gradients, so the worker does not learn them a second time. This
  is error reset (Xie et al. 2020). With error feedback, as in SparseLoCo (Sarfi et al. 2025), they would wait in a
  separate buffer.
- **Momentum** is a head start for the next round. The inner optimizer undoes it where it overshoots, and keeps it where
  the loss is still falling.

`weight` and `momentum` follow from the top-k fraction and the number of workers. Momentum extrapolates only a
worker's own changes, or honest workers would republish a part of a poisoned update under their own signatures.

Shape letters: A is the number of trainable parameters, and K the number of sent values.
"""

from __future__ import annotations

import math

import numpy as np
import numpy.typing as npt

from spikemesh.swarm.codec import WEIGHT_ONE

Floats = npt.NDArray[np.float32]

UNSENT_DECAY = 0.9
"""The fraction of the unsent changes that a worker keeps. Below 1, it pulls the worker toward the merged weights."""

MOMENTUM_WARMUP_ROUNDS = 10
"""After n rounds, the momentum is at most n / (n + this)."""
MAX_MOMENTUM = 0.75
"""About the momentum of 64 workers, the largest swarm whose loss has been measured."""
FULL_WEIGHT_ROUNDS = 5
"""An update counts fully unless the other workers have trained more than this many rounds during its round.

A slow worker publishes less often already. If its updates also counted less, the model would hardly learn its data.
"""


def estimate_senders(topk_fraction: float, num_workers: float) -> float:
    """Estimate how many workers send the same change as this one, including this one.

    With dense updates, all of them do. Sparse updates overlap less, but far more than random selections would, and
    different parameters can have the same effect. The formula is fitted to the final loss.
    """
    return 1 + (num_workers - 1) * min(1.0, 1.26 * math.sqrt(topk_fraction))


def compute_update_weight(topk_fraction: float, num_workers: int, staleness: float = 0.0) -> int:
    """Compute the coefficient by which every node multiplies an update when merging it.

    The weight averages each change over its senders. Dividing by `num_workers` instead would dilute sparse updates.

    Args:
        topk_fraction: The fraction of the parameters that each update changes.
        num_workers: The number of active workers, including the sender.
        staleness: How many rounds the sender fell behind the other workers while it trained this update.

    Returns:
        An integer from 1 to `WEIGHT_ONE`, which means 1.0.
    """
    if num_workers < 1 or not staleness >= 0:
        raise ValueError(f"expected num_workers >= 1 and staleness >= 0, got {num_workers} and {staleness}")
    discount = min(1.0, FULL_WEIGHT_ROUNDS / (1 + staleness))
    weight = discount / estimate_senders(topk_fraction, num_workers)
    return max(1, round(WEIGHT_ONE * weight))


def compute_momentum(topk_fraction: float, num_workers: float, num_rounds: int) -> float:
    """Compute the momentum of a worker that has completed `num_rounds` rounds.

    More senders average out more noise, so they can take longer steps. A lone worker has no momentum. Momentum starts
    low, because the direction of descent changes quickly in the first rounds.
    """
    warmup = num_rounds / (num_rounds + MOMENTUM_WARMUP_ROUNDS)
    num_senders = estimate_senders(topk_fraction, num_workers)
    return min(1 - 1 / math.cbrt(num_senders), warmup, MAX_MOMENTUM)


def keep_remainder_(
    local_update: Floats, indices: npt.NDArray[np.integer] | slice, sent: Floats, momentum: float
) -> None:
    """Overwrite `local_update` [A] with the part that the worker keeps after sending `sent` [K] at `indices` [K]."""
    # This is UNSENT_DECAY * (local_update - sent) + momentum * sent, with the terms in `sent` collected.
    local_update *= np.float32(UNSENT_DECAY)
    local_update[indices] += np.float32(momentum - UNSENT_DECAY) * sent
