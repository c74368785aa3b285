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
    """The functions with which a sealer screens its guests' updates.

    `compute_gradient` and `compare_losses` block, and run in a background thread. Each call draws a fresh sample of
    data that guests cannot predict. They raise a `SpikemeshError` if they cannot measure now, such as during an outage.

    Attributes:
        compute_gradient: Returns the gradient [A] of the loss at the given weights [A].
        compare_losses: Takes the weights [A] before and after a pool, and returns the losses [S] of each on one sample.
        lr_multipliers: The relative learning rates. A guest's update holds its changes divided by them.
    """

    compute_gradient: Callable[[Vector], Vector]
    compare_losses: Callable[[Vector, Vector], tuple[npt.NDArray[np.float64], npt.NDArray[np.float64]]]
    lr_multipliers: Sequence[LrMultiplier] = ()
