"""Measure the traffic and the lag of a public run of `10b` in the simulator, at 50 Mbit/s per node.

The real nodes, poolers and submitters run on a toy model, which `tests.support.sim.public_swarm` scales. To keep the
simulation short, nodes compare their records ten times less often than by default. That delays the pools, and the
traffic of all gossip is multiplied by ten.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple
from unittest import mock

from benchmarks.common.report import Report
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.gossip import GossipConfig
from spikemesh.swarm.sync.uploads import Uploads
from tests.support.sim import run_in_virtual_time
from tests.support.sim.hostile_guests import MISCONDUCTS, hold_connection, hold_slot, misbehave
from tests.support.sim.public_swarm import ROUND_S, PublicSwarm, scale_limits

GOSSIP_SLOWDOWN = 10
WARM_UP_ROUNDS = 1
MAX_DAILY_GB = 30.0
GB_PER_DAY = "GB per day"

NUM_FLOODING_KEYS = 200
FLOOD_PERIOD_S = 45.0


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """What happens in a run. Rounds are counted from the end of the warm-up.

    Attributes:
        seal_rounds: The rounds in which a sealer seals, as it does for a point of the validation curve.
        newcomer_round: The round at whose start a node joins with nothing.
        num_hostile: The number of further guests that stall, drip, lie or claim to be busy. If there are any, four keys
            also download from each sealer without pause, and `NUM_FLOODING_KEYS` hold connections to the first.
        has_relaying: Whether guests and uploads follow the rules of a public run, or those of a private run.
    """

    num_guests: int
    num_rounds: int
    seal_rounds: tuple[int, ...] = ()
    newcomer_round: int | None = None
    num_hostile: int = 0
    has_relaying: bool = True


class Traffic(NamedTuple):
    """A node's bytes in each direction."""

    download: float
    upload: float


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """The results of a scenario. The traffic is in GB per day."""

    guests: list[Traffic]
    sealers: list[Traffic]
    median_lag_s: float
    worst_lag_s: float
    newcomer_s: float
    delivered_share: float
    num_pools: int
    num_snapshots: int


@contextlib.contextmanager
def disable_relaying() -> Iterator[None]:
    with mock.patch.object(Uploads, "admit", lambda *_, **__: True), mock.patch.object(Node, "_is_guest", lambda _: False):
        yield


def read_traffic(swarm: PublicSwarm, nodes: Sequence[Node]) -> list[Traffic]:
    traffic = []
    for node in nodes:
        transport = swarm.network.transports[node.id]
        received, sent = (
            counts.total() + (GOSSIP_SLOWDOWN - 1) * counts["gossip"]
            for counts in (transport.received_bytes, transport.sent_bytes)
        )
        traffic.append(Traffic(received, sent))
    return traffic


async def attack(swarm: PublicSwarm, num_hostile: int) -> None:
    for number in range(num_hostile):
        await swarm.start_node(prepare=misbehave(MISCONDUCTS[number % len(MISCONDUCTS)]))
    for sealer in swarm.sealers * 4:
        swarm.spawn(hold_slot(swarm, sealer.transport.address))
    for _ in range(NUM_FLOODING_KEYS):
        swarm.spawn(hold_connection(swarm, swarm.sealers[0].transport.address, FLOOD_PERIOD_S))


async def play(scenario: Scenario) -> Outcome:
    gossip = GossipConfig(period_s=GOSSIP_SLOWDOWN * GossipConfig().period_s)
    async with PublicSwarm(gossip=gossip) as swarm:
        await swarm.add_guests(scenario.num_guests)
        if scenario.num_hostile:
            await attack(swarm, scenario.num_hostile)
        await asyncio.sleep(WARM_UP_ROUNDS * ROUND_S)

        guests = [guest.node for guest in swarm.guests]
        nodes = guests + swarm.sealers
        before = read_traffic(swarm, nodes)
        newcomer = None
        for number in range(scenario.num_rounds):
            if number in scenario.seal_rounds:
                swarm.spawn(swarm.seal_after_next_pool())
            if number == scenario.newcomer_round:
                newcomer = swarm.spawn(swarm.time_newcomer())
            await asyncio.sleep(ROUND_S)

        to_daily_gb = 86_400 / (scenario.num_rounds * ROUND_S) / 1e9
        daily = [
            Traffic((new.download - old.download) * to_daily_gb, (new.upload - old.upload) * to_daily_gb)
            for old, new in zip(before, read_traffic(swarm, nodes), strict=True)
        ]
        num_submitted = sum(node.submitter.totals.num_submitted for node in guests)
        return Outcome(
            guests=daily[: len(guests)],
            sealers=daily[len(guests) :],
            median_lag_s=statistics.median(swarm.lags_s or [math.inf]),
            worst_lag_s=swarm.worst_lag_s,
            newcomer_s=newcomer.result() if newcomer is not None and newcomer.done() else math.inf,
            delivered_share=len(swarm.received_updates) / num_submitted,
            num_pools=swarm.num_pools,
            num_snapshots=swarm.num_snapshots,
        )


def simulate(scenario: Scenario) -> Outcome:
    with scale_limits(), contextlib.nullcontext() if scenario.has_relaying else disable_relaying():
        return run_in_virtual_time(play(scenario))
