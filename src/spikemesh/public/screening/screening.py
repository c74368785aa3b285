"""Turn a cohort of guests' updates into one aggregate. docs/design/aggregation.md gives the reason for each step.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np

from spikemesh.public.limits import NEGLIGIBLE_WEIGHT
from spikemesh.public.protocol import Rejection
from spikemesh.public.screening.cohort import (
    Cohort,
    Submitted,
    add_demoted,
    clip,
    find_delay,
    give_credit,
    limit_new_keys,
)
from spikemesh.public.screening.copies import CopyDetector
from spikemesh.public.screening.loss_test import LossTest, Share, Trial
from spikemesh.public.screening.model import ScreeningModel
from spikemesh.public.screening.outer_step import OuterStep
from spikemesh.public.screening.peers import RecentUpdates, TypicalUpdate, count_effective_workers
from spikemesh.public.screening.reputations import MIN_TRUST, Reputations
from spikemesh.public.screening.scores import average_gradients, measure
from spikemesh.swarm.crdt import AggregateEntry, Update
from spikemesh.swarm.crdt.aggregates import compute_aggregate_fraction
from spikemesh.utils.coordinates import TensorSpec, Vector
from spikemesh.utils.files.scratch import Blob

MAX_REMOVALS = 3
"""How often harmful keys are removed from one cohort. Each time costs further aggregates and gradients."""

MIN_EXPECTED_CHANGE = 1e-12
"""This stands in for the change at the learning rate 0."""


@dataclass(frozen=True, kw_only=True)
class ClosedCohort:
    """What has become of a cohort.

    Attributes:
        rejections: For each update of the cohort in order, why it was not used, or None if it was.
        entries: The entries of the aggregate, by ascending key. If there are none, there is no aggregate to publish.
        delta: The encoded delta of the aggregate, whose weight is 1.
        loss_change: The loss with the aggregate minus the loss without it, on the aggregator's sample.
        step_length: It is below 1 if the whole outer step would have raised the loss.
    """

    rejections: tuple[Rejection | None, ...]
    entries: tuple[AggregateEntry, ...] = ()
    delta: Blob = b""
    loss_change: float | None = None
    step_length: float = 1.0

    def find_scaled_down(self) -> set[bytes]:
        """Return the keys whose updates are in the aggregate with a negligible weight."""
        used = (entry for entry in self.entries if entry.num_updates)
        return {entry.key for entry in used if entry.weight * self.step_length < NEGLIGIBLE_WEIGHT}


class Screening:
    """One aggregator's outer optimizer, and what it knows about its guests. One thread at a time may call its methods.

    Args:
        tensors: The layout of the run's parameters.
        rng: Draws the coordinates at which copies are recognized. Guests must not be able to predict it.
        scratch_folder: Where large temporary files go.

    Attributes:
        remainder: The part [A] of earlier cohorts that no aggregate has published yet. None stands for zeros.
    """

    def __init__(
        self,
        model: ScreeningModel,
        *,
        tensors: Sequence[TensorSpec],
        fixed_point_exponent: int,
        rng: np.random.Generator,
        scratch_folder: Path | None = None,
    ) -> None:
        self._model = model
        self._outer = OuterStep(
            tensors=tensors,
            lr_multipliers=model.lr_multipliers,
            fixed_point_exponent=fixed_point_exponent,
            scratch_folder=scratch_folder,
        )
        self._copies = CopyDetector(self._outer.num_coordinates, rng)
        self._recent = RecentUpdates()
        self._gradient: Vector | None = None
        self._reputations = Reputations()  # Other threads read it, so it is replaced instead of changed.
        self.remainder: Vector | None = None

    def observe(self, update: Update, *, is_own: bool) -> None:
        """Learn from an update that counts in the run: its workers, and their reputations.

        Call this for each new update, oldest first. After a start, call it for the newest ones of the history.

        Args:
            is_own: Whether the update is one of this node's own aggregates.
        """
        self._recent.add(update, is_own=is_own)
        if update.aggregate is not None:
            reputations = self._reputations.copy()
            reputations.adopt(update.aggregate)
            reputations.compare_with(self._recent.get_guests())
            self._reputations = reputations

    @property
    def guests(self) -> Mapping[bytes, AggregateEntry]:
        """The `reputation` and `is_established` of each known key. This snapshot is safe to read from any thread."""
        return self._reputations.guests

    def close_cohort(
        self,
        updates: Sequence[Submitted],
        theta: Vector,
        *,
        num_aggregators: int,
        now_s: float,
        progress: float,
        max_tokens: float,
    ) -> ClosedCohort:
        """Screen, clip and add up the `updates`, and take an outer step.

        If the model or the disk raises an error, nobody has been judged, and the same cohort can be closed again.

        Args:
            updates: At most one update of each of at most `MAX_AGGREGATE_ENTRIES` keys, in the order of their arrival.
            theta: The merged weights [A].
            num_aggregators: The number of the run's aggregators, including this one.
            now_s: A monotonic time, which limits how fast keys become established.
            progress: The fraction of the run's budget that is spent.
            max_tokens: What is left of that budget. As among members, the update that reaches it is the last one.
        """
        unit = max(self._model.estimate_change(progress), MIN_EXPECTED_CHANGE)
        cohort = Cohort(updates, self._reputations.copy(), self._recent, unit)
        self._reject_copies(cohort)
        self._reject_untrusted(cohort, theta)
        cohort.reputations.promote(cohort.updates, now_s)
        trial, entries = self._find_harmless_aggregate(cohort, theta, num_aggregators, max_tokens)

        for key in cohort.updates:
            self._copies.remember(cohort.fingerprints[key])
        cohort.reputations.forget_oldest()
        self._reputations = cohort.reputations
        self._recent.end_round()

        rejections = tuple(cohort.rejections.get(submitted.update.signer) for submitted in updates)
        if trial is None:
            return ClosedCohort(rejections=rejections)
        self.remainder = trial.aggregate.remainder
        return ClosedCohort(
            rejections=rejections,
            entries=entries,
            delta=trial.aggregate.delta,
            loss_change=trial.loss_change,
            step_length=trial.aggregate.length,
        )

    def skip_round(self) -> None:
        """End a round without a cohort, so that the workers who have left are forgotten."""
        self._recent.end_round()

    def clear_remainder(self) -> None:
        """Forget the remainder, so that no later aggregate holds a part of the earlier cohorts."""
        self.remainder = None

    def _reject_copies(self, cohort: Cohort) -> None:
        """Reject repeated work. That costs no reputation, because the copier may have been faster than its source."""
        for key, submitted in list(cohort.updates.items()):
            fingerprint = self._copies.take_fingerprint(submitted.delta)
            if self._copies.is_copy(fingerprint, cohort.fingerprints.values()):
                cohort.reject(key, Rejection.COPY)
                cohort.active_keys.remove(key)  # Without a fresh score, the key has no say.
            else:
                cohort.fingerprints[key] = fingerprint

    def _reject_untrusted(self, cohort: Cohort, theta: Vector) -> None:
        """Score the updates, and reject those whose keys then have a far lower reputation than their peers."""
        model = self._model
        reputations = cohort.reputations
        newest = model.compute_gradient(theta)
        self._gradient = average_gradients(self._gradient, newest, model.lr_multipliers, self._outer.scratch_folder)
        deltas = [submitted.delta for submitted in cohort.updates.values()]
        measurements = measure(deltas, self._gradient, self._outer.tensor_spans)
        for (key, submitted), measurement in zip(cohort.updates.items(), measurements, strict=True):
            cohort.measurements[key] = measurement
            size = math.sqrt(measurement.squares.sum() / self._outer.num_coordinates) / cohort.unit
            reputations.add_score(submitted.update, measurement.score, size=size, num_tokens=submitted.num_tokens)

        reputations.compare_with(cohort.active_keys)
        for key in list(cohort.updates):
            if reputations.compute_trust(key) < MIN_TRUST:
                cohort.reject(key, Rejection.LOW_REPUTATION)
                reputations.demote(key)

    def _find_harmless_aggregate(
        self, cohort: Cohort, theta: Vector, num_aggregators: int, max_tokens: float, *, num_removals: int = 0
    ) -> tuple[Trial | None, tuple[AggregateEntry, ...]]:
        """Return the aggregate to publish, if there is one, and its entries."""
        if not cohort.updates:
            return None, ()
        peers = cohort.get_peers() or [cohort.reputations.get(key) for key in cohort.updates]
        typical = TypicalUpdate.among(peers, self._model.round_tokens)
        shares = clip(cohort, typical, self._count_lookalikes(cohort), self._outer.tensor_spans)
        shares = limit_new_keys(cohort, shares, typical, num_aggregators)
        entries = give_credit(cohort, shares, typical, max_tokens)
        if not entries:
            return None, ()
        shares = {key: shares[key] for key in entries}

        compute_aggregate = partial(
            self._outer.compute_aggregate,
            previous=self.remainder,
            num_workers=self._count_workers(shares, typical, num_aggregators),
            fraction=compute_aggregate_fraction(num_aggregators),
            delay=find_delay(cohort),
        )
        test = LossTest(self._model, theta, compute_aggregate)
        trial = test.try_aggregate(shares)
        if not trial.is_harmful:
            return trial, add_demoted(entries, cohort.reputations)

        if num_removals < MAX_REMOVALS and (culprits := test.find_culprits(shares, trial)):
            for key in sorted(culprits):
                cohort.reject(key, Rejection.HARMFUL)
                cohort.reputations.demote(key, is_harmful=True)
            del trial  # This frees its files.
            return self._find_harmless_aggregate(
                cohort, theta, num_aggregators, max_tokens, num_removals=num_removals + 1
            )

        if shorter := test.shorten(shares):
            return shorter, add_demoted(entries, cohort.reputations)
        for key in shares:
            cohort.reject(key, Rejection.WITHHELD)
        self.clear_remainder()
        return None, ()

    def _count_lookalikes(self, cohort: Cohort) -> dict[bytes, float]:
        fingerprints = {key: cohort.fingerprints[key] for key in cohort.updates}
        established = {guest.key: fingerprints[guest.key] for guest in cohort.reputations.get_established(fingerprints)}
        # New keys must not be able to shrink an established one by imitating it.
        return self._copies.count_lookalikes(fingerprints) | self._copies.count_lookalikes(established)

    def _count_workers(self, shares: Mapping[bytes, Share], typical: TypicalUpdate, num_aggregators: int) -> float:
        """Return the number of workers in the run. Small updates count as less, so they do not dilute the others."""
        own_sizes = {key: share.size for key, share in shares.items()}
        sizes = self._recent.get_sizes_elsewhere(member_size=typical.size) | own_sizes
        num_workers = count_effective_workers(sizes.values())
        if not self._recent.has_own_aggregate:  # The other aggregators may be about to publish for the first time too.
            return max(num_workers, num_aggregators * count_effective_workers(own_sizes.values()))
        return num_workers
