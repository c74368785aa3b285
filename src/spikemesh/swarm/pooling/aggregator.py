"""Turn a batch of guests' updates into one pool. docs/design/pooling.md gives the reason for each step.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

from spikemesh.swarm.codec import Rejection, SignDelta, WeightsWithDelta, open_delta
from spikemesh.swarm.codec.records import MAX_TOKENS
from spikemesh.swarm.crdt import PoolEntry, Update
from spikemesh.swarm.crdt.records import MAX_POOL_ENTRIES
from spikemesh.swarm.pooling.clipping import (
    MAX_NORM_RATIO,
    MIN_NORM_RATIO,
    OVERSIZED_RATIO,
    KeyNorm,
    RecentNorms,
    compute_expected_sizes,
)
from spikemesh.swarm.pooling.copies import CopyDetector, Fingerprint
from spikemesh.swarm.pooling.limits import compute_pool_fraction
from spikemesh.swarm.pooling.model import PoolingModel
from spikemesh.swarm.pooling.outer_step import OuterStep, WeightedSum
from spikemesh.swarm.pooling.reputations import Reputations
from spikemesh.swarm.pooling.screening import MAX_SCORE, LossRise, Measurement, Slopes
from spikemesh.utils.coordinates import TensorSpec, Vector
from spikemesh.utils.files.scratch import Blob

MIN_VALUES_RATIO = 1 / 64
"""An update is nearly empty if it changes less than this fraction of the parameters. A slow guest sends 1/16."""


class Submitted(NamedTuple):
    """A guest's update whose signature and delta have been validated.

    Attributes:
        num_tokens: The tokens that the update counts for, which may be fewer than it claims.
    """

    update: Update
    delta: SignDelta
    num_tokens: int


@dataclass(frozen=True, kw_only=True)
class ClosedBatch:
    """What has become of a batch.

    Attributes:
        entries: The entries of the pool, by ascending key. If there are none, there is no pool to publish.
        delta: The encoded delta of the pool, whose weight is 1.
        loss_change: The loss with the pool minus the loss without it, on the sealer's sample.
        rejections: For each update of the batch in order, why it was not used, or None if it was.
    """

    entries: tuple[PoolEntry, ...]
    delta: Blob
    loss_change: float | None
    rejections: tuple[Rejection | None, ...]


@dataclass
class _Candidate:
    """One update on its way through `close_batch`. It is used unless a step sets its `rejection`."""

    update: Update
    delta: SignDelta
    num_tokens: int
    rejection: Rejection | None = None
    fingerprint: Fingerprint | None = None
    """It is None if the update is a copy, which is not remembered again."""
    measurement: Measurement = field(default_factory=Measurement)
    expected_size: float = 1.0
    """See `compute_expected_sizes`."""

    @property
    def key(self) -> bytes:
        return self.update.signer

    @property
    def norm(self) -> float:
        """The norm in a unit that makes fast and slow guests comparable."""
        return self.measurement.norm / self.expected_size


class _RecentWorkers:
    """The members, and the guests of other sealers, whose updates have arrived during this sealer's last two rounds.

    One round would not do, because another sealer's pool may arrive just before one batch and just after the next.
    """

    def __init__(self) -> None:
        self._this_round = set[bytes]()
        self._last_round = set[bytes]()
        self._has_pooled = False

    @property
    def keys(self) -> set[bytes]:
        return self._this_round | self._last_round

    def add(self, keys: Collection[bytes]) -> None:
        self._this_round.update(keys)

    def count_with(self, own_keys: Collection[bytes], num_sealers: int) -> int:
        """Return the number of workers in the run, including the guests of this sealer's batch."""
        num_workers = len(self.keys.union(own_keys))
        if not self._has_pooled:  # The other sealers may be about to publish their first pools too.
            return max(num_workers, num_sealers * len(own_keys))
        return num_workers

    def end_round(self, *, has_pool: bool) -> None:
        self._has_pooled |= has_pool
        self._last_round = self._this_round
        self._this_round = set()


class Aggregator:
    """One sealer's outer optimizer, and what it knows about its guests. One thread at a time may call its methods.

    Args:
        tensors: The layout of the run's parameters.
        rng: Draws the coordinates at which copies are recognized. Guests must not be able to predict it.
        scratch_folder: Where large temporary files go.

    Attributes:
        remainder: The part [A] of earlier batches that no pool has published yet. None stands for zeros.
    """

    def __init__(
        self,
        model: PoolingModel,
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
        self._workers = _RecentWorkers()
        self._norms = RecentNorms()
        self._rise = LossRise()
        self._reputations = Reputations()  # Other threads read it, so it is replaced instead of changed.
        self.remainder: Vector | None = None

    def observe(self, update: Update, *, is_own: bool) -> None:
        """Learn from an update that counts in the run: its workers, and their reputations.

        Call this for each new update, oldest first. After a start, call it for the newest ones of the history.

        Args:
            is_own: Whether the update is a pool of this sealer.
        """
        if not is_own:
            self._workers.add(update.counts.keys())
        if update.pool is not None:
            reputations = self._reputations.copy()
            reputations.adopt(update.pool, update.signer, is_own=is_own)
            self._reputations = reputations

    @property
    def guests(self) -> Mapping[bytes, PoolEntry]:
        """The `reputation` and `is_established` of each known key. This snapshot is safe to read from any thread."""
        return self._reputations.guests

    def close_batch(
        self, batch: Sequence[Submitted], theta: Vector, *, num_sealers: int, now_s: float, max_tokens: int | None
    ) -> ClosedBatch:
        """Screen, clip and add up `batch`, and take an outer step.

        If the model or the disk raises an error, nothing has changed, and the same batch can be closed again.

        Args:
            batch: At most one update of each key, in the order of their arrival.
            theta: The merged weights [A].
            num_sealers: The number of the run's sealers, including this one.
            now_s: A monotonic time, which limits how fast keys become established.
            max_tokens: What is left of the run's budget, or None if it has none. As among members, the update that
                reaches the budget is the last one that is used.
        """
        if max_tokens is not None and max_tokens <= 0:
            return ClosedBatch(entries=(), delta=b"", loss_change=None, rejections=(Rejection.FINISHED,) * len(batch))
        candidates = [_Candidate(*submitted) for submitted in batch]
        reputations = self._reputations.copy()

        self._reject_copies(candidates, reputations)
        self._score(_get_unrejected(candidates), theta, reputations)
        reputations.promote((candidate.key for candidate in _get_unrejected(candidates)), now_s)
        _reject_disreputable(_get_unrejected(candidates), reputations)
        norms = self._norms.extend(_compare_norms(_get_unrejected(candidates), reputations))
        if norms.is_disputed:
            norms = self._try_both_norms(_get_unrejected(candidates), norms, theta, num_sealers)
        _reject_outliers(_get_unrejected(candidates), norms.typical)
        _reject_excess(_get_unrejected(candidates), reputations, max_tokens)

        used = _get_unrejected(candidates)
        entries: tuple[PoolEntry, ...] = ()
        delta: Blob = b""
        loss_change = None
        if used:
            pool, remainder = self._compute_pool(used, norms.typical, num_sealers, self.remainder)
            before, after = self._model.compare_losses(theta, self._apply(theta, pool))
            rise = self._rise.add(before, after)
            if rise is None:
                _withhold(used, reputations)
                self.remainder = None
            else:
                entries = _list_entries(used, reputations)
                delta = pool
                loss_change = float(np.mean(after - before))
                self.remainder = remainder
                self._rise = rise

        for candidate in candidates:
            if candidate.fingerprint is not None:
                self._copies.remember(candidate.fingerprint, is_used=candidate.rejection is None)
        reputations.forget_oldest()
        self._reputations = reputations
        self._norms = norms
        self._workers.end_round(has_pool=bool(entries))
        rejections = tuple(candidate.rejection for candidate in candidates)
        return ClosedBatch(entries=entries, delta=delta, loss_change=loss_change, rejections=rejections)

    def skip_round(self) -> None:
        """End a round without a batch, so that the workers who have left are forgotten."""
        self._workers.end_round(has_pool=False)

    def clear_remainder(self) -> None:
        """Forget the remainder, so that no later pool holds a part of the earlier batches."""
        self.remainder = None

    def _reject_copies(self, candidates: Sequence[_Candidate], reputations: Reputations) -> None:
        """Reject repeated work. That costs no reputation, because the copier may have been faster than its source."""
        originals: list[Fingerprint] = []
        for candidate in sorted(candidates, key=lambda candidate: reputations.rank(candidate.key)):
            if candidate.update.seq <= reputations.get(candidate.key).seq:
                candidate.rejection = Rejection.COPY
                continue
            fingerprint = self._copies.take_fingerprint(candidate.delta)
            if self._copies.is_copy(fingerprint, originals):
                candidate.rejection = Rejection.COPY
                continue
            originals.append(fingerprint)
            candidate.fingerprint = fingerprint

    def _score(self, candidates: Sequence[_Candidate], theta: Vector, reputations: Reputations) -> None:
        """Measure the updates, and add their scores to their signers' reputations."""
        if not candidates:
            return
        slopes = Slopes(self._model.compute_gradient(theta), self._model.lr_multipliers)
        if not slopes.is_finite:  # The merged model is broken, which says nothing about these guests.
            _reject(candidates, Rejection.WITHHELD)
            return
        measurements = slopes.measure([candidate.delta for candidate in candidates])
        min_values = MIN_VALUES_RATIO * self._outer.num_coordinates
        for candidate, measurement in zip(candidates, measurements, strict=True):
            candidate.measurement = measurement
            if measurement.num_values < min_values:
                candidate.rejection = Rejection.EMPTY
            reputations.add_score(candidate.update, 0.0 if candidate.rejection else measurement.score)
        keys = [candidate.key for candidate in candidates]
        reputations.demote(keys, self._workers.keys.union(keys))

    def _try_both_norms(
        self, candidates: Sequence[_Candidate], norms: RecentNorms, theta: Vector, num_sealers: int
    ) -> RecentNorms:
        """Find out whether clipping by the small norm or by the large one gives the lower loss."""
        keys = norms.by_key
        trial = [candidate for candidate in candidates if candidate.key in keys]
        if all(candidate.norm <= MAX_NORM_RATIO * norms.small for candidate in trial):
            return norms  # Both pools would be the same.
        small_pool = self._compute_pool(trial, norms.small, num_sealers, previous=None)[0]
        large_pool = self._compute_pool(trial, norms.large, num_sealers, previous=None)[0]
        with_small, with_large = self._model.compare_losses(
            self._apply(theta, small_pool), self._apply(theta, large_pool)
        )
        return replace(norms, is_large_better=bool(with_large.mean() < with_small.mean()))

    def _compute_pool(
        self, used: Sequence[_Candidate], typical_norm: float, num_sealers: int, previous: Vector | None
    ) -> tuple[Blob, Vector]:
        """Clip and average the updates. Their tokens give them no weight, because more steps make a larger update."""
        num_keys = self._workers.count_with([candidate.key for candidate in used], num_sealers)
        # A slow guest counts as less than a worker, or it would dilute the fast ones (Kish's effective sample size).
        sizes = np.array([candidate.expected_size for candidate in used])
        num_workers = num_keys * float(sizes.mean() ** 2 / np.square(sizes).mean())
        max_norm = MAX_NORM_RATIO * typical_norm
        factors = [min(1.0, max_norm / candidate.norm) / num_workers for candidate in used]
        mean = WeightedSum([candidate.delta for candidate in used], factors)
        fraction = compute_pool_fraction(num_sealers)
        # Keys that exaggerate their delay can shorten the step only if they are two thirds of the batch. A third
        # can hide a delay, but that only restores the rate of a swarm without delay.
        delays = sorted(candidate.update.delay or 0.0 for candidate in used)
        delay = delays[len(delays) // 3]
        return self._outer.compute_pool(mean, previous, num_workers=num_workers, fraction=fraction, delay=delay)

    def _apply(self, theta: Vector, pool: Blob) -> Vector:
        """Return the weights `theta` [A] plus the encoded `pool`."""
        delta = open_delta(pool, num_coordinates=self._outer.num_coordinates)
        return WeightsWithDelta(theta, delta, self._outer.fixed_point_exponent)


def _get_unrejected(candidates: Sequence[_Candidate]) -> list[_Candidate]:
    return [candidate for candidate in candidates if candidate.rejection is None]


def _reject(candidates: Sequence[_Candidate], rejection: Rejection) -> None:
    for candidate in candidates:
        candidate.rejection = rejection


def _reject_disreputable(candidates: Sequence[_Candidate], reputations: Reputations) -> None:
    for candidate in candidates:
        # A reputation takes a few updates to fall. Until then, the lowest possible score is evidence enough.
        if not reputations.is_reputable(candidate.key) or candidate.measurement.score <= -MAX_SCORE:
            candidate.rejection = Rejection.LOW_REPUTATION


def _compare_norms(candidates: Sequence[_Candidate], reputations: Reputations) -> list[KeyNorm]:
    """Set the expected size of each update, and return their norms. New keys set the reference only if all are new."""
    if not candidates:
        return []
    established = {candidate.key for candidate in candidates if reputations.get(candidate.key).is_established}
    claims = [candidate.num_tokens for candidate in candidates]
    established_claims = [candidate.num_tokens for candidate in candidates if candidate.key in established]
    for candidate, size in zip(candidates, compute_expected_sizes(claims, established_claims or claims), strict=True):
        candidate.expected_size = size
    return [KeyNorm(candidate.key, candidate.norm, candidate.key in established) for candidate in candidates]


def _reject_outliers(candidates: Sequence[_Candidate], typical_norm: float) -> None:
    """Reject updates that are tiny, or that clipping would mostly undo."""
    for candidate in candidates:
        if candidate.norm < MIN_NORM_RATIO * typical_norm:
            candidate.rejection = Rejection.EMPTY
        elif candidate.norm > OVERSIZED_RATIO * typical_norm:
            candidate.rejection = Rejection.OVERSIZED


def _reject_excess(candidates: Sequence[_Candidate], reputations: Reputations, max_tokens: int | None) -> None:
    """Reject what exceeds a key's due, the new keys' share, the entries of one pool or the budget."""
    # This comes after screening, so that junk cannot make up for an update that has counted at several sealers.
    for candidate in candidates:
        if reputations.offset_use_elsewhere(candidate.key):
            candidate.rejection = Rejection.COPY

    ranked = sorted(_get_unrejected(candidates), key=lambda candidate: reputations.rank(candidate.key))
    new = [candidate for candidate in ranked if not reputations.get(candidate.key).is_established]
    num_allowed = reputations.take_room(len(ranked) - len(new), len(new))
    _reject(new[num_allowed:], Rejection.NEW_KEY_LIMIT)

    remaining = _get_unrejected(ranked)
    _reject(remaining[MAX_POOL_ENTRIES:], Rejection.NEW_KEY_LIMIT)

    num_tokens = 0
    for candidate in _get_unrejected(remaining):
        if max_tokens is not None and num_tokens >= max_tokens:
            candidate.rejection = Rejection.FINISHED
        num_tokens += candidate.num_tokens


def _withhold(used: Sequence[_Candidate], reputations: Reputations) -> None:
    _reject(used, Rejection.WITHHELD)
    if not all(reputations.get(candidate.key).is_established for candidate in used):
        reputations.penalize_new_keys(len(used))


def _list_entries(used: Sequence[_Candidate], reputations: Reputations) -> tuple[PoolEntry, ...]:
    """List the keys whose updates are used, and as many of the demoted keys as fit."""
    max_claim = MAX_TOKENS // len(used)  # A pool whose total is out of range could not be signed.
    entries: dict[bytes, PoolEntry] = {}
    for candidate in used:
        num_tokens = min(candidate.num_tokens, max_claim)
        entry = reputations.get(candidate.key)
        entries[candidate.key] = msgspec.structs.replace(entry, num_updates=1, num_tokens=num_tokens)
    for key in sorted(reputations.demoted - entries.keys())[: MAX_POOL_ENTRIES - len(entries)]:
        entries[key] = reputations.get(key)
    reputations.demoted -= entries.keys()
    return tuple(entries[key] for key in sorted(entries))
