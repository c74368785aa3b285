"""How large the aggregates of a public run are, and how often they are published.

Both follow from the genesis and the admin's decisions, so all nodes agree on them. Together they bound a guest's
traffic, whatever the number of guests.

Every node also keeps the whole history, and a round adds about 70 bytes to it for each guest. Short rounds with many
guests would fill the guests' disks, so rounds get longer once the history is large.
Dropping old pages instead would need signed totals of credit, and another defense against replayed updates.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from spikemesh.swarm.crdt.history import INDEX_BYTES_PER_RECORD, PAGE_RECORDS
from spikemesh.swarm.crdt.manifest import SignedManifest
from spikemesh.swarm.crdt.roster import Roster
from spikemesh.utils.coordinates import count_chunks

FRACTION_PER_ROUND = 0.45
MIN_AGGREGATE_FRACTION = 0.15
"""The aggregators share that fraction of the parameters, but each aggregate changes at least this one."""

GUEST_BYTES_PER_MONTH = 600e9
"""With default rounds, a guest that trains all month moves at most this much, in both directions and with relaying."""

DAYS_PER_MONTH = 30
MONTH_S = DAYS_PER_MONTH * 86_400

RELAYED_COPIES = 1.15
"""How often a guest uploads each aggregate on average. With less than one copy, the guests could not supply each other.

The rest makes up for those whose uplink is too slow.
"""

SIGN_BYTES_PER_COORDINATE = 17 / 128
"""A guest's update has one bit for each parameter, and one byte for the scale of each group of 128."""

PROTOCOL_OVERHEAD = 0.1
"""Packet headers, records and repeated downloads, as a fraction of the payload."""

GOSSIP_BYTES_PER_DAY = 150_000_000
"""What a node sends, and also receives, to compare its records with those of its peers. Measured among six nodes."""

GOSSIP_BYTES_PER_MONTH = 2 * DAYS_PER_MONTH * GOSSIP_BYTES_PER_DAY
"""The same in both directions together."""

MIN_ROUND_S = 2.0
"""In a shorter round, the fixed costs of publishing an update would leave little time for training."""

DEFAULT_FRAGMENTS = 8
"""With more, the fixed costs of each fragment would outweigh the shorter delay."""

MIN_FRAGMENT_COORDINATES = 1_000_000
MIN_FRAGMENT_S = 2.0
"""Smaller or more frequent fragments would not come back sooner, because latency takes most of their time."""

YEAR_S = 365 * 86_400

UNPACED_HISTORY_BYTES = 250_000_000
"""Rounds ignore the history until it has this size. That takes over 15,000 rounds with 200 guests."""

PACED_BYTES_PER_YEAR = 2_000_000_000
"""What each aggregator may add to the history after that. It suffices for the default rounds of `sparse-1b`."""

LAG_BYTES = 30_000_000
"""Rounds follow the last full page, so the history can be ahead of that pace by a few pages of the largest size."""


class Traffic(NamedTuple):
    """What a node moves in one round, with the protocol's overhead but without gossip."""

    download_bytes: float
    upload_bytes: float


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


def estimate_guest_traffic(num_coordinates: int, num_aggregators: int, *, is_training: bool = True) -> Traffic:
    """Estimate a guest's traffic in a round, in which it receives the aggregates, relays them and sends its signs."""
    aggregate_bytes = estimate_delta_bytes(num_coordinates, compute_aggregate_fraction(num_aggregators))
    download_bytes = num_aggregators * aggregate_bytes
    upload_bytes = RELAYED_COPIES * download_bytes
    if is_training:
        upload_bytes += SIGN_BYTES_PER_COORDINATE * num_coordinates
    return Traffic((1 + PROTOCOL_OVERHEAD) * download_bytes, (1 + PROTOCOL_OVERHEAD) * upload_bytes)


def compute_affordable_round_s(num_coordinates: int, num_aggregators: int) -> float:
    """Return the shortest round with which a guest stays within `GUEST_BYTES_PER_MONTH`."""
    round_bytes = sum(estimate_guest_traffic(num_coordinates, num_aggregators))
    return MONTH_S * round_bytes / (GUEST_BYTES_PER_MONTH - GOSSIP_BYTES_PER_MONTH)


def compute_default_round_s(num_coordinates: int, num_aggregators: int, min_round_s: float = MIN_ROUND_S) -> float:
    """Return the length of the guests' rounds, unless the run has set one.

    Shorter rounds learn more, so this is the shortest length that both sides can afford. Guests must not influence it,
    because it sets everybody's traffic.

    Args:
        min_round_s: What the organizer's node needs, which the genesis states.
    """
    return max(min_round_s, compute_affordable_round_s(num_coordinates, num_aggregators))


def compute_round_s(roster: Roster) -> float:
    """Return the length of the guests' rounds under these decisions."""
    if roster.settings.round_s is not None:
        return roster.settings.round_s
    genesis = roster.genesis
    num_aggregators = max(1, len(roster.sealers))
    return compute_default_round_s(genesis.num_coordinates, num_aggregators, genesis.min_round_s or MIN_ROUND_S)


def compute_yearly_history_bytes(num_aggregators: int) -> int:
    """Return the most that this many aggregators add to the history in any year. Members' updates come on top."""
    return UNPACED_HISTORY_BYTES + LAG_BYTES + max(1, num_aggregators) * PACED_BYTES_PER_YEAR


def compute_paced_round_s(round_bytes: float) -> float:
    """Return the shortest round in which an aggregator may add `round_bytes` to a large history."""
    return YEAR_S * round_bytes / PACED_BYTES_PER_YEAR


def find_paced_round_s(manifest: SignedManifest, num_fragments: int) -> float:
    """Return the shortest round that this manifest's history allows, or 0 if it sets no limit."""
    num_full_pages = manifest.body.num_updates // PAGE_RECORDS
    if manifest.history_bytes < UNPACED_HISTORY_BYTES or not num_full_pages:
        return 0.0
    # Each page thus takes as long as the page before it was worth, however the number of guests changes.
    page = manifest.body.pages[num_full_pages - 1]
    record_bytes = page.num_bytes / PAGE_RECORDS + INDEX_BYTES_PER_RECORD
    return compute_paced_round_s(num_fragments * record_bytes)
