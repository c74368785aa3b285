"""Estimate how long a guest's work on a fragment takes to come back to it in an aggregate.

The formula is short, and only as good as its fit to the simulated swarms of the benchmark `public_run`.
"""

from __future__ import annotations

import math

import msgspec

from spikemesh.lm.plan.aggregator import AggregatorPlan, estimate_host_s, estimate_loss_test_s
from spikemesh.lm.presets import Preset
from spikemesh.public.signs import Selection
from spikemesh.run.config.link import Link
from spikemesh.swarm.crdt.aggregates import PROTOCOL_OVERHEAD

GUEST_S_PER_PARAMETER = 44e-9
"""A guest's time for taking its signs, for merging an aggregate and for rebasing. That was measured for `sparse-1b`."""

WAITING_FACTOR = 1.5
"""An update waits for its cohort to close, on average this many times as long as the cohort's download takes."""

HOPS_PER_DOUBLING = 1.0
"""Each guest that has an aggregate passes it on, so twice the guests need about one more hop."""

HOP_LATENCY_S = 1.0
"""What a hop takes besides the transfer: the announcement, the requests, and waiting for an upload permit."""


class Delay(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of the mean delay of an update."""

    computing_s: float
    collecting_s: float
    spreading_s: float

    @property
    def total_s(self) -> float:
        return self.computing_s + self.collecting_s + self.spreading_s


def estimate_delay(
    preset: Preset, aggregator: AggregatorPlan, *, num_guests: int, guest_mbit: float, link: Link, tokens_per_s: float
) -> Delay:
    """Estimate the delay among guests that upload at `guest_mbit`, and whose aggregators have the connection `link`."""
    fragment_size = preset.family.num_parameters // aggregator.num_fragments
    closing_s = estimate_host_s(fragment_size, aggregator.cohort_updates, aggregator.num_aggregators)
    computing_s = GUEST_S_PER_PARAMETER * fragment_size + closing_s + estimate_loss_test_s(preset, tokens_per_s)

    update_bytes = Selection().count_bytes(fragment_size)
    cohort_s = _estimate_transfer_s(aggregator.cohort_updates * update_bytes, link.download_mbit)
    collecting_s = _estimate_transfer_s(update_bytes, guest_mbit) + WAITING_FACTOR * cohort_s

    aggregate_bytes = aggregator.aggregate_bytes / aggregator.num_fragments
    first_hop_s = HOP_LATENCY_S + _estimate_transfer_s(aggregate_bytes, link.upload_mbit)
    hop_s = HOP_LATENCY_S + _estimate_transfer_s(aggregate_bytes, guest_mbit)
    spreading_s = first_hop_s + HOPS_PER_DOUBLING * math.log2(num_guests) * hop_s
    return Delay(computing_s=computing_s, collecting_s=collecting_s, spreading_s=spreading_s)


def _estimate_transfer_s(num_bytes: float, mbit: float) -> float:
    return (1 + PROTOCOL_OVERHEAD) * num_bytes * 8 / (mbit * 1e6)
