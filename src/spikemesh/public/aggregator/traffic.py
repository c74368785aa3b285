"""How many guests an aggregator's connection carries. The planner uses this too. See docs/design/one-pc.md."""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass

from spikemesh.public.signs import Selection
from spikemesh.run.config.link import Link
from spikemesh.run.costs.usage import PROTOCOL_OVERHEAD
from spikemesh.swarm.crdt.aggregates import compute_aggregate_fraction, estimate_delta_bytes
from spikemesh.swarm.crdt.records import MAX_AGGREGATE_ENTRIES

SERVED_COPIES = 3
"""How many copies of each delta an aggregator must upload, so that the guests can relay it to each other."""

DOWNLOAD_SHARE = 5 / 8
"""The guests deliver their updates within this share of a round, between the longest upload margin and the shortest."""

UPLOAD_SHARE = 0.9
"""The rest of the upload is for gossip and for newcomers."""

MIN_SLOTS = 4
"""Even a link that is too slow for its rounds has these slots. Its guests then spend time waiting for downloads."""


@dataclass(frozen=True, kw_only=True)
class AggregatorTraffic:
    """One aggregator's traffic in a round of `round_s`, during which the members publish `member_bytes` of updates."""

    num_coordinates: int
    num_aggregators: int
    round_s: float
    member_bytes: float = 0.0

    def estimate_bytes(self, num_guests: int) -> tuple[float, float]:
        """Return the download and the least upload of an aggregator with this many guests, including the overhead."""
        aggregate_bytes = estimate_delta_bytes(self.num_coordinates, compute_aggregate_fraction(self.num_aggregators))
        num_others = self.num_aggregators - 1
        received_bytes = num_guests * Selection().count_bytes(self.num_coordinates) + num_others * aggregate_bytes
        num_copies = min(SERVED_COPIES, num_guests + num_others)
        # A guest relays less than it downloads, by the size of its own update. Its aggregator supplies the difference.
        upload_bytes = max(received_bytes, num_copies * aggregate_bytes) + num_copies * self.member_bytes
        download_bytes = received_bytes + self.member_bytes
        return (1 + PROTOCOL_OVERHEAD) * download_bytes, (1 + PROTOCOL_OVERHEAD) * upload_bytes

    def compute_loads(self, link: Link, num_guests: int) -> dict[str, float]:
        """Return which share of the usable download and upload these guests need."""
        download_bytes, upload_bytes = self.estimate_bytes(num_guests)
        bytes_per_mbit = self.round_s * 1e6 / 8
        return {
            "download": download_bytes / (DOWNLOAD_SHARE * link.download_mbit * bytes_per_mbit),
            "upload": upload_bytes / (UPLOAD_SHARE * link.upload_mbit * bytes_per_mbit),
        }

    def count_slots(self, link: Link) -> int:
        """Return the most guests that overload neither direction of `link`, but at least `MIN_SLOTS`."""
        counts = range(MIN_SLOTS + 1, MAX_AGGREGATE_ENTRIES + 1)
        return MIN_SLOTS + bisect_right(counts, 1.0, key=lambda count: max(self.compute_loads(link, count).values()))
