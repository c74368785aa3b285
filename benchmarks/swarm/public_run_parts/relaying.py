"""Measure the traffic and the lag of a public run of `10b` in the simulator, with its default rounds.

Guests have 50 Mbit/s, and sealers 100. The traffic includes the guests' own updates.

The real nodes, poolers and submitters run on a toy model, which `testbed.simulator.public_swarm` scales. To keep the
simulation short, nodes compare their records 20 times less often than by default. That delays the pools, and the
traffic of all gossip is multiplied by 20.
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
from spikemesh.swarm.codec import Selection
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.gossip import GossipConfig
from spikemesh.swarm.sync.uploads import Uploads
from testbed.simulator import run_in_virtual_time
from testbed.simulator.hostile_guests import MISCONDUCTS, hold_connection, hold_permit, misbehave
from testbed.simulator.public_swarm import NUM_SEALERS, ROUND_S, PublicSwarm, scale_limits

GOSSIP_SLOWDOWN = 20
MAX_DAILY_GB = 30.0
MAX_ROUND_S = 20 * 60.0
MIN_USED_SHARE = 0.95
GB_PER_DAY = "GB per day"

NUM_FLOODING_KEYS = 200
FLOOD_PERIOD_S = 45.0


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """What happens in a run.

    Attributes:
        warm_up_rounds: The first rounds, which the traffic and the share of used updates leave out. In these, all keys
            are new, updates are still small, and guests spend the allowance with which they start.
        seal_rounds: The rounds in which a sealer seals, as it does for a point of the validation curve.
        newcomer_round: The round at whose start a node joins with nothing.
        num_hostile: The number of further guests that stall, drip, lie or claim to be busy. If there are any, four keys
            also download from each sealer without pause, and `NUM_FLOODING_KEYS` hold connections to the first.
        has_relaying: Whether guests and uploads follow the rules of a public run, or those of a private run.
    """

    num_guests: int
    num_rounds: int
    warm_up_rounds: int = 0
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
    used_share: float
    """The updates in pools, as a share of one per guest and round."""
    whole_share: float
    """The share of the guests whose last update has all signs."""
    num_pools: int
    num_merged: float
    """The number of pools that a guest has merged, on average."""
    num_snapshots: int


@contextlib.contextmanager
def disable_relaying() -> Iterator[None]:
    with (
        mock.patch.object(Uploads, "admit", lambda *_, **__: True),
        mock.patch.object(Node, "_is_guest", lambda _: False),
    ):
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


async def attack(swarm: PublicSwarm, num_hostile: int) -> None:
    for number in range(num_hostile):
        await swarm.start_node(prepare=misbehave(MISCONDUCTS[number % len(MISCONDUCTS)]))
    for sealer in swarm.sealers * 4:
        swarm.spawn(hold_permit(swarm, sealer.transport.address))
    for _ in range(NUM_FLOODING_KEYS):
        swarm.spawn(hold_connection(swarm, swarm.sealers[0].transport.address, FLOOD_PERIOD_S))


async def play(scenario: Scenario) -> Outcome:
    gossip = GossipConfig(period_s=GOSSIP_SLOWDOWN * GossipConfig().period_s)
    async with PublicSwarm(gossip=gossip) as swarm:
        await swarm.add_guests(scenario.num_guests)
        if scenario.num_hostile:
            await attack(swarm, scenario.num_hostile)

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
    with scale_limits(), contextlib.nullcontext() if scenario.has_relaying else disable_relaying():
        return run_in_virtual_time(play(scenario))


def report_outcome(
    report: Report, name: str, outcome: Outcome, *, max_daily_gb: float | None, max_lag_s: float | None
) -> None:
    note = f"{outcome.num_pools} pools were published, and a guest has merged {outcome.num_merged:.1f} on average"
    report.record(
        f"{name}.median_lag", outcome.median_lag_s, "s", note="from signing a pool until a guest has merged it"
    )
    report.at_most(f"{name}.worst_lag", outcome.worst_lag_s, "s", target=max_lag_s, note=note)
    for direction in Traffic._fields:
        guests_gb = [getattr(traffic, direction) for traffic in outcome.guests]
        sealers_gb = [getattr(traffic, direction) for traffic in outcome.sealers]
        note = "with packet headers, acknowledgments, handshakes and gossip, but without the dataset"
        report.record(f"{name}.median_{direction}", statistics.median(guests_gb), GB_PER_DAY, note=note)
        note = f"of {len(guests_gb)} guests"
        report.at_most(f"{name}.largest_{direction}", max(guests_gb), GB_PER_DAY, target=max_daily_gb, note=note)
        report.record(f"{name}.sealer_{direction}", max(sealers_gb), GB_PER_DAY, note="the largest of three")
    note = "the updates in pools, as a share of one per guest and round"
    target = None if max_daily_gb is None else MIN_USED_SHARE
    report.at_least(f"{name}.used_updates", outcome.used_share, "share", target=target, note=note)
    report.record(f"{name}.whole_updates", outcome.whole_share, "share", note="of the guests' last updates")


def measure_relaying(report: Report) -> None:
    report.at_most("round", ROUND_S, "s", target=MAX_ROUND_S, note="the default with three sealers")
    few = simulate(Scenario(num_guests=50, num_rounds=11, warm_up_rounds=6, seal_rounds=(2, 9)))
    report_outcome(report, "guests50", few, max_daily_gb=None, max_lag_s=ROUND_S)
    # The measurement lasts ten hours. In a much shorter one, a guest's saved allowance would distort its daily rate.
    seal_rounds = (2, 5, 13, 21, 29)
    many = simulate(
        Scenario(num_guests=200, num_rounds=38, warm_up_rounds=6, seal_rounds=seal_rounds, newcomer_round=10)
    )
    report_outcome(report, "guests200", many, max_daily_gb=MAX_DAILY_GB, max_lag_s=ROUND_S)
    note = "2.8 GB of initial weights, 3.5 GB of chunks, and the pools of three rounds and of its own start"
    report.at_most("guests200.newcomer", many.newcomer_s, "s", target=3 * ROUND_S, note=note)
    report.at_most(
        "guests200.snapshots", many.num_snapshots, "downloads of all chunks", target=1, note="the newcomer's"
    )
    few_gb, many_gb = (statistics.median(traffic.download for traffic in run.guests) for run in (few, many))
    report.at_most("download_growth", many_gb / few_gb, "times", target=1.05, note="200 guests against 50")


def measure_no_relaying(report: Report) -> None:
    """Play only two rounds, because the congested links make each further one take many minutes to simulate."""
    outcome = simulate(Scenario(num_guests=200, num_rounds=2, has_relaying=False))
    note = f"on average, of the {outcome.num_pools} pools of the first two rounds"
    report.record("guests200.merged", outcome.num_merged, "pools per guest", note=note)
    report.record("guests200.worst_lag", outcome.worst_lag_s, "s", note="when the simulation ends")


def measure_bad_guests(report: Report) -> None:
    outcome = simulate(Scenario(num_guests=24, num_rounds=4, seal_rounds=(1,), num_hostile=8))
    report_outcome(report, "guests24", outcome, max_daily_gb=None, max_lag_s=ROUND_S)
    report.at_most("guests24.snapshots", outcome.num_snapshots, "downloads of all chunks", target=0, note="one seal")
