"""Turn a cohort of guests' updates into one aggregate. docs/design/aggregation.md gives the reason for each step.

A cohort holds one fragment of each update. Standings and the gradient are shared by all fragments, and everything
else is done for each on its own.

Shape letters: A is the number of trainable parameters, and P that in a fragment.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from spikemesh.public.fragments import Fragment
from spikemesh.public.limits import NEGLIGIBLE_WEIGHT
from spikemesh.public.protocol import Rejection
from spikemesh.public.screening.cohort import Cohort, Submitted, find_delay, list_entries, weigh
from spikemesh.public.screening.loss_test import LossTest, Share, Trial
from spikemesh.public.screening.model import ScreeningModel
from spikemesh.public.screening.outer_step import OuterStep
from spikemesh.public.screening.peers import RecentUpdates, compute_mean_speed, count_effective_workers
from spikemesh.public.screening.scores import add_gradient_, measure
from spikemesh.public.screening.short_vector import ShortVector
from spikemesh.public.screening.standings import MIN_TRUST, Standings
from spikemesh.public.screening.vectors import Part
from spikemesh.swarm.crdt import AggregateEntry, Update
from spikemesh.swarm.crdt.aggregates import compute_aggregate_fraction
from spikemesh.utils.coordinates import CHUNK_COORDINATES, Vector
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
        entries: What the guests have added to the aggregate, by ascending key. `RoundCredit` adds them up. If there are
            none, there is no aggregate to publish.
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


@dataclass
class _FragmentState:
    """What screening keeps for one fragment.

    Attributes:
        remainder: The part [P] of earlier cohorts that no aggregate has published yet. None stands for zeros.
    """

    outer: OuterStep
    remainder: Vector | None = None


class Screening:
    """One aggregator's outer optimizer, and what it knows about its guests. One thread at a time may call its methods.

    Args:
        fragments: The fragments of the run's model.
        scratch_folder: Where the temporary file of a large delta goes.
    """

    def __init__(
        self,
        model: ScreeningModel,
        *,
        fragments: Sequence[Fragment],
        fixed_point_exponent: int,
        scratch_folder: Path | None = None,
    ) -> None:
        self._model = model
        num_coordinates = fragments[-1].span.stop
        self._fragments = []
        for fragment in fragments:
            outer = OuterStep(
                fragment=fragment,
                num_coordinates=num_coordinates,
                lr_multipliers=fragment.localize(model.lr_multipliers),
                fixed_point_exponent=fixed_point_exponent,
                scratch_folder=scratch_folder,
                calculate=model.calculate,
            )
            self._fragments.append(_FragmentState(outer))
        self._recent = RecentUpdates()
        self._gradient = ShortVector(num_coordinates)
        self._secret_seed = 0
        self._is_gradient_due = True
        self._standings = Standings(len(fragments))  # Other threads read it, so it is replaced instead of changed.

    def observe(self, update: Update, *, is_own: bool) -> None:
        """Learn from an update that counts in the run: its workers, and their standings.

        Call this for each new update, oldest first. After a start, call it for the newest ones of the history.

        Args:
            is_own: Whether the update is one of this node's own aggregates.
        """
        self._recent.add(update, is_own=is_own)
        if update.aggregate:
            standings = self._standings.copy()
            standings.adopt(update.aggregate)
            standings.compare_with(self._recent.get_guests())
            self._standings = standings

    @property
    def guests(self) -> Mapping[bytes, AggregateEntry]:
        """The latest entry of each known key. This snapshot is safe to read from any thread."""
        return self._standings.guests

    def close_cohort(
        self,
        updates: Sequence[Submitted],
        theta: Vector,
        *,
        num_aggregators: int,
        progress: float,
        unlimited_keys: Set[bytes] = frozenset(),
        lr_factor: float = 1.0,
    ) -> ClosedCohort:
        """Score, clip and add up the `updates`, and take an outer step.

        If the model or the disk raises an error, nobody has been judged, and the same cohort can be closed again.

        Args:
            updates: The same fragment of one to `MAX_AGGREGATE_ENTRIES` keys, in the order of their arrival.
            theta: The merged weights [A].
            num_aggregators: The number of the run's aggregators, including this one.
            progress: The fraction of the run's budget that is spent.
            unlimited_keys: The keys whose limit on tokens the admin has lifted.
            lr_factor: Multiplies the outer learning rates. See `compute_lr_factor`.
        """
        if self._is_gradient_due:  # The model's passes do not shrink with a fragment, so one serves a whole round.
            add_gradient_(self._gradient, self._model.compute_gradient(theta), self._model.lr_multipliers)
            self._secret_seed = zlib.crc32(self._gradient[:CHUNK_COORDINATES].data)  # No guest knows that sample.
            self._is_gradient_due = False

        round_rms = max(self._model.estimate_change(progress), MIN_EXPECTED_CHANGE)
        cohort = Cohort(updates, self._standings.copy(), self._recent, round_rms / math.sqrt(self._model.round_tokens))
        state = self._fragments[cohort.fragment]
        cohort.limit_tokens(unlimited_keys)
        self._reject_untrusted(cohort, state.outer.fragment)
        trial, entries = self._find_harmless_aggregate(cohort, state, theta, num_aggregators, lr_factor)

        cohort.standings.forget_oldest()
        self._standings = cohort.standings
        rejections = tuple(cohort.rejections.get(submitted.update.signer) for submitted in updates)
        if trial is None:
            return ClosedCohort(rejections=rejections)
        state.remainder = trial.aggregate.remainder
        return ClosedCohort(
            rejections=rejections,
            entries=entries,
            delta=trial.aggregate.delta,
            loss_change=trial.loss_change,
            step_length=trial.aggregate.length,
        )

    def end_round(self) -> None:
        """Note that each fragment has had its turn, with or without a cohort. Workers who have left are forgotten."""
        self._recent.end_round()
        self._is_gradient_due = True

    def get_remainder(self, fragment: int) -> Vector | None:
        """Return the part [P] of a fragment's cohorts that no aggregate has published yet. None stands for zeros."""
        return self._fragments[fragment].remainder

    def clear_remainder(self) -> None:
        """Forget all remainders, so that no later aggregate holds a part of the earlier cohorts."""
        for state in self._fragments:
            state.remainder = None

    def _reject_untrusted(self, cohort: Cohort, fragment: Fragment) -> None:
        """Score the updates, and reject those whose keys then have a far lower reputation than their peers."""
        standings = cohort.standings
        deltas = [submitted.delta for submitted in cohort.updates.values()]
        gradient = Part(self._gradient, fragment.span)
        measurements = self._model.calculate(partial(measure, deltas, gradient, fragment.tensor_spans))
        for key, measurement in zip(cohort.updates, measurements, strict=True):
            cohort.measurements[key] = measurement
            rms = math.sqrt(measurement.squares.sum() / fragment.num_coordinates)
            standings.add_score(key, measurement.score, rms / cohort.estimate_rms(key))

        standings.compare_with(cohort.active_keys)
        for key in list(cohort.updates):
            if standings.compute_trust(key) < MIN_TRUST:
                cohort.reject(key, Rejection.LOW_REPUTATION)
                standings.demote(key)

    def _find_harmless_aggregate(
        self,
        cohort: Cohort,
        state: _FragmentState,
        theta: Vector,
        num_aggregators: int,
        lr_factor: float,
        *,
        num_removals: int = 0,
    ) -> tuple[Trial | None, tuple[AggregateEntry, ...]]:
        """Return the aggregate to publish, if there is one, and its entries."""
        if not cohort.updates:
            return None, ()
        fragment = state.outer.fragment
        mean_speed = compute_mean_speed(self._list_tokens({key: cohort.get_tokens(key) for key in cohort.updates}))
        shares = weigh(cohort, mean_speed, fragment, self._secret_seed + fragment.index)
        if not shares:
            return None, ()

        compute_aggregate = partial(
            state.outer.compute_aggregate,
            previous=state.remainder,
            num_workers=self._count_workers(cohort, shares, num_aggregators),
            fraction=compute_aggregate_fraction(num_aggregators),
            delay=find_delay(cohort),
            lr_factor=lr_factor,
        )
        test = LossTest(self._model, theta, fragment.span, len(self._fragments), compute_aggregate)
        trial = test.try_aggregate(shares)
        if trial.is_harmful:
            # One of a few hundred samples says so by chance, and a false alarm can cost guests their standing.
            trial = test.measure(trial.aggregate)
        if not trial.is_harmful:
            return trial, list_entries(cohort, shares)

        if num_removals < MAX_REMOVALS and (culprits := test.find_culprits(shares, trial)):
            for key in sorted(culprits):
                cohort.reject(key, Rejection.HARMFUL)
                cohort.standings.condemn(key)
            del trial  # This frees its vectors.
            return self._find_harmless_aggregate(
                cohort, state, theta, num_aggregators, lr_factor, num_removals=num_removals + 1
            )

        if shorter := test.shorten(shares):
            return shorter, list_entries(cohort, shares)
        for key in shares:
            cohort.reject(key, Rejection.WITHHELD)
        state.remainder = None
        return None, ()

    def _list_tokens(self, own_tokens: Mapping[bytes, float]) -> list[float]:
        """Return the tokens of each guest of the run whose work counts in this round, given those of this cohort."""
        return list({**self._recent.get_tokens_elsewhere(), **own_tokens}.values())

    def _count_workers(self, cohort: Cohort, shares: Mapping[bytes, Share], num_aggregators: int) -> float:
        """Return the number of workers in the run. Small updates count as less, so they do not dilute the others.

        A guest that is slow, warms up or is clipped sends such updates. Of other aggregators' guests, only the tokens
        are known, so this cohort's norms are converted to tokens, with the factor that fits best by least squares.
        """
        norms = {key: share.factor * share.rms for key, share in shares.items()}
        tokens_per_norm = sum(cohort.get_tokens(key) * norms[key] for key in norms) / math.hypot(*norms.values()) ** 2
        own_tokens = {key: tokens_per_norm * norm for key, norm in norms.items()}
        num_workers = count_effective_workers(self._list_tokens(own_tokens)) + self._recent.count_members()
        if self._recent.has_own_aggregate:
            return num_workers
        # The other aggregators may be about to publish for the first time too.
        return max(num_workers, num_aggregators * count_effective_workers(own_tokens.values()))
