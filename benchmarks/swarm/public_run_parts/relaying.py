"""Measure the traffic and the lag of a public run of `10b` in the simulator, with its default rounds.

Guests have 50 Mbit/s, and sealers 100. The traffic includes the guests' own updates.

The real nodes, poolers and submitters run on a toy model, which `testbed.simulator.public_swarm` scales. To keep the
simulation short, nodes compare their records 20 times less often than by default. That delays the pools, and the
traffic of all gossip is multiplied by 20.
"""

from __future__ import annotations

import asyncio
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from benchmarks.common.report import Report
from spikemesh.swarm.codec import Selection
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.gossip import GossipConfig
from testbed.simulator import run_in_virtual_time
from testbed.simulator.public_swarm import NUM_SEALERS, ROUND_S, PublicSwarm, scale_limits

GOSSIP_SLOWDOWN = 20
GB_PER_DAY = "GB per day"


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """What happens in a run.

    Attributes:
        warm_up_rounds: The first rounds, which the traffic and the share of used updates leave out. In these, all keys
            are new, updates are still small, and guests spend the allowance with which they start.
        seal_rounds: The rounds in which a sealer seals, as it does for a point of the validation curve.
        newcomer_round: The round at whose start a node joins with nothing.
    """

    num_guests: int
    num_rounds: int
    warm_up_rounds: int = 0
    seal_rounds: tuple[int, ...] = ()
    newcomer_round: int | None = None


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
    used_share: float
    """The updates in pools, as a share of one per guest and round."""
    whole_share: float
    """The share of the guests whose last update has all signs."""
    num_pools: int
    num_merged: float
    """The number of pools that a guest has merged, on average."""
    num_snapshots: int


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


class Reading(NamedTuple):
    """The totals so far: each node's traffic, the pools that a guest has merged on average, and the used updates."""

    traffic: list[Traffic]
    num_merged: float
    num_used: int


def take_reading(swarm: PublicSwarm, nodes: Sequence[Node]) -> Reading:
    # Each guest's own sealer knows its credit first.
    num_used = 0
    for guest in swarm.guests:
        num_used += max(sealer.ledger.records.count_credit(guest.node.id).num_updates for sealer in swarm.sealers)
    return Reading(read_traffic(swarm, nodes), len(swarm.lags_s) / len(swarm.guests), num_used)


async def play(scenario: Scenario) -> Outcome:
    gossip = GossipConfig(period_s=GOSSIP_SLOWDOWN * GossipConfig().period_s)
    async with PublicSwarm(gossip=gossip) as swarm:
        await swarm.add_guests(scenario.num_guests)

        guests = [guest.node for guest in swarm.guests]
        nodes = guests + swarm.sealers
        newcomer = None
        for number in range(scenario.num_rounds):
            if number == scenario.warm_up_rounds:
                first = take_reading(swarm, nodes)
            if number in scenario.seal_rounds:
                swarm.spawn(swarm.seal_after_next_pool())
            if number == scenario.newcomer_round:
                newcomer = swarm.spawn(swarm.time_newcomer())
            await asyncio.sleep(ROUND_S)

        # The traffic is scaled to a day by the pools that it has delivered, and not by the time that has passed. Pools
        # that are still on their way would otherwise make it look smaller.
        last = take_reading(swarm, nodes)
        pools_per_day = 86_400 * NUM_SEALERS / ROUND_S
        to_daily_gb = pools_per_day / max(last.num_merged - first.num_merged, 1e-9) / 1e9
        daily = [
            Traffic((end.download - start.download) * to_daily_gb, (end.upload - start.upload) * to_daily_gb)
            for start, end in zip(first.traffic, last.traffic, strict=True)
        ]
        num_rounds = scenario.num_rounds - scenario.warm_up_rounds
        whole_bytes = Selection().count_bytes(guests[0].ledger.num_coordinates)
        newest = [node.ledger.outbox.newest for node in guests]
        return Outcome(
            guests=daily[: len(guests)],
            sealers=daily[len(guests) :],
            median_lag_s=statistics.median(swarm.lags_s or [math.inf]),
            worst_lag_s=swarm.worst_lag_s,
            newcomer_s=newcomer.result() if newcomer is not None and newcomer.done() else math.inf,
            used_share=(last.num_used - first.num_used) / (len(guests) * num_rounds),
            whole_share=sum(bool(record and record.body.delta_bytes == whole_bytes) for record in newest) / len(guests),
            num_pools=swarm.num_pools,
            num_merged=last.num_merged,
            num_snapshots=swarm.num_snapshots,
        )


def simulate(scenario: Scenario) -> Outcome:
    with scale_limits():
        return run_in_virtual_time(play(scenario))


def report_outcome(report: Report, name: str, outcome: Outcome) -> None:
    note = f"{outcome.num_pools} pools were published, and a guest has merged {outcome.num_merged:.1f} on average"
    report.record(
        f"{name}.median_lag", outcome.median_lag_s, "s", note="from signing a pool until a guest has merged it"
    )
    report.record(f"{name}.worst_lag", outcome.worst_lag_s, "s", note=note)
    for direction in Traffic._fields:
        guests_gb = [getattr(traffic, direction) for traffic in outcome.guests]
        sealers_gb = [getattr(traffic, direction) for traffic in outcome.sealers]
        note = "with packet headers, acknowledgments, handshakes and gossip, but without the dataset"
        report.record(f"{name}.median_{direction}", statistics.median(guests_gb), GB_PER_DAY, note=note)
        note = f"of {len(guests_gb)} guests"
        report.record(f"{name}.largest_{direction}", max(guests_gb), GB_PER_DAY, note=note)
        report.record(f"{name}.sealer_{direction}", max(sealers_gb), GB_PER_DAY, note="the largest of three")
    note = "the updates in pools, as a share of one per guest and round"
    report.record(f"{name}.used_updates", outcome.used_share, "share", note=note)
    report.record(f"{name}.whole_updates", outcome.whole_share, "share", note="of the guests' last updates")


def measure_relaying(report: Report) -> None:
    report.record("round", ROUND_S, "s", note="the default with three sealers")
    few = simulate(Scenario(num_guests=50, num_rounds=11, warm_up_rounds=6, seal_rounds=(2, 9)))
    report_outcome(report, "guests50", few)
    # The measurement lasts ten hours. In a much shorter one, a guest's saved allowance would distort its daily rate.
    seal_rounds = (2, 5, 13, 21, 29)
    many = simulate(
        Scenario(num_guests=200, num_rounds=38, warm_up_rounds=6, seal_rounds=seal_rounds, newcomer_round=10)
    )
    report_outcome(report, "guests200", many)
    note = "2.8 GB of initial weights, 3.5 GB of chunks, and the pools of three rounds and of its own start"
    report.record("guests200.newcomer", many.newcomer_s, "s", note=note)
    report.at_most(
        "guests200.snapshots", many.num_snapshots, "downloads of all chunks", target=1, note="the newcomer's"
    )
    few_gb, many_gb = (statistics.median(traffic.download for traffic in run.guests) for run in (few, many))
    report.record("download_growth", many_gb / few_gb, "times", note="200 guests against 50")
