"""Measure how malicious members slow down gossip and increase traffic in a large swarm.

The swarm is that of `swarm_scale`, in which every node is a member. From the start, 1% or 10% of the nodes are
malicious, and they divide the attacks in `support/attacks.py` evenly among them. A few honest nodes then publish, and
the benchmark times how long 99% of the honest nodes take to receive each record. It also counts the bytes that honest
nodes send in a fixed number of periods. The baseline is the same swarm without attackers.

The benchmark takes about two hours and 6 GB on one core. Each finished swarm is cached in
benchmarks/results/byzantine_swarm.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
from dataclasses import asdict, dataclass, fields
from functools import partial

from benchmarks.byzantine.support.attacks import ATTACKS
from benchmarks.common.cache import Rerun, add_rerun_option, load_or_measure
from benchmarks.common.report import Report
from benchmarks.swarm.swarm_scale import NUM_RECORDS, populate_swarm, time_spread
from tests.support.sim import Swarm, run_in_virtual_time

SIZES = (1000, 10_000)
ATTACKER_FRACTIONS = (0.01, 0.1)
WARM_PERIODS = 8
MEASURED_PERIODS = 8


@dataclass(frozen=True, kw_only=True)
class SwarmResult:
    """The results for one swarm. Byte counts are per honest node and period, and times are in gossip periods."""

    reach_periods: float
    slowest_periods: float
    sent_bytes: float
    received_bytes: float


async def simulate(num_nodes: int, num_attackers: int, seed: int) -> SwarmResult:
    async with Swarm(seed=seed) as swarm:
        period_s, clock = swarm.gossip.period_s, swarm.clock
        shuffled = swarm.rng.sample(range(num_nodes), num_nodes)
        signers, attackers = shuffled[:NUM_RECORDS], shuffled[num_nodes - num_attackers :]
        honest = sorted(shuffled[: num_nodes - num_attackers])
        await populate_swarm(
            swarm, num_nodes, {attacker: ATTACKS[n % len(ATTACKS)] for n, attacker in enumerate(attackers)}
        )

        def count_traffic() -> tuple[int, int]:
            counters = [swarm.node(number).transport.statistics() for number in honest]
            return sum(counter.wire_sent_bytes for counter in counters), sum(
                counter.wire_received_bytes for counter in counters
            )

        await clock.sleep(WARM_PERIODS * period_s)
        before = count_traffic()
        measurement_timer = asyncio.ensure_future(clock.sleep(MEASURED_PERIODS * period_s))
        spread_tasks = [asyncio.ensure_future(time_spread(swarm, signer, honest)) for signer in signers]
        await measurement_timer
        sent, received = (
            (now - earlier) / MEASURED_PERIODS / len(honest)
            for now, earlier in zip(count_traffic(), before, strict=True)
        )
        spreads = [spread_s / period_s for spread_s in await asyncio.gather(*spread_tasks)]
        return SwarmResult(
            reach_periods=statistics.mean(spreads),
            slowest_periods=max(spreads),
            sent_bytes=sent,
            received_bytes=received,
        )


def simulate_cached(num_nodes: int, num_attackers: int, seed: int, *, rerun: Rerun) -> SwarmResult:
    """Return the cached result for a swarm, or simulate it."""
    inputs = {"nodes": num_nodes, "attackers": num_attackers, "seed": seed}
    name = f"nodes{num_nodes}.attackers{num_attackers}.seed{seed}"
    result = load_or_measure(
        "byzantine_swarm",
        name,
        inputs,
        lambda: asdict(run_in_virtual_time(simulate(num_nodes, num_attackers, seed))),
        rerun=rerun,
    )
    return SwarmResult(**{field.name: result[field.name] for field in fields(SwarmResult)})


def report_attack(
    report: Report, num_nodes: int, num_attackers: int, baseline: SwarmResult, attacked: SwarmResult
) -> None:
    name, periods, traffic_unit = (
        f"nodes{num_nodes}.attackers{num_attackers}",
        "gossip periods",
        "bytes per node and period",
    )
    reach, sent = attacked.reach_periods / baseline.reach_periods, attacked.sent_bytes / baseline.sent_bytes
    report.at_most(
        f"{name}.reach", reach, "times", target=1.5, note=f"no attackers: {baseline.reach_periods:.2f} {periods}"
    )
    report.at_most(
        f"{name}.sent", sent, "times", target=1.5, note=f"no attackers: {baseline.sent_bytes:.0f} {traffic_unit}"
    )
    report.record(
        f"{name}.slowest", attacked.slowest_periods, periods, note=f"no attackers: {baseline.slowest_periods:.2f}"
    )
    report.record(
        f"{name}.received", attacked.received_bytes, traffic_unit, note=f"no attackers: {baseline.received_bytes:.0f}"
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=list(SIZES))
    parser.add_argument("--seed", type=int, default=0)
    add_rerun_option(parser)
    report = Report(__file__, parser=parser)
    run_swarm = partial(simulate_cached, seed=report.arguments.seed, rerun=report.arguments.rerun)
    for num_nodes in report.arguments.nodes:
        baseline = run_swarm(num_nodes, 0)
        for fraction in ATTACKER_FRACTIONS:
            num_attackers = round(fraction * num_nodes)
            report_attack(report, num_nodes, num_attackers, baseline, run_swarm(num_nodes, num_attackers))
    return report.finish()
