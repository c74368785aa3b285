"""How large a pool is, how often a sealer publishes one, and how many updates it takes from each key.

Together these bound every node's traffic and a sealer's work, whatever the number of guests. Nodes and the planner
share them.
"""

from __future__ import annotations

import math

from spikemesh.swarm.crdt.records import MAX_POOL_ENTRIES
from spikemesh.utils.coordinates import count_chunks

DENSITY_FACTOR = 8
MAX_POOL_FRACTION = 1 / 4

DOWNLOAD_BYTES_PER_DAY = 24e9
"""The pools of all sealers together have at most this size, which is what each node downloads for the guests' work."""

MIN_INTERVAL_S = 2.0

MAX_ESTABLISHED_UPDATES = 8
"""The most updates of an established key in one batch. A fast card finishes several rounds while a T4 finishes one."""

MAX_NEW_KEYS = 64
"""The most keys in one batch that are not established. Each of them has one update."""

MAX_BATCH_UPDATES = 2 * MAX_POOL_ENTRIES
"""Once a batch has this many updates, it takes only the first of each further key. That bounds its disk space."""

CLOSING_SHARE = 0.5
"""The largest share of its time that a sealer spends on closing batches. A slower sealer closes them less often."""


def compute_pool_fraction(topk_fraction: float) -> float:
    """Return the fraction of the parameters that a pool may change. It is never less than that of a worker's update."""
    return max(topk_fraction, min(DENSITY_FACTOR * topk_fraction, MAX_POOL_FRACTION))


def estimate_delta_bytes(num_coordinates: int, fraction: float) -> int:
    """Estimate the encoded size of an update or a pool that changes a random `fraction` of the parameters."""
    value_bits = 4.2  # A code of 4 bits, its share of a group's scale, and what its position takes beyond the entropy.
    position_bits = -sum(share * math.log2(share) for share in (fraction, 1 - fraction) if share)
    table_bytes = 128 + 14 * count_chunks(num_coordinates)  # The header, and an entry and padding for each chunk.
    return table_bytes + math.ceil(num_coordinates * (fraction * value_bits + position_bits) / 8)


def compute_interval_s(num_coordinates: int, topk_fraction: float, num_sealers: int) -> float:
    """Return the shortest time between two pools of one sealer.

    It follows from the size of the model alone. Guests must not influence it, because it sets everybody's traffic.
    """
    pool_bytes = estimate_delta_bytes(num_coordinates, compute_pool_fraction(topk_fraction))
    pools_per_day = DOWNLOAD_BYTES_PER_DAY / pool_bytes
    return max(MIN_INTERVAL_S, 86_400 * num_sealers / pools_per_day)
