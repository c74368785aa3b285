"""What screening needs to know about a run's model. The model supplies it as functions, so `public` needs no torch.

Shape letters: A is the number of trainable parameters, P that in a fragment, and S the number of sequences or batches
in a sample.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol, TypeVar

import numpy as np
import numpy.typing as npt

from spikemesh.swarm.crdt import Settings
from spikemesh.utils.coordinates import LrMultiplier, Vector
from spikemesh.utils.coordinates.arrays import NUMPY, Arrays
from spikemesh.utils.progress import Progress

Losses = npt.NDArray[np.float64]
Result = TypeVar("Result")


class Calculate(Protocol):
    """Calls a function with the fastest `Arrays`. If a GPU fails, it calls it again, so it must change nothing."""

    def __call__(self, function: Callable[[Arrays], Result], /) -> Result: ...


def calculate_with_numpy(function: Callable[[Arrays], Result], /) -> Result:
    return function(NUMPY)


@dataclass(frozen=True, kw_only=True)
class ScreeningModel:
    """The functions with which an aggregator screens its guests' updates.

    `compute_gradient` and `compare_losses` block, and run in a background thread. Each call draws a fresh sample of
    data that guests cannot predict. They raise a `SpikemeshError` if they cannot measure now, such as during an outage.

    Attributes:
        compute_gradient: Returns the gradient [A] of the loss at the given weights [A].
        compare_losses: Takes several weights [A], and returns the losses [S] of each on one sample.
        estimate_change: Takes the spent fraction of the budget, and returns the root mean square of the changes that
            a member's round makes at that point of the schedule, divided by the `lr_multipliers`.
        round_tokens: The number of tokens in such a round.
        lr_multipliers: The relative learning rates. A guest's update holds its changes divided by them.
        calculate: Runs the arithmetic on guests' updates, which must not read a gradient of `compute_gradient`.
        score_on_gpu: Takes weights [A] and documents, and returns their loss in nats per byte, or None if there is no
            GPU to compute it on now. Another thread may call it meanwhile.
        steer: Has the other functions follow the run's current learning rate and dataset. It never fails.
    """

    compute_gradient: Callable[[Vector], Vector]
    compare_losses: Callable[[Sequence[Vector]], Sequence[Losses]]
    estimate_change: Callable[[float], float]
    round_tokens: int
    lr_multipliers: Sequence[LrMultiplier] = ()
    calculate: Calculate = calculate_with_numpy
    score_on_gpu: Callable[[Vector, Sequence[bytes], Progress], float | None] = lambda *_: None
    steer: Callable[[Settings], None] = lambda _: None
