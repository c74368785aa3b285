"""Test an aggregate by its loss. Find the updates that make it harmful, or else shorten its step.

A score shows only that an update starts downhill. This test also notices one that overshoots, or that hides poison
beside a true gradient. Honest training raises the loss too, for example when the learning rate goes up. But then all
updates share the blame, and the aggregate is published with a shorter step.

Shape letters: A is the number of trainable parameters, P that in a fragment, and T that of its tensors. K is the number
of updates, and S that of the sequences or batches in a sample.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np

from spikemesh.errors import SpikemeshError
from spikemesh.public.screening.model import Losses, ScreeningModel
from spikemesh.public.screening.outer_step import Aggregate
from spikemesh.public.screening.scores import measure
from spikemesh.public.screening.vectors import Floats, Masked, Moved, Part, TimesLr, WeightedSum
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.coordinates.arrays import to_numpy

MAX_STANDARD_ERRORS = 3.0
MAX_RISE = 0.002
"""An aggregate is harmful if it raises the loss by more than this many standard errors and this fraction.

This limit and the next are for a whole round. The aggregate of a fragment may use its part of them.
"""

SHORTER_STEPS = (1 / 2, 1 / 4, 1 / 16, 1 / 64)
MAX_SHORTENED_RISE = 0.02
"""The lengths to try if nobody is at fault, and the rise that they may cause. A rising loss must not stop a run."""

MAX_SEARCHES = 3
"""How often further suspects are left out, in case the first were only a decoy."""

MAX_INNOCENT_SHARE = 1 / 4
"""Suspects are at fault if the other updates, in their place, cause at most this share of the rise."""

MAX_HONEST_SIZE_RATIO = 3.0
"""A card that is ten times as fast sends updates that are about this many times as large."""


class Share(NamedTuple):
    """What one key adds to an aggregate: its clipped delta [P] times `factor`.

    Attributes:
        rms: The root mean square of the delta alone.
        norms: The norm [T] of each of its tensors.
    """

    delta: Vector
    factor: float
    rms: float
    norms: Floats

    @property
    def size(self) -> float:
        return self.factor * self.rms


class Rise(NamedTuple):
    """The fraction by which the loss has risen. It is infinite if the loss is not finite."""

    mean: float
    standard_error: float

    @classmethod
    def between(cls, before: Losses, after: Losses) -> Rise:
        """Compare the losses [S] on one sample."""
        if not (np.isfinite(before).all() and np.isfinite(after).all()):
            return cls(math.inf, 0.0)
        changes = (after - before) / (abs(before.mean()) or 1.0)
        return cls(float(changes.mean()), float(changes.std(ddof=1)) / math.sqrt(len(changes)))

    def exceeds(self, limit: float) -> bool:
        """Return whether the rise is above `limit`, and chance cannot explain it."""
        return self.mean > max(limit, MAX_STANDARD_ERRORS * self.standard_error)


class Trial(NamedTuple):
    """An aggregate, and what it does to the loss.

    Attributes:
        loss_change: The loss with the aggregate minus the loss without it.
        rise: The rise of the loss with the aggregate or with its whole step, whichever is worse.
        worst_change: That worse change [P] of the weights.
        is_harmful: Whether that rise is too large.
    """

    aggregate: Aggregate
    loss_change: float
    rise: Rise
    worst_change: Vector
    is_harmful: bool


@dataclass(frozen=True)
class LossTest:
    """Tries aggregates on the merged weights `theta` [A].

    Attributes:
        span: The coordinates of the fragment that the aggregates change.
        num_fragments: The number of fragments in a round.
        compute_aggregate: Turns the sum [P] of some updates and their norms [K, T] into an aggregate, whose step is
            multiplied by the given length.
    """

    model: ScreeningModel
    theta: Vector
    span: slice
    num_fragments: int
    compute_aggregate: Callable[[Vector, Floats, float], Aggregate]

    def try_aggregate(self, shares: Mapping[bytes, Share], *, boost: float = 1.0, length: float = 1.0) -> Trial:
        """Build the aggregate of the `shares`, each times `boost`, and measure it."""
        deltas = [share.delta for share in shares.values()]
        factors = [boost * share.factor for share in shares.values()]
        norms = np.stack([factor * share.norms for factor, share in zip(factors, shares.values(), strict=True)])
        return self.measure(self.compute_aggregate(WeightedSum(deltas, factors), norms, length))

    def measure(self, aggregate: Aggregate) -> Trial:
        """Measure an aggregate on a fresh sample."""
        # An aggregate holds only a part of its step. The rest follows later, when these guests may have left.
        thetas = [self.theta, self._move(aggregate.change), self._move(aggregate.step)]
        before, with_aggregate, with_step = self.model.compare_losses(thetas)
        aggregate_rise = Rise.between(before, with_aggregate)
        step_rise = Rise.between(before, with_step)
        rise = max(aggregate_rise, step_rise)
        return Trial(
            aggregate=aggregate,
            loss_change=float(with_aggregate.mean()) - float(before.mean()),
            rise=rise,
            worst_change=aggregate.change if aggregate_rise > step_rise else aggregate.step,
            is_harmful=rise.exceeds(MAX_RISE / self.num_fragments),
        )

    def find_culprits(self, shares: Mapping[bytes, Share], trial: Trial) -> set[bytes]:
        """Return the keys that make `trial` harmful. There are none if all updates are about as harmful."""
        innocent_rise = MAX_INNOCENT_SHARE * trial.rise.mean
        mean_size = _compute_mean_size(shares)
        others = shares
        for _ in range(MAX_SEARCHES):
            if len(others) == 1:
                break
            others = self._leave_out_suspects(others, trial)
            # Any smaller aggregate does less harm, so the others must also fill the places of the suspects.
            size_ratio = min(mean_size / _compute_mean_size(others), MAX_HONEST_SIZE_RATIO)
            del trial  # Its vectors make room for the next one's.
            trial = self.try_aggregate(others, boost=size_ratio * len(shares) / len(others))
            if trial.rise.mean + trial.rise.standard_error < innocent_rise:
                return shares.keys() - others.keys()
        return set()

    def shorten(self, shares: Mapping[bytes, Share]) -> Trial | None:
        """Return the longest of the `SHORTER_STEPS` that may be published, if there is one."""
        for length in SHORTER_STEPS:
            trial = self.try_aggregate(shares, length=length)
            if not trial.rise.exceeds(MAX_SHORTENED_RISE / self.num_fragments):
                return trial
            del trial
        return None

    def _leave_out_suspects(self, shares: Mapping[bytes, Share], trial: Trial) -> dict[bytes, Share]:
        """Return the shares without those that point most steeply uphill where the harmful step ends."""
        slopes = self._measure_slopes(shares, trial.worst_change)
        if slopes is None:  # The step has broken the model, which takes large updates.
            slopes = {key: share.size for key, share in shares.items()}
        middle = (min(slopes.values()) + max(slopes.values())) / 2
        return {key: share for key, share in shares.items() if slopes[key] <= middle}

    def _measure_slopes(self, shares: Mapping[bytes, Share], change: Vector) -> dict[bytes, float] | None:
        """Return how steeply each share raises the loss after `change` [P], or None without a finite gradient."""
        try:
            gradient = TimesLr(self.model.compute_gradient(self._move(change)), self.model.lr_multipliers)
        except SpikemeshError:
            return None
        deltas = [share.delta for share in shares.values()]
        # Values that an aggregate omits must not make up for the harm of those that it has.
        masked = to_numpy(Masked(Part(gradient, self.span), change))
        measurements = self.model.calculate(partial(measure, deltas, masked, [slice(0, len(masked))]))
        slopes = {key: -shares[key].factor * each.descents[0] for key, each in zip(shares, measurements, strict=True)}
        return slopes if math.isfinite(sum(slopes.values())) else None

    def _move(self, change: Vector) -> Vector:
        return Moved(self.theta, self.span, change)


def _compute_mean_size(shares: Mapping[bytes, Share]) -> float:
    return sum(share.size for share in shares.values()) / len(shares)
