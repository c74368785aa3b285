"""What pooling needs to know about a run's model. The model supplies it as functions, so `swarm` needs no torch.

Shape letters: A is the number of trainable parameters, and S the number of sequences or batches in a sample.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from spikemesh.utils.coordinates import LrMultiplier, Vector


@dataclass(frozen=True, kw_only=True)
class PoolingModel:
    """The functions with which a sealer screens and weights its guests' updates.

    `compute_gradient` and `compare_losses` block, and run in a background thread. Each call draws a fresh sample of
    data that guests cannot predict. They raise a `SpikemeshError` if they cannot measure now, such as during an outage.

    Attributes:
        compute_gradient: Returns the gradient [A] of the loss at the given weights [A].
        compare_losses: Takes the weights [A] before and after a pool, and returns the losses [S] of each on one sample.
        compute_weight: Returns the weight of a member's update in units of 1/4096, given the number of active workers.
        topk_fraction: The fraction of the parameters that a worker's update may change.
        lr_multipliers: The relative learning rates. Norms and top-k selection divide by them, as on a worker.
    """

    compute_gradient: Callable[[Vector], Vector]
    compare_losses: Callable[[Vector, Vector], tuple[npt.NDArray[np.float64], npt.NDArray[np.float64]]]
    compute_weight: Callable[[int], int]
    topk_fraction: float
    lr_multipliers: Sequence[LrMultiplier] = ()
