"""A swarm in which members lie: how much later honest news arrive, and how much more honest nodes send.

The swarm of `swarm_scale.py`, in which every member's work counts. One in a hundred or one in ten lies, each in one of
the ways of `lying/members.py`, in turn, from the start. Then a few honest volunteers publish, each somewhere in one
period, and it is measured when 99 % of the honest hold it. Traffic is what honest nodes send, to whomever, in a fixed
number of periods; what liars send is theirs to choose. The same swarm without liars is what both are held against.
Takes about two hours on one core and 6 GB. Every swarm is kept under benchmarks/results/swarm_liars as soon as it is
done, and only what is missing is measured; `--again` measures it all.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
from dataclasses import asdict, dataclass, fields
from functools import partial

from benchmarks.byzantine.parts.attacks import LIES
from benchmarks.common.cache import Rerun, add_rerun_option, load_or_measure
from benchmarks.common.report import Report
from benchmarks.swarm.swarm_scale import NUM_RECORDS, settled_swarm, spread
from spikemesh.sim import Swarm, run_in_virtual_time

SIZES = (1000, 10_000)
SHARES = (0.01, 0.1)
WARM_PERIODS = 8
MEASURED_PERIODS = 8


@dataclass(frozen=True, kw_only=True)
class Measured:
    """Of one swarm. Bytes are per honest node and period; periods are of gossip."""

    reach_periods: float
    slowest_periods: float
    sent_bytes: float
    received_bytes: float


async def measure(num_nodes: int, num_liars: int, seed: int) -> Measured:
    async with Swarm(seed=seed) as swarm:
        period_s, clock = swarm.gossip.period_s, swarm.clock
        drawn = swarm.rng.sample(range(num_nodes), num_nodes)
        authors, liars = drawn[:NUM_RECORDS], drawn[num_nodes - num_liars :]
        honest = sorted(drawn[: num_nodes - num_liars])
        await settled_swarm(swarm, num_nodes, {liar: LIES[n % len(LIES)] for n, liar in enumerate(liars)})

        def traffic() -> tuple[int, int]:
            ends = [swarm.node(number).transport.statistics() for number in honest]
            return sum(end.wire_sent_bytes for end in ends), sum(end.wire_received_bytes for end in ends)

        await clock.sleep(WARM_PERIODS * period_s)
        before = traffic()
        measuring = asyncio.ensure_future(clock.sleep(MEASURED_PERIODS * period_s))
        spreading = [asyncio.ensure_future(spread(swarm, author, honest)) for author in authors]
        await measuring
        sent, received = (
            (now - then) / MEASURED_PERIODS / len(honest) for now, then in zip(traffic(), before, strict=True)
        )
        spreads = [spread_s / period_s for spread_s in await asyncio.gather(*spreading)]
        return Measured(
            reach_periods=statistics.mean(spreads),
            slowest_periods=max(spreads),
            sent_bytes=sent,
            received_bytes=received,
        )


def measured(num_nodes: int, num_liars: int, seed: int, *, rerun: Rerun) -> Measured:
    """What is kept of this swarm, or else what is measured now."""
    swarm = {"nodes": num_nodes, "liars": num_liars, "seed": seed}
    name = f"nodes{num_nodes}.liars{num_liars}.seed{seed}"
    done = load_or_measure(
        "swarm_liars", name, swarm, lambda: asdict(run_in_virtual_time(measure(num_nodes, num_liars, seed))), rerun=rerun
    )
    return Measured(**{field.name: done[field.name] for field in fields(Measured)})


def tell(report: Report, num_nodes: int, num_liars: int, calm: Measured, lied_to: Measured) -> None:
    name, periods, per = f"nodes{num_nodes}.liars{num_liars}", "gossip periods", "bytes per node and period"
    reach, sent = lied_to.reach_periods / calm.reach_periods, lied_to.sent_bytes / calm.sent_bytes
    report.at_most(f"{name}.reach", reach, "times", target=1.5, note=f"none: {calm.reach_periods:.2f} {periods}")
    report.at_most(f"{name}.sent", sent, "times", target=1.5, note=f"none: {calm.sent_bytes:.0f} {per}")
    report.record(f"{name}.slowest", lied_to.slowest_periods, periods, note=f"none: {calm.slowest_periods:.2f}")
    report.record(f"{name}.received", lied_to.received_bytes, per, note=f"none: {calm.received_bytes:.0f}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=list(SIZES))
    parser.add_argument("--seed", type=int, default=0)
    add_rerun_option(parser)
    report = Report(__file__, parser=parser)
    swarm = partial(measured, seed=report.arguments.seed, rerun=report.arguments.rerun)
    for num_nodes in report.arguments.nodes:
        calm = swarm(num_nodes, 0)
        for share in SHARES:
            num_liars = round(share * num_nodes)
            tell(report, num_nodes, num_liars, calm, swarm(num_nodes, num_liars))
    return report.finish()
