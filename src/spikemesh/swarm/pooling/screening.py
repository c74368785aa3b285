"""Score all updates of a batch with one gradient (Zeno++, Xie et al. 2020), and test a whole pool by its loss.

Shape letters: A is the number of trainable parameters, and S the number of sequences or batches in a sample.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from spikemesh.utils.coordinates import LrMultiplier, Vector, iter_tiles, multiply_by_lr

STEEP_RATIO = 10.0
"""A value of the gradient is *steep* above this multiple of the mean magnitude, both times their learning rates.

Scores cap steep values, because a few parameters, such as gains, would otherwise decide every score by their signs.
"""

MAX_SCORE = 3.0
"""Scores are capped at plus or minus this, so that no single update can make or ruin a reputation."""

MAX_STANDARD_ERRORS = 3.0
MAX_LOSS_RISE = 0.01
"""Pools are harmful if they raise the loss by more than this many standard errors, and by more than this fraction."""


@dataclass
class Measurement:
    """Sums over the values `d` of one update, and the capped gradient `g` times the learning-rate multipliers.

    Attributes:
        num_values: The number of values that are not zero.
        squared_norm: The sum of the squares of `d`.
        descent: The sum of `-g * d`, which is to first order how much the update lowers the loss.
        variance: The sum of `(g * d) ** 2`, which is the variance of `descent` if the signs of `d` are random.
    """

    num_values: int = 0
    squared_norm: float = 0.0
    descent: float = 0.0
    variance: float = 0.0

    @property
    def norm(self) -> float:
        return math.sqrt(self.squared_norm)

    @property
    def score(self) -> float:
        """The descent in standard deviations of noise. It does not depend on the scale of `g` or of `d`."""
        if not self.variance:
            return 0.0
        return max(-MAX_SCORE, min(self.descent / math.sqrt(self.variance), MAX_SCORE))


class Slopes:
    """The gradient [A] of the loss at the merged weights, on one sample."""

    def __init__(self, gradient: Vector, lr_multipliers: Sequence[LrMultiplier]) -> None:
        self._gradient = gradient
        self._lr_multipliers = lr_multipliers
        total = 0.0
        for span in iter_tiles(gradient.shape[0]):
            total += float(np.sum(np.abs(self._read(span)), dtype=np.float64))
        self._mean_slope = total / gradient.shape[0]

    @property
    def is_finite(self) -> bool:
        return math.isfinite(self._mean_slope)

    def measure(self, deltas: Sequence[Vector]) -> list[Measurement]:
        """Compare each guest's delta [A] with the gradient, whose steep slopes are capped."""
        measurements = [Measurement() for _ in deltas]
        for span in iter_tiles(self._gradient.shape[0]):
            # A score does not depend on the gradient's scale. Near 1, the squares below cannot underflow.
            slopes = self._read(span) / np.float32(self._mean_slope or 1.0)
            np.clip(slopes, -STEEP_RATIO, STEEP_RATIO, out=slopes)
            for delta, measurement in zip(deltas, measurements, strict=True):
                values = delta[span]
                products = slopes * values
                measurement.num_values += int(np.count_nonzero(values != 0))
                measurement.squared_norm += float(values @ values)
                measurement.descent -= float(slopes @ values)
                measurement.variance += float(products @ products)
        return measurements

    def _read(self, span: slice) -> npt.NDArray[np.float32]:
        return multiply_by_lr(self._gradient[span], span, self._lr_multipliers)


@dataclass(frozen=True)
class LossRise:
    """How far a sealer's latest pools have together raised the loss, as a fraction of it.

    A test of each pool alone would let a guest raise the loss without end, by a little each time. This is a cumulative
    sum (CUSUM, Page 1954), which starts again whenever gains have made up for the rises.

    Attributes:
        variance: The variance of `total` that is due to the samples.
    """

    total: float = 0.0
    variance: float = 0.0

    def add(self, before: npt.NDArray[np.float64], after: npt.NDArray[np.float64]) -> LossRise | None:
        """Count a pool, given the losses [S] before and after it. Return None if the pool is harmful."""
        if not (np.isfinite(before).all() and np.isfinite(after).all()):
            return None
        changes = (after - before) / (abs(before.mean()) or 1.0)
        change = float(changes.mean())
        variance = float(changes.var(ddof=1)) / len(changes) if len(changes) > 1 else 0.0
        if self.total + change <= 0:
            return LossRise()
        rise = LossRise(self.total + change, self.variance + variance)
        if change > 0 and (rise._is_significant or LossRise(change, variance)._is_significant):
            return None
        return rise

    @property
    def _is_significant(self) -> bool:
        return self.total > max(MAX_STANDARD_ERRORS * math.sqrt(self.variance), MAX_LOSS_RISE)
