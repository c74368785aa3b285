"""How large the aggregates of a public run are, and how often they are published.

Both follow from the admin's decisions alone, so all nodes agree on them. Together they bound every node's traffic,
whatever the number of guests.
"""

from __future__ import annotations

import math

from spikemesh.swarm.crdt.roster import Roster
from spikemesh.utils.coordinates import count_chunks

FRACTION_PER_ROUND = 0.45
MIN_AGGREGATE_FRACTION = 0.15
"""The aggregators share that fraction of the parameters, but each aggregate changes at least this one."""

DOWNLOAD_BYTES_PER_DAY = 24e9
"""By default, all aggregates of a day together have this size. Each node downloads them."""

GUEST_BYTES_PER_MONTH = 600e9
"""With default rounds, a guest that trains all month moves at most this much, in both directions and with relaying."""

MIN_ROUND_S = 2.0
"""In a shorter round, the fixed costs of publishing an update would leave little time for training."""

DEFAULT_FRAGMENTS = 8
"""With more, the fixed costs of each fragment would outweigh the shorter delay."""

MIN_FRAGMENT_COORDINATES = 1_000_000
MIN_FRAGMENT_S = 2.0
"""Smaller or more frequent fragments would not come back sooner, because latency takes most of their time."""


def choose_num_fragments(num_coordinates: int, round_s: float | None = None) -> int:
    """Return the default number of fragments. `round_s` is the length of a round, if the organizer has set it."""
    count = min(DEFAULT_FRAGMENTS, num_coordinates // MIN_FRAGMENT_COORDINATES)
    if round_s:
        count = min(count, int(round_s / MIN_FRAGMENT_S))
    return max(1, count)


def compute_aggregate_fraction(num_aggregators: int) -> float:
    """Return the fraction of the parameters that an aggregate changes."""
    return max(FRACTION_PER_ROUND / num_aggregators, MIN_AGGREGATE_FRACTION)


def estimate_delta_bytes(num_coordinates: int, fraction: float) -> int:
    """Estimate the encoded size of a delta that changes a random `fraction` of the parameters."""
    value_bits = 4.2  # A code of 4 bits, its share of a group's scale, and what its position takes beyond the entropy.
    position_bits = -sum(share * math.log2(share) for share in (fraction, 1 - fraction) if share)
    table_bytes = 128 + 14 * count_chunks(num_coordinates)  # The header, and an entry and padding for each chunk.
    return table_bytes + math.ceil(num_coordinates * (fraction * value_bits + position_bits) / 8)


def compute_default_round_s(num_coordinates: int, num_aggregators: int) -> float:
    """Return the length of the guests' rounds, unless the run has set one. Each aggregator publishes once per round.

    Shorter rounds learn more, so this is the shortest length that the daily traffic permits. Guests must not influence
    it, because it sets everybody's traffic.
    """
    round_bytes = num_aggregators * estimate_delta_bytes(num_coordinates, compute_aggregate_fraction(num_aggregators))
    return max(MIN_ROUND_S, 86_400 * round_bytes / DOWNLOAD_BYTES_PER_DAY)


def compute_round_s(roster: Roster) -> float:
    """Return the length of the guests' rounds under these decisions."""
    num_aggregators = max(1, len(roster.sealers))
    return roster.settings.round_s or compute_default_round_s(roster.genesis.num_coordinates, num_aggregators)
