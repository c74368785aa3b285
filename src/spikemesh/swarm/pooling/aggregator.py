"""Turn a batch of guests' updates into one pool. docs/design/pooling.md gives the reason for each step.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

from spikemesh.swarm.codec import WEIGHT_ONE, PackedDelta, Rejection, WeightsWithDelta, open_delta
from spikemesh.swarm.codec.records import MAX_TOKENS
from spikemesh.swarm.crdt import PoolEntry, Update
from spikemesh.swarm.crdt.records import MAX_POOL_ENTRIES
from spikemesh.swarm.pooling.clipping import MAX_NORM_RATIO, MIN_NORM_RATIO, OVERSIZED_RATIO, KeyNorm, RecentNorms
from spikemesh.swarm.pooling.copies import CopyDetector, Fingerprint
from spikemesh.swarm.pooling.limits import compute_pool_fraction
from spikemesh.swarm.pooling.model import PoolingModel
from spikemesh.swarm.pooling.remainder import Remainder
from spikemesh.swarm.pooling.reputations import Reputations
from spikemesh.swarm.pooling.screening import MAX_SCORE, LossRise, Measurement, Slopes
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.files.scratch import Blob

MAX_GUEST_WEIGHT = 1 / 2
"""A guest may see its update only a round later. With the weight 1, a lone guest would learn everything twice."""

MIN_VALUES_RATIO = 1 / 16
"""An update is nearly empty if it has less than this fraction of the values that a worker may send."""

MIN_POOLED_RATIO = 1 / 4
"""A pool sends no value below this fraction of a typical weighted value, so that a small batch makes a small pool."""


class Submitted(NamedTuple):
    """A guest's update whose signature and delta have been validated. `open_delta` may read the delta from disk."""

    update: Update
    open_delta: Callable[[], PackedDelta]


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
    open_delta: Callable[[], PackedDelta]
    rejection: Rejection | None = None
    fingerprint: Fingerprint | None = None
    """It is None if the update is a copy, which is not remembered again."""
    measurement: Measurement = field(default_factory=Measurement)

    @property
    def key(self) -> bytes:
        return self.update.signer


class Aggregator:
    """One sealer's remainder, and what it knows about its guests. One thread at a time may call its methods.

    Args:
        rng: Draws the coordinates at which copies are recognized. Guests must not be able to predict it.
        scratch_folder: Where large temporary files go.

    Attributes:
        remainder: The part of earlier batches that no pool has published yet. None stands for zeros.
    """

    def __init__(
        self,
        model: PoolingModel,
        *,
        num_coordinates: int,
        fixed_point_exponent: int,
        rng: np.random.Generator,
        scratch_folder: Path | None = None,
    ) -> None:
        self._model = model
        self._num_coordinates = num_coordinates
        self._fixed_point_exponent = fixed_point_exponent
        self._scratch_folder = scratch_folder
        self._copies = CopyDetector(num_coordinates, model.topk_fraction, rng)
        self._norms = RecentNorms()
        self._rise = LossRise()
        self._reputations = Reputations()  # Other threads read it, so it is replaced instead of changed.
        self.remainder: Remainder | None = None

    def observe(self, update: Update, open_delta: Callable[[], PackedDelta] | None, *, is_own: bool) -> None:
        """Learn from an update that counts in the run: the reputations in a pool, and the delta, to know its copies.

        Call this for each new update, oldest first. After a start, call it for the newest ones of the history.
        """
        if update.pool is not None:
            reputations = self._reputations.copy()
            reputations.adopt(update.pool, update.signer, is_own=is_own)
            self._reputations = reputations
        if open_delta is not None:
            self._copies.remember(self._copies.take_fingerprint(open_delta()), is_used=True)

    @property
    def guests(self) -> Mapping[bytes, PoolEntry]:
        """The `reputation` and `is_established` of each known key. This snapshot is safe to read from any thread."""
        return self._reputations.guests

    def close_batch(
        self,
        batch: Sequence[Submitted],
        theta: Vector,
        *,
        active_workers: Collection[bytes],
        now_s: float,
        max_tokens: int | None,
    ) -> ClosedBatch:
        """Screen, clip, weight and add up `batch`, and compress the sum.

        If the model or the disk raises an error, nothing has changed, and the same batch can be closed again.

        Args:
            batch: The updates in the order of their arrival.
            theta: The merged weights [A].
            active_workers: The keys of the members and guests in the run's newest updates.
            now_s: A monotonic time, which limits how fast keys become established.
            max_tokens: What is left of the run's budget, or None if it has none. As among members, the update that
                reaches the budget is the last one that is used.
        """
        if max_tokens is not None and max_tokens <= 0:
            return ClosedBatch(entries=(), delta=b"", loss_change=None, rejections=(Rejection.FINISHED,) * len(batch))
        candidates = [_Candidate(*submitted) for submitted in batch]
        reputations = self._reputations.copy()
        num_workers = len(active_workers)

        self._reject_copies(candidates, reputations)
        slopes = self._score(_get_unrejected(candidates), theta, reputations, active_workers)
        reputations.promote((candidate.key for candidate in _get_unrejected(candidates)), now_s)
        norms = self._norms.extend(_reject_disreputable(_get_unrejected(candidates), reputations))
        if slopes is not None and norms.is_disputed:
            norms = self._try_both_norms(_get_unrejected(candidates), norms, slopes, theta, num_workers)
        self._reject_outliers(_get_unrejected(candidates), norms.typical, num_workers)
        _reject_excess(_get_unrejected(candidates), reputations, max_tokens)

        used = _get_unrejected(candidates)
        entries: tuple[PoolEntry, ...] = ()
        delta: Blob = b""
        loss_change = None
        if used:
            assert slopes is not None
            remainder, pool = self._add_up(used, slopes, num_workers, norms.typical, self.remainder)
            del slopes  # The model may need the gradient's memory to compare the losses.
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
        rejections = tuple(candidate.rejection for candidate in candidates)
        return ClosedBatch(entries=entries, delta=delta, loss_change=loss_change, rejections=rejections)

    def clear_remainder(self) -> None:
        """Forget the part of earlier batches that no pool has published yet."""
        self.remainder = None

    def _reject_copies(self, candidates: Sequence[_Candidate], reputations: Reputations) -> None:
        """Reject repeated work. That costs no reputation, because the copier may have been faster than its source."""
        originals: list[Fingerprint] = []
        for candidate in sorted(candidates, key=lambda candidate: reputations.rank(candidate.key)):
            if candidate.update.seq <= reputations.get(candidate.key).seq:
                candidate.rejection = Rejection.COPY
                continue
            fingerprint = self._copies.take_fingerprint(candidate.open_delta())
            if self._copies.is_copy(fingerprint, originals):
                candidate.rejection = Rejection.COPY
                continue
            originals.append(fingerprint)
            candidate.fingerprint = fingerprint

    def _score(
        self,
        candidates: Sequence[_Candidate],
        theta: Vector,
        reputations: Reputations,
        active_workers: Collection[bytes],
    ) -> Slopes | None:
        """Add the updates' scores to their signers' reputations. Return the gradient, unless no update is left."""
        if not candidates:
            return None
        slopes = Slopes(self._model.compute_gradient(theta), self._model.lr_multipliers)
        if not slopes.is_finite:  # The merged model is broken, which says nothing about these guests.
            _reject(candidates, Rejection.WITHHELD)
            return None
        measurements = slopes.measure([candidate.open_delta for candidate in candidates], self._fixed_point_exponent)
        min_values = MIN_VALUES_RATIO * self._model.topk_fraction * self._num_coordinates
        for candidate, measurement in zip(candidates, measurements, strict=True):
            candidate.measurement = measurement
            if measurement.num_values < min_values:
                candidate.rejection = Rejection.EMPTY
            reputations.add_score(candidate.update, 0.0 if candidate.rejection else measurement.score)
        reputations.demote([candidate.key for candidate in candidates], active_workers)
        return slopes

    def _try_both_norms(
        self, candidates: Sequence[_Candidate], norms: RecentNorms, slopes: Slopes, theta: Vector, num_workers: int
    ) -> RecentNorms:
        """Find out whether clipping by the small norm or by the large one gives the lower loss."""
        keys = norms.by_key
        trial = [candidate for candidate in candidates if candidate.key in keys]
        if all(candidate.measurement.norm <= MAX_NORM_RATIO * norms.small for candidate in trial):
            return norms  # Both pools would be the same.
        small_pool = self._add_up(trial, slopes, num_workers, norms.small, previous=None)[1]
        large_pool = self._add_up(trial, slopes, num_workers, norms.large, previous=None)[1]
        with_small, with_large = self._model.compare_losses(
            self._apply(theta, small_pool), self._apply(theta, large_pool)
        )
        return replace(norms, is_large_better=bool(with_large.mean() < with_small.mean()))

    def _reject_outliers(self, candidates: Sequence[_Candidate], typical_norm: float, num_workers: int) -> None:
        """Reject updates that are tiny, by their norm or their signed weight, or that clipping would mostly undo."""
        max_weight = self._compute_max_weight(num_workers, len(candidates))
        for candidate in candidates:
            discount = min(1.0, candidate.update.weight / WEIGHT_ONE / max_weight)
            if discount * candidate.measurement.norm < MIN_NORM_RATIO * typical_norm:
                candidate.rejection = Rejection.EMPTY
            elif candidate.measurement.norm > OVERSIZED_RATIO * typical_norm:
                candidate.rejection = Rejection.OVERSIZED

    def _compute_max_weight(self, num_workers: int, num_updates: int) -> float:
        # The records do not show the keys that this pool is the first to list. And a guest has not seen its own
        # earlier updates in this batch, so each further one repeats their progress like that of another worker.
        member_weight = self._model.compute_weight(max(1, num_workers, num_updates)) / WEIGHT_ONE
        return min(member_weight, MAX_GUEST_WEIGHT)

    def _add_up(
        self,
        used: Sequence[_Candidate],
        slopes: Slopes,
        num_workers: int,
        typical_norm: float,
        previous: Remainder | None,
    ) -> tuple[Remainder, Blob]:
        """Clip, weight and add the updates to a copy of `previous`. Return what is left of the sum, and the pool."""
        num_updates = Counter(candidate.key for candidate in used)
        max_weight = self._compute_max_weight(num_workers, len(used))
        factors = []
        typical_values = []
        for candidate in used:
            norm = candidate.measurement.norm
            own_weight = candidate.update.weight / WEIGHT_ONE
            weight = min(own_weight, max_weight, 1 / num_updates[candidate.key])
            factor = weight * min(1.0, MAX_NORM_RATIO * typical_norm / norm)
            factors.append(factor)
            typical_values.append(factor * norm / math.sqrt(candidate.measurement.num_values))

        remainder = Remainder(self._num_coordinates, self._fixed_point_exponent, self._scratch_folder, previous)
        remainder.add([candidate.open_delta for candidate in used], factors)
        remainder.drop_overshoot(slopes)
        fraction = compute_pool_fraction(self._model.topk_fraction)
        min_value = MIN_POOLED_RATIO * float(np.median(typical_values))
        return remainder, remainder.extract_pool(fraction, min_value, self._model.lr_multipliers)

    def _apply(self, theta: Vector, pool: Blob) -> Vector:
        """Return the weights `theta` [A] plus the encoded `pool`."""
        delta = open_delta(pool, num_coordinates=self._num_coordinates)
        return WeightsWithDelta(theta, delta, self._fixed_point_exponent)


def _get_unrejected(candidates: Sequence[_Candidate]) -> list[_Candidate]:
    return [candidate for candidate in candidates if candidate.rejection is None]


def _reject(candidates: Sequence[_Candidate], rejection: Rejection) -> None:
    for candidate in candidates:
        candidate.rejection = rejection


def _reject_disreputable(candidates: Sequence[_Candidate], reputations: Reputations) -> list[KeyNorm]:
    """Reject the updates of keys with a low reputation. Return the norms of the others."""
    norms = []
    for candidate in candidates:
        # A reputation takes a few updates to fall. Until then, the lowest possible score is evidence enough.
        if reputations.is_reputable(candidate.key) and candidate.measurement.score > -MAX_SCORE:
            is_established = reputations.get(candidate.key).is_established
            norms.append(KeyNorm(candidate.key, candidate.measurement.norm, is_established))
        else:
            candidate.rejection = Rejection.LOW_REPUTATION
    return norms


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

    keys: set[bytes] = set()
    num_tokens = 0
    for candidate in _get_unrejected(ranked):
        if max_tokens is not None and num_tokens >= max_tokens:
            candidate.rejection = Rejection.FINISHED
        elif candidate.key not in keys and len(keys) == MAX_POOL_ENTRIES:
            candidate.rejection = Rejection.NEW_KEY_LIMIT
        else:
            keys.add(candidate.key)
            num_tokens += candidate.update.num_tokens


def _withhold(used: Sequence[_Candidate], reputations: Reputations) -> None:
    _reject(used, Rejection.WITHHELD)
    if not all(reputations.get(candidate.key).is_established for candidate in used):
        reputations.penalize_new_keys(len(used))


def _list_entries(used: Sequence[_Candidate], reputations: Reputations) -> tuple[PoolEntry, ...]:
    """List the keys whose updates are used, and as many of the demoted keys as fit."""
    # A run without a budget accepts any claim of tokens, but a pool whose total is out of range cannot be signed.
    max_claim = MAX_TOKENS // len(used)
    entries: dict[bytes, PoolEntry] = {}
    for candidate in used:
        num_tokens = min(candidate.update.num_tokens, max_claim)
        entry = entries.get(candidate.key) or reputations.get(candidate.key)
        entries[candidate.key] = msgspec.structs.replace(
            entry, num_updates=entry.num_updates + 1, num_tokens=entry.num_tokens + num_tokens
        )
    for key in sorted(reputations.demoted - entries.keys())[: MAX_POOL_ENTRIES - len(entries)]:
        entries[key] = reputations.get(key)
    reputations.demoted -= entries.keys()
    return tuple(entries[key] for key in sorted(entries))
