"""The outer step: what an author makes of its local progress before publishing. Plain float32 over coordinates.

What is different here: all cleverness stands on the author's side, because what is published is a number that
everybody adds. Momentum is linear, so each author may keep its own (the sum of momenta is the momentum of the sum).

    momentum   m = mu * m + progress
    carried    c = decay * error + m
    sent       s = quantised c, where |c| / r is largest (top-k)
    error      e = c - s

with r the learning rate of each coordinate, so that tensors which learn in small steps are sent as often as others.

A recipe may have a trend in the place of momentum (decision 033). At t of the run, with f left of the learning rate:

    trend      m = 0.9 * m + 0.1 * t^2 * progress / f
    carried    c = decay * error + progress + gain * f * m

Rows that are the author's own (decision 035) have no trend, and are sent larger by a factor g:

    sent       s = quantised g * c
    error      e = c - s / g

Error feedback with top-k: Stich, Cordonnier & Jaggi 2018; SparseLoCo 2025; outer momentum: DiLoCo 2023.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from spikemesh.codec import DENSE, TOP_K, WEIGHT_ONE, QuantisedDelta, select_top_k
from spikemesh.train.config import TrainConfig

Floats = npt.NDArray[np.float32]

LARGEST_SENT = 110.0 * (1 << 20)
"""In steps of the grid: below the largest number that a code and a scale can say, (127 * 15) << 16."""


TREND_DECAY = 0.9
TREND_AUTHORS = 4
"""With so many the trend has its whole gain, and alone none."""


@dataclass(frozen=True)
class Trend:
    """How much of a round's progress enters the trend, and how much of the trend is published with it."""

    enters: float = 0.0
    published: float = 0.0

    @classmethod
    def at(cls, recipe: TrainConfig, middle: float, num_authors: int) -> Trend:
        """For a round that `num_authors` share, whose `middle` lies there in [0, 1] of the run."""
        left = recipe.fall_at(middle)
        company = min(1.0, (num_authors - 1) / (TREND_AUTHORS - 1))
        return cls((1 - TREND_DECAY) * middle**2 / left if left else 0.0, recipe.trend_gain * company * left)


NO_TREND = Trend()

MOST_ENLARGED = 4.0
"""Values share their scale with their neighbours, and the least that a code can say is a quarter of the largest."""


@dataclass(frozen=True)
class Enlarged:
    """Coordinates that are sent so many times as large."""

    coordinates: npt.NDArray[np.int64]
    factor: float

    @classmethod
    def among(cls, recipe: TrainConfig, num_authors: int, coordinates: npt.NDArray[np.int64]) -> Enlarged:
        """By what it takes from a contribution's weight that `num_authors` share the round."""
        return cls(coordinates, min(MOST_ENLARGED, WEIGHT_ONE / contribution_weight(recipe, num_authors, 0.0)))


NONE_ENLARGED = Enlarged(np.empty(0, np.int64), 1.0)


@dataclass(eq=False)
class OuterState:
    """What an author carries from round to round, both [A]."""

    momentum: Floats
    error: Floats

    @classmethod
    def zero(cls, num_coordinates: int) -> OuterState:
        return cls(np.zeros(num_coordinates, np.float32), np.zeros(num_coordinates, np.float32))

    def step(
        self,
        progress: Floats,
        recipe: TrainConfig,
        grid_exponent: int,
        rates: Iterable[tuple[int, float]] = (),
        trend: Trend = NO_TREND,
        own: Enlarged = NONE_ENLARGED,
    ) -> QuantisedDelta:
        """What to publish at weight 1 of the local progress [A], which is live weights minus base.

        `rates` are learning rates relative to each other, each with how many coordinates in a row have it; none: all
        are alike. All arrays change in place, `progress` too: others would be as large as the model.
        """
        carried = self.error
        carried *= np.float32(recipe.error_decay)
        if recipe.trend_gain:
            carried += progress
            self.momentum *= np.float32(TREND_DECAY)
            self.momentum += np.multiply(progress, np.float32(trend.enters), out=progress)
            self.momentum[own.coordinates] = 0
            carried += np.multiply(self.momentum, np.float32(trend.published), out=progress)
        else:
            self.momentum *= np.float32(recipe.momentum)
            self.momentum += progress
            carried += self.momentum
        codebook = DENSE if recipe.sent_density == 1 else TOP_K
        moved, start = progress, 0
        np.copyto(moved, carried)
        for num_coordinates, rate in rates:
            if rate:  # what does not learn does not move
                moved[start : start + num_coordinates] /= np.float32(rate)
            start += num_coordinates
        indices = select_top_k(moved, recipe.sent_density)
        limit = np.float32(np.ldexp(LARGEST_SENT, grid_exponent))
        carried[own.coordinates] *= np.float32(own.factor)
        values = np.clip(carried[indices], -limit, limit)
        sent = QuantisedDelta.of(values, indices, len(carried), codebook, grid_exponent)
        carried[indices] -= sent.values(grid_exponent)
        carried[own.coordinates] /= np.float32(own.factor)
        return sent


def contribution_weight(recipe: TrainConfig, num_authors: int, staleness: float) -> int:
    """The weight of a contribution in 1/4096ths: num_authors ** -weight_power / (1 + staleness), at least one.

    `staleness` counts how many rounds of the others the work did not see; late work is discounted by its author.
    """
    if num_authors < 1 or not staleness >= 0:
        raise ValueError(f"expected num_authors >= 1 and staleness >= 0, got {num_authors} and {staleness}")
    share = math.pow(num_authors, -recipe.weight_power) / (1 + staleness)
    return max(1, min(WEIGHT_ONE, round(WEIGHT_ONE * share)))
