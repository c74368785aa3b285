"""Choose the shortest round that the organizer's node can carry. `init` and `plan` share this code.

Only the organizer knows their connection and the guests that they expect, so the genesis states the result. The run's
default round is the longer of that and of what its guests can afford (`swarm/crdt/aggregates.py`).
"""

from __future__ import annotations

import math

from spikemesh.lm.plan.aggregator import (
    count_fragments,
    estimate_device_s,
    estimate_host_s,
)
from spikemesh.lm.plan.rules_of_thumb import guess_flop_per_s, guess_tokens_per_s
from spikemesh.lm.plan.speedups import MIN_ROUNDS
from spikemesh.lm.presets import Preset
from spikemesh.public.aggregator.traffic import AggregatorTraffic
from spikemesh.public.limits import CLOSING_SHARE
from spikemesh.run.config.link import Link
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.swarm.codec.records import ROUND_S_RANGE
from spikemesh.swarm.crdt import Genesis
from spikemesh.swarm.crdt.aggregates import MIN_FRAGMENT_S, MIN_ROUND_S
from spikemesh.swarm.crdt.records import MAX_AGGREGATE_ENTRIES

FLOOR_S = 30.0
"""Even a tiny update takes seconds to come back. In shorter rounds that would be a long delay, at more traffic."""


def choose_founder_link(config: NodeConfig) -> Link:
    """Return the limits that a run's first node will assume with these options."""
    return config.choose_link(has_relays=config.relay != "none")


def count_founder_slots(genesis: Genesis, round_s: float, link: Link) -> int:
    """Return the slots of a run's first node, while it is the only aggregator."""
    traffic = AggregatorTraffic(num_coordinates=genesis.num_coordinates, num_aggregators=1, round_s=round_s)
    return traffic.count_slots(link)


def list_min_rounds_s(preset: Preset, link: Link, num_guests: int) -> dict[str, float]:
    """Return the shortest round that each limit of a run's first aggregator allows, by a name for the user.

    Speeds follow the rule of thumb, because `init` has no measurement. A slower aggregator stretches its own rounds.
    """
    num_parameters = preset.family.num_parameters
    num_guests = min(num_guests, MAX_AGGREGATE_ENTRIES)  # No length of a round gives one aggregator more slots.
    tokens_per_s = guess_tokens_per_s(num_parameters, guess_flop_per_s(num_parameters))

    # A load is inversely proportional to the round, so the load at one second is the round that fills the limit.
    traffic = AggregatorTraffic(num_coordinates=num_parameters, num_aggregators=1, round_s=1.0)
    min_rounds_s = {f"aggregator's {name}": load for name, load in traffic.compute_loads(link, num_guests).items()}

    screening_s = estimate_host_s(num_parameters, num_guests, num_aggregators=1) + estimate_device_s(
        preset, tokens_per_s
    )
    min_rounds_s["aggregator's computing"] = screening_s / CLOSING_SHARE

    # A trial that is over within hours uses up nobody's monthly traffic, and would have too few rounds with the floor.
    duration_s = preset.train.budget_tokens / (num_guests * tokens_per_s)
    floor_s = min(FLOOR_S, math.floor(duration_s / MIN_ROUNDS))
    min_rounds_s["floor"] = max(MIN_ROUND_S, MIN_FRAGMENT_S * count_fragments(preset), floor_s)
    return min_rounds_s


def choose_min_round_s(preset: Preset, link: Link, num_guests: int) -> float:
    """Return `Genesis.min_round_s` for an organizer who has this connection and expects this many guests."""
    longest_s = max(list_min_rounds_s(preset, link, num_guests).values())
    return float(min(math.ceil(longest_s), ROUND_S_RANGE[1]))
