"""Measure gossip latency and traffic in simulated swarms of 10 to 10,000 nodes.

The real node code runs in the simulator, on a lossless network with 10 to 200 ms of delay. All nodes start from the
same sealed history, in which each has one update, and each knows a few random peers. The swarm first idles for a
few gossip periods. Then eight nodes publish, each at a random time within one period.

Payload is signed records and deltas. Control traffic is all other bytes of requests and replies. Nodes share one
copy of the history in memory, but each verifies, accumulates and stores new records on its own. The benchmark takes
about 35 minutes on one core.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass

from blake3 import blake3

from benchmarks.common.report import Report
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.node import Node
from spikemesh.swarm.transport import PeerAddress
from testbed.sealing import seal_tail
from testbed.simulator import Swarm, run_in_virtual_time
from testbed.simulator.disk import MemoryStore
from testbed.simulator.fixtures import ADMIN_KEY, GENESIS, RUN_ID, THETA0, make_delta, make_update, peer_id
from testbed.simulator.swarm import Member

SIZES = (10, 100, 1000, 10_000)
NUM_RECORDS = 8
KNOWN_PEERS = 20
WARM_PERIODS = 6
IDLE_PERIODS = 4
BUSY_PERIODS = 5
REACH_FRACTION = 0.99
POLL_S = 0.1
MAX_PERIODS = 60


@dataclass(frozen=True, kw_only=True)
class ScaleResult:
    """The results for one swarm size. Byte counts are per node, and times are in gossip periods."""

    num_nodes: int
    slowest_periods: float
    median_periods: float
    repeated: float
    payload_bytes: float
    idle_bytes: float
    busy_bytes: float
    cpu_s: float


async def measure(num_nodes: int, seed: int) -> ScaleResult:
    start_s = time.process_time()
    async with Swarm(seed=seed, measure_traffic=True) as swarm:
        period_s = swarm.gossip.period_s
        await populate_swarm(swarm, num_nodes)
        await swarm.clock.sleep(WARM_PERIODS * period_s)
        swarm.traffic.reset()
        await swarm.clock.sleep(IDLE_PERIODS * period_s)
        idle_bytes = swarm.traffic.control_bytes / IDLE_PERIODS / num_nodes
        swarm.traffic.reset()
        signers = swarm.rng.sample(range(num_nodes), min(NUM_RECORDS, num_nodes))
        busy = asyncio.ensure_future(measure_busy_bytes(swarm))
        spreads_s = await asyncio.gather(*(time_spread(swarm, signer) for signer in signers))
        await swarm.settle()
        busy_total = await busy
        traffic = swarm.traffic
        return ScaleResult(
            num_nodes=num_nodes,
            slowest_periods=max(spreads_s) / period_s,
            median_periods=sorted(spreads_s)[len(spreads_s) // 2] / period_s,
            repeated=traffic.repeated_bytes / traffic.payload_bytes,
            payload_bytes=traffic.payload_bytes / num_nodes,
            idle_bytes=idle_bytes,
            busy_bytes=busy_total / num_nodes,
            cpu_s=time.process_time() - start_s,
        )


async def populate_swarm(swarm: Swarm, num_nodes: int) -> None:
    """Start nodes that share one history and each know a few peers."""
    history = make_history(swarm, num_nodes)
    for index in range(num_nodes):
        node = await start_from_history(swarm, index, history)
        for peer_index in swarm.rng.sample(range(num_nodes), min(KNOWN_PEERS, num_nodes)):
            node.peers.add(PeerAddress(id=peer_id(peer_index)))


def make_history(swarm: Swarm, num_nodes: int) -> Ledger:
    """Return a ledger with one sealed update from each node."""
    delta = make_delta(0)
    ledger = Ledger(MemoryStore(), GENESIS, RUN_ID, THETA0)
    records = [make_update(index, 1, delta=delta)[0] for index in range(num_nodes)]
    for record in ledger.insert(records, {blake3(delta).digest(): delta}):
        swarm.history.acknowledge(record, delta)
    seal_tail(ledger, ADMIN_KEY)
    return ledger


async def start_from_history(swarm: Swarm, index: int, history: Ledger) -> Node:
    """Start a node that shares `history` in memory, because loading a copy for each node would take quadratic time."""
    member = swarm.members[index] = Member(index, last_seq=1)
    ledger = Ledger(member.store, GENESIS, RUN_ID, THETA0)
    for digest in history.manifest.signed.blobs:
        ledger.store.blobs.put_verified(digest, history.store.blobs.get(digest))
    ledger.replica = history.replica
    ledger.recompute()  # The ledger then also knows the digest to compare with those of peers.
    return await swarm.open(member, ledger)


async def time_spread(swarm: Swarm, signer: int) -> float:
    """Publish at a random time within a period. Return the virtual seconds until 99% of the nodes have the record."""
    period_s = swarm.gossip.period_s
    required = math.ceil(REACH_FRACTION * len(swarm.members))
    await swarm.clock.sleep(random.Random(signer).uniform(0.0, period_s))
    record_id = await swarm.publish(signer)
    start_s = swarm.clock.monotonic_s()
    while swarm.count_holders(record_id) < required:
        await swarm.clock.sleep(POLL_S)
        if swarm.clock.monotonic_s() - start_s > MAX_PERIODS * period_s:
            return math.inf
    return swarm.clock.monotonic_s() - start_s


async def measure_busy_bytes(swarm: Swarm) -> float:
    """Return the whole swarm's control bytes per period while new records spread."""
    await swarm.clock.sleep(BUSY_PERIODS * swarm.gossip.period_s)
    return swarm.traffic.control_bytes / BUSY_PERIODS


def report_size(report: Report, result: ScaleResult) -> None:
    name = f"nodes{result.num_nodes}"
    traffic_unit = "bytes per node and period"
    report.record(f"{name}.periods_to_99", result.slowest_periods, "gossip periods", note="slowest of 8")
    report.record(f"{name}.median_periods_to_99", result.median_periods, "gossip periods", note="median of 8 records")
    report.record(
        f"{name}.repeated", result.repeated, "times the payload", note="payload that the receiver already had"
    )
    report.record(f"{name}.payload", result.payload_bytes, "bytes per node", note="records and deltas, once each")
    report.record(f"{name}.control_idle", result.idle_bytes, traffic_unit, note="nothing is published")
    report.record(f"{name}.control_busy", result.busy_bytes, traffic_unit, note="8 records in 5 periods")
    report.record(f"{name}.cpu", result.cpu_s, "s", note="one core")


def report_growth(report: Report, results: Sequence[ScaleResult]) -> None:
    """Report how control traffic per node grows from 100 nodes on, where peer tables no longer hold everyone."""
    large = [result for result in results if result.num_nodes >= 100]
    if len(large) < 2:
        return
    span = f"{large[-1].num_nodes} nodes against {large[0].num_nodes}"
    for name, first, last in (
        ("idle", large[0].idle_bytes, large[-1].idle_bytes),
        ("busy", large[0].busy_bytes, large[-1].busy_bytes),
    ):
        report.record(f"growth.control_{name}", last / first, "times", note=span)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=list(SIZES))
    parser.add_argument("--seed", type=int, default=0)
    report = Report(__file__, parser=parser)
    results = []
    for num_nodes in report.arguments.nodes:
        results.append(run_in_virtual_time(measure(num_nodes, report.arguments.seed)))
        report_size(report, results[-1])
    report_growth(report, results)
    return report.finish()
