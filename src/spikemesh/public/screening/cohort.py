"""A cohort that is being closed, and the limits on the weight and the credit of its updates."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from spikemesh.public.protocol import Rejection
from spikemesh.public.screening.copies import Fingerprint
from spikemesh.public.screening.loss_test import Share
from spikemesh.public.screening.peers import RecentUpdates, TypicalUpdate, find_typical
from spikemesh.public.screening.reputations import Reputations
from spikemesh.public.screening.scores import Measurement
from spikemesh.public.screening.vectors import Clipped, TimesLr
from spikemesh.public.signs import SignDelta
from spikemesh.swarm.codec.records import MAX_TOKENS
from spikemesh.swarm.crdt import AggregateEntry, Update
from spikemesh.swarm.crdt.records import MAX_AGGREGATE_ENTRIES
from spikemesh.utils.coordinates import LrMultiplier

MAX_VALUE_RATIO = 3.0
"""No value exceeds this multiple of the root mean square that its tensor may have, or one key could own a row."""

NEW_KEY_RATIO = 0.5
"""All new keys together count as at most this many typical updates for each established key that is active."""

MIN_NEW_KEY_FACTOR = 1 / 3
"""They are scaled down by at most this factor. Further ones are rejected, so that they learn of it."""


class Submitted(NamedTuple):
    """One fragment of a guest's update, whose signature, sequence number and delta have been validated.

    Attributes:
        num_tokens: The tokens that the update claims, within the run's limit.
    """

    update: Update
    delta: SignDelta
    num_tokens: int


class Cohort:
    """A cohort on its way through `Screening.close_cohort`, with a draft of the reputations.

    Attributes:
        updates: The updates that have not been rejected, those of established and reputable keys first.
        active_keys: The guests of this cohort and of the recent aggregates.
        unit: The root mean square of an update with the size 1.
    """

    def __init__(self, updates: Sequence[Submitted], reputations: Reputations, recent: RecentUpdates, unit: float):
        ranked = sorted(updates, key=lambda submitted: reputations.rank(submitted.update.signer))
        self.updates = {submitted.update.signer: submitted for submitted in ranked}
        self.rejections: dict[bytes, Rejection] = {}
        self.fingerprints: dict[bytes, Fingerprint] = {}
        self.measurements: dict[bytes, Measurement] = {}
        self.reputations = reputations
        self.active_keys = recent.get_guests().keys() | self.updates.keys()
        self.unit = unit

    def reject(self, key: bytes, rejection: Rejection) -> None:
        """Leave an update out. Its key keeps its reputation and its standing, unless the caller also demotes it."""
        del self.updates[key]
        self.rejections[key] = rejection

    def get_peers(self) -> list[AggregateEntry]:
        return self.reputations.get_established(self.active_keys)


def clip(
    cohort: Cohort, typical: TypicalUpdate, lookalikes: Mapping[bytes, float], tensor_spans: Sequence[slice]
) -> dict[bytes, Share]:
    """Bound what each key adds to the aggregate. Claimed tokens play no part in that."""
    lengths = np.array([span.stop - span.start for span in tensor_spans])
    shares = {}
    for key, num_lookalikes in lookalikes.items():
        measurement = cohort.measurements[key]
        # Without the square, one source would count fully at each aggregator, and more than that under added noise.
        max_rms = cohort.unit * typical.size_limit * cohort.reputations.compute_trust(key) / num_lookalikes**2
        rms = np.sqrt(measurement.squares / lengths)
        factors = np.where(measurement.is_uphill, 0.0, max_rms / np.maximum(rms, max_rms))
        size = math.sqrt(factors**2 @ measurement.squares / lengths.sum()) / cohort.unit
        if not size:
            cohort.reject(key, Rejection.LOW_REPUTATION)
            continue
        # Scaling a tensor down is the same as lowering its learning rate.
        scaled = np.flatnonzero(factors < 1).tolist()
        multipliers = [LrMultiplier(tensor_spans[index], factors[index]) for index in scaled]
        delta = Clipped(TimesLr(cohort.updates[key].delta, multipliers), MAX_VALUE_RATIO * max_rms)
        shares[key] = Share(delta, 1.0, size)
    return shares


def limit_new_keys(
    cohort: Cohort, shares: Mapping[bytes, Share], typical: TypicalUpdate, num_aggregators: int
) -> dict[bytes, Share]:
    """Bound what all new keys together add to the aggregate, while any established key is active."""
    num_peers = len(cohort.get_peers())
    if not num_peers:
        return dict(shares)
    allowed_size = max(NEW_KEY_RATIO * typical.size * num_peers / num_aggregators, typical.size_limit)

    new_keys = [key for key in shares if not cohort.reputations.get(key).is_established]
    total_size = sum(shares[key].size for key in new_keys)
    while MIN_NEW_KEY_FACTOR * total_size > allowed_size:
        last = new_keys.pop()
        cohort.reject(last, Rejection.NEW_KEY_LIMIT)
        total_size -= shares[last].size

    factor = allowed_size / max(total_size, allowed_size)
    return {key: shares[key].times(factor if key in new_keys else 1.0) for key in cohort.updates}


def give_credit(cohort: Cohort, shares: Mapping[bytes, Share], typical: TypicalUpdate) -> dict[bytes, AggregateEntry]:
    """Return the entry of each update that is used."""
    max_claim = MAX_TOKENS // MAX_AGGREGATE_ENTRIES  # An aggregate whose total is out of range could not be signed.
    entries = {}
    for key, share in shares.items():
        entry = cohort.reputations.get(key)
        num_tokens = typical.limit_credit(min(entry.num_tokens, max_claim), share.size)
        entries[key] = replace(entry, num_tokens=num_tokens, weight=min(1.0, share.size / entry.size))
    return entries


def find_delay(cohort: Cohort) -> float:
    """Return the typical delay that this aggregator's guests report. New keys count only if all of them are new."""
    keys = [guest.key for guest in cohort.reputations.get_established(cohort.updates)] or list(cohort.updates)
    return find_typical((cohort.updates[key].update.delay or 0.0 for key in keys), expected=0.0)


def add_demoted(used: Mapping[bytes, AggregateEntry], reputations: Reputations) -> tuple[AggregateEntry, ...]:
    """Return the entries of an aggregate: the keys whose updates are used, and as many of the demoted keys as fit."""
    entries = dict(used)
    for key in sorted(reputations.demoted - entries.keys())[: MAX_AGGREGATE_ENTRIES - len(entries)]:
        entries[key] = replace(reputations.get(key), num_updates=0, num_tokens=0)
    reputations.demoted -= entries.keys()
    return tuple(entries[key] for key in sorted(entries))
