"""How many guests an aggregator's connection carries. The planner uses this too. See docs/design/aggregation.md."""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass

from spikemesh.public.signs import Selection
from spikemesh.run.config.link import Link
from spikemesh.swarm.crdt.aggregates import (
    GOSSIP_BYTES_PER_MONTH,
    MONTH_S,
    PROTOCOL_OVERHEAD,
    Traffic,
    compute_aggregate_fraction,
    estimate_delta_bytes,
)
from spikemesh.swarm.crdt.records import MAX_AGGREGATE_ENTRIES

SERVED_COPIES = 3
"""How many copies of each delta an aggregator must upload, so that the guests can relay it to each other."""

DOWNLOAD_SHARE = 0.7
"""The guests' updates may fill this share of the download. The rest lets late ones catch up, and is the household's."""

UPLOAD_SHARE = 0.9
"""The rest of the upload is for gossip and for newcomers."""

MONTHLY_SHARE = 0.9
"""The rest of a monthly limit is for newcomers, and for the text on which the aggregator screens."""

MONTHLY_LIMIT = "monthly limit"

MIN_SLOTS = 4
"""Even a link that is too slow for its rounds has these slots. Its guests then spend time waiting for downloads."""


@dataclass(frozen=True, kw_only=True)
class AggregatorTraffic:
    """One aggregator's traffic in a round of `round_s`.

    Attributes:
        member_bytes: The size of the updates that the members publish in a round.
    """

    num_coordinates: int
    num_aggregators: int
    round_s: float
    member_bytes: float = 0.0

    def estimate_bytes(self, num_guests: int) -> Traffic:
        """Estimate the traffic of an aggregator with this many guests."""
        aggregate_bytes = estimate_delta_bytes(self.num_coordinates, compute_aggregate_fraction(self.num_aggregators))
        num_others = self.num_aggregators - 1
        guests_bytes = num_guests * Selection().count_bytes(self.num_coordinates)
        download_bytes = guests_bytes + num_others * aggregate_bytes + self.member_bytes
        num_copies = min(SERVED_COPIES, num_guests + num_others)
        upload_bytes = num_copies * (aggregate_bytes + self.member_bytes)
        return Traffic((1 + PROTOCOL_OVERHEAD) * download_bytes, (1 + PROTOCOL_OVERHEAD) * upload_bytes)

    def compute_loads(self, link: Link, num_guests: int) -> dict[str, float]:
        """Return which share of the usable download, upload and monthly limit, if there is one, these guests need."""
        download_bytes, upload_bytes = self.estimate_bytes(num_guests)
        bytes_per_mbit = self.round_s * 1e6 / 8
        loads = {
            "download": download_bytes / (DOWNLOAD_SHARE * link.download_mbit * bytes_per_mbit),
            "upload": upload_bytes / (UPLOAD_SHARE * link.upload_mbit * bytes_per_mbit),
        }
        if link.monthly_gb:
            usable_bytes = MONTHLY_SHARE * link.monthly_gb * 1e9 - GOSSIP_BYTES_PER_MONTH
            loads[MONTHLY_LIMIT] = (download_bytes + upload_bytes) * MONTH_S / self.round_s / usable_bytes
        return loads

    def count_slots(self, link: Link) -> int:
        """Return the most guests that overload no limit of `link`.

        Only a monthly limit leaves fewer than `MIN_SLOTS`, because exceeding it costs money and not just time.
        """

        def is_overloaded(num_guests: int) -> bool:
            loads = self.compute_loads(link, num_guests)
            if num_guests <= MIN_SLOTS:
                return loads.get(MONTHLY_LIMIT, 0.0) > 1
            return max(loads.values()) > 1

        return bisect_left(range(1, MAX_AGGREGATE_ENTRIES + 1), True, key=is_overloaded)
