"""Shorten the outer steps while the validation loss is above its best.

The loss test sees one aggregate on a small sample, so it lets small rises pass, and those can add up. The brake follows
from the validation curve alone. It is thus the same on all aggregators, survives restarts, and follows rollbacks.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable

from spikemesh.swarm.crdt.manifest import RISEN_LOSS_RATIO

MIN_LR_FACTOR = 1 / 8
RELEASE_FACTOR = math.sqrt(2)


def compute_lr_factor(losses: Iterable[float]) -> float:
    """Return the factor for the outer learning rates after these validation `losses`, which are in the order of time.

    It halves with each loss that has risen and is no lower than the one before, and grows again with each best one.
    """
    factor = 1.0
    best = math.inf
    for previous, loss in itertools.pairwise((math.inf, *losses)):
        if loss < best:
            best = loss
            factor = min(1.0, RELEASE_FACTOR * factor)
        elif loss > RISEN_LOSS_RATIO * best and loss >= previous:
            factor = max(MIN_LR_FACTOR, factor / 2)
    return factor
