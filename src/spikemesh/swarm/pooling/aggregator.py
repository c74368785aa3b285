"""Turn a batch of guests' updates into one pool. docs/design/pooling.md gives the reason for each step.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from spikemesh.swarm.codec import Rejection, SignDelta
from spikemesh.swarm.codec.records import MAX_TOKENS
from spikemesh.swarm.crdt import PoolEntry, Update
from spikemesh.swarm.crdt.records import MAX_POOL_ENTRIES
from spikemesh.swarm.pooling.copies import CopyDetector, Fingerprint
from spikemesh.swarm.pooling.limits import compute_pool_fraction
from spikemesh.swarm.pooling.loss_test import LossTest, Share, Trial
from spikemesh.swarm.pooling.model import PoolingModel
from spikemesh.swarm.pooling.outer_step import OuterStep
from spikemesh.swarm.pooling.peers import RecentUpdates, TypicalUpdate, count_effective_workers, find_typical
from spikemesh.swarm.pooling.reputations import MIN_TRUST, Reputations
from spikemesh.swarm.pooling.screening import Measurement, average_gradients, measure
from spikemesh.swarm.pooling.vectors import Clipped, TimesLr
from spikemesh.utils.coordinates import LrMultiplier, TensorSpec, Vector
from spikemesh.utils.files.scratch import Blob

MAX_VALUE_RATIO = 3.0
"""No value exceeds this multiple of the root mean square that its tensor may have, or one key could own a row."""

NEW_KEY_RATIO = 0.5
"""All new keys together count as at most this many typical updates for each established key that is active."""

MIN_NEW_KEY_FACTOR = 1 / 3
"""They are scaled down by at most this factor. Further ones are rejected, so that they learn of it."""

MAX_REMOVALS = 3
"""How often harmful keys are removed from one batch. Each time costs further pools and gradients."""

MIN_EXPECTED_CHANGE = 1e-12
"""This stands in for the change at the learning rate 0."""


class Submitted(NamedTuple):
    """A guest's update whose signature, sequence number and delta have been validated.

    Attributes:
        num_tokens: The tokens that the update claims, within the run's limit.
    """

    update: Update
    delta: SignDelta
    num_tokens: int


@dataclass(frozen=True, kw_only=True)
class ClosedBatch:
    """What has become of a batch.

    Attributes:
        rejections: For each update of the batch in order, why it was not used, or None if it was.
        entries: The entries of the pool, by ascending key. If there are none, there is no pool to publish.
        delta: The encoded delta of the pool, whose weight is 1.
        loss_change: The loss with the pool minus the loss without it, on the sealer's sample.
        step_length: It is below 1 if the whole outer step would have raised the loss.
    """

    rejections: tuple[Rejection | None, ...]
    entries: tuple[PoolEntry, ...] = ()
    delta: Blob = b""
    loss_change: float | None = None
    step_length: float = 1.0


class _Batch:
    """A batch on its way through `close_batch`, with a draft of the reputations.

    Attributes:
        updates: The updates that have not been rejected, those of established and reputable keys first.
        active_keys: The guests of this batch and of the recent pools.
        unit: The root mean square of an update with the size 1.
    """

    def __init__(self, batch: Sequence[Submitted], reputations: Reputations, recent: RecentUpdates, unit: float):
        ranked = sorted(batch, key=lambda submitted: reputations.rank(submitted.update.signer))
        self.updates = {submitted.update.signer: submitted for submitted in ranked}
        self.rejections: dict[bytes, Rejection] = {}
        self.fingerprints: dict[bytes, Fingerprint] = {}
        self.measurements: dict[bytes, Measurement] = {}
        self.reputations = reputations
        self.active_keys = recent.get_guests().keys() | self.updates.keys()
        self.unit = unit

    def reject(self, key: bytes, rejection: Rejection) -> None:
        del self.updates[key]
        self.rejections[key] = rejection

    def get_peers(self) -> list[PoolEntry]:
        return self.reputations.get_established(self.active_keys)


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
        self._recent = RecentUpdates()
        self._gradient: Vector | None = None
        self._reputations = Reputations()  # Other threads read it, so it is replaced instead of changed.
        self.remainder: Vector | None = None

    def observe(self, update: Update, *, is_own: bool) -> None:
        """Learn from an update that counts in the run: its workers, and their reputations.

        Call this for each new update, oldest first. After a start, call it for the newest ones of the history.

        Args:
            is_own: Whether the update is a pool of this sealer.
        """
        self._recent.add(update, is_own=is_own)
        if update.pool is not None:
            reputations = self._reputations.copy()
            reputations.adopt(update.pool)
            reputations.compare_with(self._recent.get_guests())
            self._reputations = reputations

    @property
    def guests(self) -> Mapping[bytes, PoolEntry]:
        """The `reputation` and `is_established` of each known key. This snapshot is safe to read from any thread."""
        return self._reputations.guests

    def close_batch(
        self,
        updates: Sequence[Submitted],
        theta: Vector,
        *,
        num_sealers: int,
        now_s: float,
        progress: float,
        max_tokens: float,
    ) -> ClosedBatch:
        """Screen, clip and add up the `updates`, and take an outer step.

        If the model or the disk raises an error, nobody has been judged, and the same batch can be closed again.

        Args:
            updates: At most one update of each of at most `MAX_POOL_ENTRIES` keys, in the order of their arrival.
            theta: The merged weights [A].
            num_sealers: The number of the run's sealers, including this one.
            now_s: A monotonic time, which limits how fast keys become established.
            progress: The fraction of the run's budget that is spent.
            max_tokens: What is left of that budget. As among members, the update that reaches it is the last one.
        """
        unit = max(self._model.estimate_change(progress), MIN_EXPECTED_CHANGE)
        batch = _Batch(updates, self._reputations.copy(), self._recent, unit)
        self._reject_copies(batch)
        self._reject_untrusted(batch, theta)
        batch.reputations.promote(batch.updates, now_s)
        trial, entries = self._find_harmless_pool(batch, theta, num_sealers, max_tokens)

        for key in batch.updates:
            self._copies.remember(batch.fingerprints[key])
        batch.reputations.forget_oldest()
        self._reputations = batch.reputations
        self._recent.end_round()

        rejections = tuple(batch.rejections.get(submitted.update.signer) for submitted in updates)
        if trial is None:
            return ClosedBatch(rejections=rejections)
        self.remainder = trial.pool.remainder
        return ClosedBatch(
            rejections=rejections,
            entries=entries,
            delta=trial.pool.delta,
            loss_change=trial.loss_change,
            step_length=trial.pool.length,
        )

    def skip_round(self) -> None:
        """End a round without a batch, so that the workers who have left are forgotten."""
        self._recent.end_round()

    def clear_remainder(self) -> None:
        """Forget the remainder, so that no later pool holds a part of the earlier batches."""
        self.remainder = None

    def _reject_copies(self, batch: _Batch) -> None:
        """Reject repeated work. That costs no reputation, because the copier may have been faster than its source."""
        for key, submitted in list(batch.updates.items()):
            fingerprint = self._copies.take_fingerprint(submitted.delta)
            if self._copies.is_copy(fingerprint, batch.fingerprints.values()):
                batch.reject(key, Rejection.COPY)
                batch.active_keys.remove(key)  # Without a fresh score, the key has no say.
            else:
                batch.fingerprints[key] = fingerprint

    def _reject_untrusted(self, batch: _Batch, theta: Vector) -> None:
        """Score the updates, and reject those whose keys then have a far lower reputation than their peers."""
        model = self._model
        reputations = batch.reputations
        newest = model.compute_gradient(theta)
        self._gradient = average_gradients(self._gradient, newest, model.lr_multipliers, self._outer.scratch_folder)
        deltas = [submitted.delta for submitted in batch.updates.values()]
        measurements = measure(deltas, self._gradient, self._outer.tensor_spans)
        for (key, submitted), measurement in zip(batch.updates.items(), measurements, strict=True):
            batch.measurements[key] = measurement
            size = math.sqrt(measurement.squares.sum() / self._outer.num_coordinates) / batch.unit
            reputations.add_score(submitted.update, measurement.score, size=size, num_tokens=submitted.num_tokens)

        reputations.compare_with(batch.active_keys)
        for key in list(batch.updates):
            if reputations.compute_trust(key) < MIN_TRUST:
                batch.reject(key, Rejection.LOW_REPUTATION)
                reputations.demote(key)

    def _find_harmless_pool(
        self, batch: _Batch, theta: Vector, num_sealers: int, max_tokens: float, *, num_removals: int = 0
    ) -> tuple[Trial | None, tuple[PoolEntry, ...]]:
        """Return the pool to publish, if there is one, and its entries."""
        if not batch.updates:
            return None, ()
        peers = batch.get_peers() or [batch.reputations.get(key) for key in batch.updates]
        typical = TypicalUpdate.among(peers, self._model.round_tokens)
        shares = _clip(batch, typical, self._count_lookalikes(batch), self._outer.tensor_spans)
        shares = _limit_new_keys(batch, shares, typical, num_sealers)
        entries = _give_credit(batch, shares, typical, max_tokens)
        if not entries:
            return None, ()
        shares = {key: shares[key] for key in entries}

        compute_pool = partial(
            self._outer.compute_pool,
            previous=self.remainder,
            num_workers=self._count_workers(shares, typical, num_sealers),
            fraction=compute_pool_fraction(num_sealers),
            delay=_find_delay(batch),
        )
        test = LossTest(self._model, theta, compute_pool)
        trial = test.try_pool(shares)
        if not trial.is_harmful:
            return trial, _add_demoted(entries, batch.reputations)

        if num_removals < MAX_REMOVALS and (culprits := test.find_culprits(shares, trial)):
            for key in sorted(culprits):
                batch.reject(key, Rejection.HARMFUL)
                batch.reputations.demote(key, is_harmful=True)
            del trial  # This frees its files.
            return self._find_harmless_pool(batch, theta, num_sealers, max_tokens, num_removals=num_removals + 1)

        if shorter := test.shorten(shares):
            return shorter, _add_demoted(entries, batch.reputations)
        for key in shares:
            batch.reject(key, Rejection.WITHHELD)
        self.clear_remainder()
        return None, ()

    def _count_lookalikes(self, batch: _Batch) -> dict[bytes, float]:
        fingerprints = {key: batch.fingerprints[key] for key in batch.updates}
        established = {guest.key: fingerprints[guest.key] for guest in batch.reputations.get_established(fingerprints)}
        # New keys must not be able to shrink an established one by imitating it.
        return self._copies.count_lookalikes(fingerprints) | self._copies.count_lookalikes(established)

    def _count_workers(self, shares: Mapping[bytes, Share], typical: TypicalUpdate, num_sealers: int) -> float:
        """Return the number of workers in the run. Small updates count as less, so they do not dilute the others."""
        own_sizes = {key: share.size for key, share in shares.items()}
        sizes = self._recent.get_sizes_elsewhere(member_size=typical.size) | own_sizes
        num_workers = count_effective_workers(sizes.values())
        if not self._recent.has_own_pool:  # The other sealers may be about to publish their first pools too.
            return max(num_workers, num_sealers * count_effective_workers(own_sizes.values()))
        return num_workers


def _clip(
    batch: _Batch, typical: TypicalUpdate, lookalikes: Mapping[bytes, float], tensor_spans: Sequence[slice]
) -> dict[bytes, Share]:
    """Bound what each key adds to the pool. Claimed tokens play no part in that."""
    lengths = np.array([span.stop - span.start for span in tensor_spans])
    shares = {}
    for key, num_lookalikes in lookalikes.items():
        measurement = batch.measurements[key]
        max_rms = batch.unit * typical.size_limit * batch.reputations.compute_trust(key) / num_lookalikes
        rms = np.sqrt(measurement.squares / lengths)
        factors = np.where(measurement.is_uphill, 0.0, max_rms / np.maximum(rms, max_rms))
        size = math.sqrt(factors**2 @ measurement.squares / lengths.sum()) / batch.unit
        if not size:
            batch.reject(key, Rejection.LOW_REPUTATION)
            continue
        multipliers = [LrMultiplier(span, x) for span, x in zip(tensor_spans, factors, strict=True) if x < 1]
        delta = Clipped(TimesLr(batch.updates[key].delta, multipliers), MAX_VALUE_RATIO * max_rms)
        shares[key] = Share(delta, 1.0, size)
    return shares


def _limit_new_keys(
    batch: _Batch, shares: Mapping[bytes, Share], typical: TypicalUpdate, num_sealers: int
) -> dict[bytes, Share]:
    """Bound what all new keys together add to the pool, while any established key is active."""
    num_peers = len(batch.get_peers())
    if not num_peers:
        return dict(shares)
    allowed_size = max(NEW_KEY_RATIO * typical.size * num_peers / num_sealers, typical.size_limit)

    new_keys = [key for key in shares if not batch.reputations.get(key).is_established]
    total_size = sum(shares[key].size for key in new_keys)
    while MIN_NEW_KEY_FACTOR * total_size > allowed_size:
        last = new_keys.pop()
        batch.reject(last, Rejection.NEW_KEY_LIMIT)
        total_size -= shares[last].size

    factor = allowed_size / max(total_size, allowed_size)
    return {key: shares[key].times(factor if key in new_keys else 1.0) for key in batch.updates}


def _give_credit(
    batch: _Batch, shares: Mapping[bytes, Share], typical: TypicalUpdate, max_tokens: float
) -> dict[bytes, PoolEntry]:
    """Return the entry of each update that the budget pays for, and reject the others."""
    max_claim = MAX_TOKENS // MAX_POOL_ENTRIES  # A pool whose total is out of range could not be signed.
    entries = {}
    for key, share in shares.items():
        if max_tokens <= 0:
            batch.reject(key, Rejection.FINISHED)
            continue
        entry = batch.reputations.get(key)
        num_tokens = typical.limit_credit(min(entry.num_tokens, max_claim), share.size)
        entries[key] = replace(entry, num_tokens=num_tokens, weight=min(1.0, share.size / entry.size))
        max_tokens -= num_tokens
    return entries


def _find_delay(batch: _Batch) -> float:
    """Return the typical delay that this sealer's guests report. New keys count only if all of them are new."""
    keys = [guest.key for guest in batch.reputations.get_established(batch.updates)] or list(batch.updates)
    return find_typical((batch.updates[key].update.delay or 0.0 for key in keys), expected=0.0)


def _add_demoted(used: Mapping[bytes, PoolEntry], reputations: Reputations) -> tuple[PoolEntry, ...]:
    """Return the entries of a pool: the keys whose updates are used, and as many of the demoted keys as fit."""
    entries = dict(used)
    for key in sorted(reputations.demoted - entries.keys())[: MAX_POOL_ENTRIES - len(entries)]:
        entries[key] = replace(reputations.get(key), num_updates=0, num_tokens=0)
    reputations.demoted -= entries.keys()
    return tuple(entries[key] for key in sorted(entries))
