"""How large an aggregate is, how long a round of guests lasts, and how much one update may claim.

Together these bound every node's traffic and a sealer's work, whatever the number of guests. Nodes and the planner
share them.
"""

from __future__ import annotations

import math

from spikemesh.swarm.crdt import Roster
from spikemesh.utils.coordinates import count_chunks

FRACTION_PER_ROUND = 0.45
MIN_AGGREGATE_FRACTION = 0.15
"""The sealers share that fraction of the parameters, but each aggregate changes at least this one."""

DOWNLOAD_BYTES_PER_DAY = 24e9
"""By default, the aggregates of all sealers together have this size, which each node downloads for the guests' work."""

MIN_ROUND_S = 2.0
"""In a shorter round, the fixed costs of publishing an update would leave little time for training."""

MAX_NEW_KEYS = 64
"""The most keys in one cohort that are not established."""

SCRATCH_BYTES_PER_PARAMETER = 8 * 4
"""A sealer keeps up to eight float32 vectors on disk: its gradient, its remainder, and two for each of three trials."""

CLOSING_SHARE = 0.5
"""The largest share of its time that a sealer spends on closing cohorts. A slower sealer has longer rounds."""

MIN_UPDATES_PER_BUDGET = 64
MAX_GUEST_FLOPS = 200e12
FLOPS_PER_PARAMETER_AND_TOKEN = 6
"""An update claims at most a share of the budget, and at most what a faster card than any gaming PC's could train."""


def compute_aggregate_fraction(num_sealers: int) -> float:
    """Return the fraction of the parameters that an aggregate changes."""
    return max(FRACTION_PER_ROUND / num_sealers, MIN_AGGREGATE_FRACTION)


def estimate_delta_bytes(num_coordinates: int, fraction: float) -> int:
    """Estimate the encoded size of a member's update or an aggregate that changes a random `fraction` of the parameters."""
    value_bits = 4.2  # A code of 4 bits, its share of a group's scale, and what its position takes beyond the entropy.
    position_bits = -sum(share * math.log2(share) for share in (fraction, 1 - fraction) if share)
    table_bytes = 128 + 14 * count_chunks(num_coordinates)  # The header, and an entry and padding for each chunk.
    return table_bytes + math.ceil(num_coordinates * (fraction * value_bits + position_bits) / 8)


def compute_default_round_s(num_coordinates: int, num_sealers: int) -> float:
    """Return the length of the guests' rounds, unless the run has set one. Each sealer publishes one aggregate per round.

    Shorter rounds learn more, so this is the shortest length that the daily traffic permits. Guests must not influence
    it, because it sets everybody's traffic.
    """
    round_bytes = num_sealers * estimate_delta_bytes(num_coordinates, compute_aggregate_fraction(num_sealers))
    return max(MIN_ROUND_S, 86_400 * round_bytes / DOWNLOAD_BYTES_PER_DAY)


def compute_round_s(roster: Roster) -> float:
    """Return the length of the guests' rounds under these decisions."""
    num_sealers = max(1, len(roster.sealers))
    return roster.settings.round_s or compute_default_round_s(roster.genesis.num_coordinates, num_sealers)


def compute_max_update_tokens(num_coordinates: int, *, round_s: float, budget_tokens: int, round_tokens: int) -> int:
    """Return the most tokens that one update of a guest counts for. Nobody can check a guest's claim.

    Args:
        round_s: The length of a round. A guest that has missed an aggregate sends the work of two rounds.
        round_tokens: The tokens in a member's round, which a guest may always claim too.
    """
    plausible_tokens = 2 * round_s * MAX_GUEST_FLOPS / (FLOPS_PER_PARAMETER_AND_TOKEN * num_coordinates)
    return max(round_tokens, int(min(plausible_tokens, budget_tokens / MIN_UPDATES_PER_BUDGET)))
