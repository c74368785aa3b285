"""Score updates by how clearly they point downhill on the aggregator's private text (Zeno++, Xie et al. 2020).

Shape letters: A is the number of trainable parameters, and T the number of tensors.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from spikemesh.errors import SpikemeshError
from spikemesh.public.screening.short_vector import ShortVector
from spikemesh.utils.coordinates import LrMultiplier, Vector, iter_tiles, multiply_by_lr
from spikemesh.utils.coordinates.arrays import NUMPY, Arrays

STEEP_RATIO = 10.0
"""The values of a gradient are capped at this multiple of their mean magnitude.

A few parameters, such as gains, would otherwise decide every score by their signs.
"""

GRADIENT_DECAY = 0.7
"""The factor by which earlier gradients fade in each round.

A guest's update follows the gradients of the last few rounds, so their average recognizes it better than the newest.
"""

MAX_SCORE = 10.0
"""Scores are capped at plus or minus this. A bare gradient scores far above training, and must not raise the bar."""

MIN_TENSOR_SCORE = -2.0
"""A tensor with a lower score is left out of its update. Large tensors would otherwise hide poison in small ones."""


def cap_score(score: float) -> float:
    return max(-MAX_SCORE, min(score, MAX_SCORE))


@dataclass(frozen=True)
class Measurement:
    """Sums [T] within each tensor, over the values `d` of one update and the values `g` of a gradient.

    Attributes:
        squares: The sums of `d ** 2`.
        descents: The sums of `-g * d`, which are to first order how much each tensor lowers the loss.
        variances: The sums of `(g * d) ** 2`, which are the variances of those if the signs of `d` are random.
    """

    squares: npt.NDArray[np.float64]
    descents: npt.NDArray[np.float64]
    variances: npt.NDArray[np.float64]

    @property
    def score(self) -> float:
        """The descent in standard deviations of noise. It does not depend on the scale of `g` or of `d`."""
        deviation = math.sqrt(self.variances.sum())
        if not deviation:  # The update changes nothing that matters, which not even a plateau excuses.
            return -MAX_SCORE
        return cap_score(float(self.descents.sum()) / deviation)

    def scale(self, factors: npt.NDArray[np.float64]) -> Measurement:
        """Return the measurement of the same update, with each tensor multiplied by one of the `factors` [T]."""
        return Measurement(factors**2 * self.squares, factors * self.descents, factors**2 * self.variances)

    def find_uphill(self, is_matrix: npt.NDArray[np.bool_]) -> npt.NDArray[np.bool_]:
        """Return whether each tensor [T] scores below `MIN_TENSOR_SCORE`, and so should be left out.

        A guest's matrices adapt to each other during a round, so one of them can point far uphill in a good update.
        They are judged alone only if the whole update scores that low.
        """
        is_uphill = self.descents < MIN_TENSOR_SCORE * np.sqrt(self.variances)
        return is_uphill if self.score < MIN_TENSOR_SCORE else is_uphill & ~is_matrix


def add_gradient_(average: ShortVector, gradient: Vector, lr_multipliers: Sequence[LrMultiplier]) -> None:
    """Add one more `gradient` [A] to the moving `average` [A], which starts as zeros.

    Each gradient is multiplied by the learning-rate multipliers, scaled to the mean magnitude 1, and capped.

    Raises:
        SpikemeshError: If the gradient is not finite. The average is then unchanged.
    """
    num_coordinates = average.shape[0]
    magnitude = 0.0
    for span in iter_tiles(num_coordinates):
        slopes = multiply_by_lr(gradient[span], span, lr_multipliers)
        magnitude += float(np.sum(np.abs(slopes), dtype=np.float64)) / num_coordinates
    if not math.isfinite(magnitude):
        raise SpikemeshError("the merged model's gradient is not finite, so its training has diverged.")

    for span in iter_tiles(num_coordinates):
        slopes = multiply_by_lr(gradient[span], span, lr_multipliers)
        slopes /= np.float32(magnitude or 1.0)
        np.clip(slopes, -STEEP_RATIO, STEEP_RATIO, out=slopes)
        slopes += np.float32(GRADIENT_DECAY) * average[span]
        average[span] = slopes


def measure(
    deltas: Sequence[Vector], gradient: Vector, tensor_spans: Sequence[slice], arrays: Arrays = NUMPY
) -> list[Measurement]:
    """Compare each guest's delta [A] with a `gradient` [A] that has been multiplied by the learning rates."""
    if not deltas:
        return []
    totals = np.zeros((len(deltas), 3, len(tensor_spans)))
    for index, tensor_span in enumerate(tensor_spans):
        for span in arrays.iter_tiles(tensor_span):
            slopes = arrays.read(gradient, span)
            sums = []
            for delta in deltas:
                values = arrays.read(delta, span)
                products = slopes * values
                sums += [values @ values, -(slopes @ values), products @ products]
            totals[:, :, index] += arrays.download(arrays.xp.stack(sums)).reshape(-1, 3)
    return [Measurement(*rows) for rows in totals]
