"""A cohort that is being closed, and the weight of each of its updates.

The *size* of an update is its norm over the one that its tokens lead one to expect at the current learning rate. Steps
add up like a random walk, so that norm grows with the square root of the tokens.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence, Set
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from spikemesh.public.fragments import Fragment
from spikemesh.public.protocol import Rejection
from spikemesh.public.screening.copies import count_copies
from spikemesh.public.screening.loss_test import Share
from spikemesh.public.screening.outer_step import has_matrices
from spikemesh.public.screening.peers import RecentUpdates, compute_token_limit, find_typical
from spikemesh.public.screening.scores import Measurement
from spikemesh.public.screening.standings import Standings
from spikemesh.public.screening.vectors import Clipped, TimesLr
from spikemesh.public.signs import SignDelta
from spikemesh.swarm.crdt import AggregateEntry, Update
from spikemesh.swarm.crdt.records import MAX_AGGREGATE_ENTRIES
from spikemesh.utils.coordinates import LrMultiplier

MAX_SIZE_RATIO = 1.5
"""Each tensor of an update is scaled down to this multiple of the typical size."""

MIN_SIZE_LIMIT = 0.5
"""That limit is at least this size, so that not even a majority of tiny updates can stop a run."""

MAX_VALUE_RATIO = 3.0
"""No value exceeds this multiple of the root mean square that its tensor may have, or one key could own a row."""


class Submitted(NamedTuple):
    """One fragment of a guest's update, whose signature, sequence number and delta have been validated.

    Attributes:
        num_tokens: The tokens that the update claims, within the run's limit.
    """

    update: Update
    delta: SignDelta
    num_tokens: int


class Cohort:
    """A cohort on its way through `Screening.close_cohort`, with a draft of the standings.

    Args:
        token_rms: The root mean square of an update with the size 1 and a single token.

    Attributes:
        updates: The updates that have not been rejected.
        active_keys: The guests of this cohort and of the recent aggregates.
    """

    def __init__(self, updates: Sequence[Submitted], standings: Standings, recent: RecentUpdates, token_rms: float):
        self.fragment = updates[0].update.fragment
        self.updates = {submitted.update.signer: submitted for submitted in updates}
        self.rejections: dict[bytes, Rejection] = {}
        self.measurements: dict[bytes, Measurement] = {}
        self.standings = standings
        self.active_keys = recent.get_guests().keys() | self.updates.keys()
        self._token_rms = token_rms
        for key, submitted in list(self.updates.items()):
            standings.add_update(submitted.update, submitted.num_tokens)
            if not submitted.num_tokens:
                self.reject(key, Rejection.INVALID)

    def limit_tokens(self, unlimited_keys: Set[bytes]) -> None:
        """Let no key but the `unlimited_keys` count for far more tokens than the median guest."""
        if keys := [key for key in self.updates if key not in unlimited_keys]:
            max_tokens = compute_token_limit(self.standings.get_peers(self.active_keys))
            for key in keys:
                self.standings.limit_tokens(key, max_tokens)

    def reject(self, key: bytes, rejection: Rejection) -> None:
        """Leave an update out. That alone does not change the standing of its key."""
        del self.updates[key]
        self.rejections[key] = rejection

    def get_tokens(self, key: bytes) -> int:
        """Return the tokens that the update of `key` counts for."""
        return self.standings.get(key).num_counted_tokens

    def estimate_rms(self, key: bytes) -> float:
        """Return the root mean square that the update of `key` would have with the size 1."""
        return self._token_rms * math.sqrt(self.get_tokens(key))


def weigh(cohort: Cohort, mean_speed: float, fragment: Fragment, secret_seed: int) -> dict[bytes, Share]:
    """Clip each update, and scale it to a norm in proportion to its tokens. Copies share one weight.

    Args:
        mean_speed: The tokens of an update that is not scaled. One with more is not scaled up, so its norm grows only
            with the square root of its tokens.
        secret_seed: See `count_copies`.
    """
    peers = cohort.standings.get_peers(cohort.active_keys)
    typical_size = find_typical(((peer.size, peer.num_counted_tokens) for peer in peers), expected=1.0)
    size_limit = max(MAX_SIZE_RATIO * typical_size, MIN_SIZE_LIMIT)
    tensor_spans = fragment.tensor_spans
    is_matrix = np.array([has_matrices(spec) for spec in fragment.tensors])
    lengths = np.array([span.stop - span.start for span in tensor_spans])
    shares = {}
    copies = count_copies([submitted.delta for submitted in cohort.updates.values()], secret_seed)
    for (key, submitted), num_copies in zip(list(cohort.updates.items()), copies, strict=True):
        measurement = cohort.measurements[key]
        max_rms = cohort.estimate_rms(key) * size_limit * cohort.standings.compute_trust(key)
        tensor_rms = np.sqrt(measurement.squares / lengths)
        factors = max_rms / np.maximum(tensor_rms, max_rms)
        # Before clipping, one oversized tensor would decide whether the whole update points uphill.
        factors[measurement.scale(factors).find_uphill(is_matrix)] = 0.0
        rms = math.sqrt(factors**2 @ measurement.squares / lengths.sum())
        if not rms:
            cohort.reject(key, Rejection.LOW_REPUTATION)
            continue
        # Scaling a tensor down is the same as lowering its learning rate.
        scaled = np.flatnonzero(factors < 1).tolist()
        multipliers = [LrMultiplier(tensor_spans[index], factors[index]) for index in scaled]
        delta = Clipped(TimesLr(submitted.delta, multipliers), MAX_VALUE_RATIO * max_rms)
        factor = math.sqrt(min(1.0, cohort.get_tokens(key) / mean_speed)) / num_copies
        shares[key] = Share(delta, factor, rms, factors * np.sqrt(measurement.squares))
    return shares


def list_entries(cohort: Cohort, shares: Mapping[bytes, Share]) -> tuple[AggregateEntry, ...]:
    """Establish the keys whose updates are used. Return their entries, and those of as many demoted keys as fit."""
    standings = cohort.standings
    entries = {}
    for key, share in shares.items():
        standings.establish(key)
        entry = standings.get(key)
        clipped_size = share.rms / cohort.estimate_rms(key)
        seq = cohort.updates[key].update.seq  # It is not the key's newest if this fragment was late.
        entries[key] = replace(entry, seq=seq, weight=min(1.0, clipped_size / entry.size))
    for key in sorted(standings.demoted - entries.keys())[: MAX_AGGREGATE_ENTRIES - len(entries)]:
        entries[key] = replace(standings.get(key), num_updates=0, num_tokens=0, num_excess_tokens=0)
    standings.demoted -= entries.keys()
    return tuple(entries[key] for key in sorted(entries))


def find_delay(cohort: Cohort) -> float:
    """Return the typical delay that this aggregator's guests report."""
    delays = [(each.update.delay or 0.0, cohort.get_tokens(key)) for key, each in cohort.updates.items()]
    return find_typical(delays, expected=0.0)
