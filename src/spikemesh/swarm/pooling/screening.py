"""Score updates by how clearly they point downhill on the sealer's private text (Zeno++, Xie et al. 2020).

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from spikemesh.errors import SpikemeshError
from spikemesh.swarm.pooling.vectors import ScratchVector
from spikemesh.utils.coordinates import LrMultiplier, Vector, iter_tiles, multiply_by_lr

STEEP_RATIO = 10.0
"""The values of a gradient are capped at this multiple of their mean magnitude.

A few parameters, such as gains, would otherwise decide every score by their signs.
"""

GRADIENT_DECAY = 0.7
"""The factor by which earlier gradients fade in each batch.

A guest's update follows the gradients of the last few rounds, so their average recognizes it better than the newest.
"""

MAX_SCORE = 10.0
"""Scores are capped at plus or minus this. A bare gradient scores far above training, and must not raise the bar."""


@dataclass
class Measurement:
    """Sums over the values `d` of one update, and the values `g` of a gradient.

    Attributes:
        mean_square: The mean of `d ** 2`.
        descent: The sum of `-g * d`, which is to first order how much the update lowers the loss.
        variance: The sum of `(g * d) ** 2`, which is the variance of `descent` if the signs of `d` are random.
    """

    mean_square: float = 0.0
    descent: float = 0.0
    variance: float = 0.0

    @property
    def score(self) -> float:
        """The descent in standard deviations of noise. It does not depend on the scale of `g` or of `d`."""
        if not self.variance:  # The update changes nothing that matters, which not even a plateau excuses.
            return -MAX_SCORE
        return max(-MAX_SCORE, min(self.descent / math.sqrt(self.variance), MAX_SCORE))


def average_gradients(
    previous: Vector | None, gradient: Vector, lr_multipliers: Sequence[LrMultiplier], scratch_folder: Path | None
) -> Vector:
    """Return the moving average [A] with one more `gradient` [A]. `previous` is None before the first.

    Each gradient is multiplied by the learning-rate multipliers, scaled to the mean magnitude 1, and capped.

    Raises:
        SpikemeshError: If the gradient is not finite.
    """
    num_coordinates = gradient.shape[0]
    average = ScratchVector(num_coordinates, scratch_folder)
    magnitude = 0.0
    for span in iter_tiles(num_coordinates):
        slopes = multiply_by_lr(gradient[span], span, lr_multipliers)
        magnitude += float(np.sum(np.abs(slopes), dtype=np.float64)) / num_coordinates
        average[span] = slopes
    if not math.isfinite(magnitude):
        raise SpikemeshError("the merged model's gradient is not finite, so its training has diverged.")

    for span in iter_tiles(num_coordinates):
        slopes = np.clip(average[span] / np.float32(magnitude or 1.0), -STEEP_RATIO, STEEP_RATIO)
        if previous is not None:
            slopes += np.float32(GRADIENT_DECAY) * previous[span]
        average[span] = slopes
    return average


def measure(deltas: Sequence[Vector], gradient: Vector) -> list[Measurement]:
    """Compare each guest's delta [A] with a `gradient` [A] that has been multiplied by the learning rates."""
    num_coordinates = gradient.shape[0]
    measurements = [Measurement() for _ in deltas]
    for span in iter_tiles(num_coordinates):
        slopes = gradient[span]
        for delta, measurement in zip(deltas, measurements, strict=True):
            values = delta[span]
            products = slopes * values
            measurement.mean_square += float(values @ values) / num_coordinates
            measurement.descent -= float(slopes @ values)
            measurement.variance += float(products @ products)
    return measurements
