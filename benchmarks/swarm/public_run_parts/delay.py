"""Simulate how late the guests' work comes back to them, with one aggregator on a home line.

The links are those of `one_pc`, but the aggregator does not train. The nodes compute for as long as this machine takes
(`costs`), and the aggregator's passes take as long as `plan` estimates for a GPU. Nodes compare their records 30
times per round, which is at least five times less often than by default. That keeps the simulation short and can only
add to the delay.

To spare the simulation the hours that a crowd needs for its trials, all guests get their slots at once.

The flood follows the measurement of its swarm. Its keys only ask for a slot until they get one, and only then start a
node, which sends noise.
"""

from __future__ import annotations

import asyncio
import contextlib
import statistics
import tempfile
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from benchmarks.common.report import Report
from benchmarks.swarm.public_run_parts.costs import LARGE_COHORT, measure_host_costs
from benchmarks.swarm.public_run_parts.one_pc import GB_PER_DAY, ONE_PC, ROUND_S, read_traffic
from spikemesh.lm.plan.aggregator import RELAYED_SHARE, estimate_gradient_s, estimate_loss_test_s
from spikemesh.lm.plan.rules_of_thumb import GPU_FLOP_PER_S, guess_tokens_per_s
from spikemesh.lm.presets import Preset, load_preset
from spikemesh.public.aggregator import slots
from spikemesh.public.protocol import Rejection
from spikemesh.public.signs import Selection
from spikemesh.run.costs.usage import DAY_S
from spikemesh.swarm.crdt import Update
from spikemesh.swarm.crdt.aggregates import DEFAULT_FRAGMENTS, compute_default_round_s
from spikemesh.swarm.crdt.records import MAX_AGGREGATE_ENTRIES
from spikemesh.swarm.sync.gossip import GossipConfig
from testbed.simulator import run_in_virtual_time
from testbed.simulator.guests import get_aggregator, get_guest
from testbed.simulator.hostile_guests import flood_with_key
from testbed.simulator.public_swarm import Costs, PublicSwarm, Setup, scale_limits

GOSSIP_PERIOD_SHARE = 1 / 30
"""The nodes compare their records after this share of a round."""

FREE_ROUNDS = 4
"""By then, all keys are established and all nodes have learned of that."""

WARM_UP_ROUNDS = 3
"""By then, the aggregator has timed two whole rounds, and has stretched its rounds if it must."""

MEASURED_ROUNDS = 4

NUM_FLOODING_KEYS = 4000
FLOOD_WARM_UP_ROUNDS = 2

MIN_USED_SHARE = 0.95
MAX_UPLOAD_GB_PER_DAY = 50.0
MAX_DEFAULT_ROUND_MINUTES = 50.0
MAX_TEMPORARY_GB = 0.2


class Row(NamedTuple):
    """A swarm, and the mean delay in rounds that it should stay below. `round_s` is None for the default."""

    name: str
    preset: str
    num_guests: int
    round_s: float | None
    max_delay: float
    has_flood: bool = False


ROWS = (
    Row("1b_50", preset="sparse-1b", num_guests=50, round_s=ROUND_S, max_delay=0.2),
    Row("1b_200", preset="sparse-1b", num_guests=200, round_s=ROUND_S, max_delay=0.4, has_flood=True),
    Row("10b_150", preset="sparse-10b", num_guests=150, round_s=None, max_delay=0.4),
)


class Measurement(NamedTuple):
    """What a swarm does once it has settled in.

    Attributes:
        num_guests: The guests that have a slot.
        stretch: The length of the aggregator's rounds, relative to the run's. All other figures count the run's.
        delay: The mean over their updates, in rounds.
        used_share: The fragments in aggregates, as a share of all fragments of each guest in each round.
        signs_share: The share of the guests whose link allows them to send all signs.
        download_gb_per_day, upload_gb_per_day: The aggregator's traffic, with headers and with the default gossip.
        relay_gb_per_day: What a relay would receive, and send again, if it connected `RELAYED_SHARE` of all pairs.
    """

    num_guests: int
    stretch: float
    delay: float
    used_share: float
    signs_share: float
    download_gb_per_day: float
    upload_gb_per_day: float
    relay_gb_per_day: float


@contextlib.asynccontextmanager
async def start_swarm(setup: Setup, num_guests: int) -> AsyncIterator[PublicSwarm]:
    """Let a swarm with one aggregator settle in. Guests without a slot are left out, since they would only wait."""
    async with PublicSwarm(setup, gossip=GossipConfig(period_s=GOSSIP_PERIOD_SHARE * setup.round_s)) as swarm:
        capacity = get_aggregator(swarm.aggregators[0]).queue.slots.capacity
        with mock.patch.object(slots, "MAX_NEW_KEYS", MAX_AGGREGATE_ENTRIES):
            await swarm.add_guests(min(num_guests, capacity))
            await asyncio.sleep(FREE_ROUNDS * setup.round_s)
        await asyncio.sleep(WARM_UP_ROUNDS * setup.round_s)
        yield swarm


def count_used_fragments(swarm: PublicSwarm) -> Counter[bytes]:
    """Return a counter of each key's fragments that the aggregator uses from now on."""
    counts = Counter[bytes]()
    guest_queue = get_aggregator(swarm.aggregators[0]).queue
    judge = guest_queue.judge

    def judge_and_count(update: Update, rejection: Rejection | None) -> None:
        counts[update.signer] += rejection is None
        judge(update, rejection)

    guest_queue.judge = judge_and_count
    return counts


async def measure_swarm(swarm: PublicSwarm, setup: Setup, num_rounds: int = MEASURED_ROUNDS) -> Measurement:
    slowdown = GOSSIP_PERIOD_SHARE * setup.round_s / GossipConfig().period_s
    duration_s = num_rounds * setup.round_s
    delays_s = swarm.spawn(swarm.measure_delays_s(duration_s))
    aggregator = get_aggregator(swarm.aggregators[0])
    keys = [guest.node.id for guest in swarm.guests]

    (before,) = read_traffic(swarm, swarm.aggregators, slowdown)
    swarm.network.pair_bytes.clear()
    used = count_used_fragments(swarm)
    rounds_s = []
    for _ in range(num_rounds):
        rounds_s.append(aggregator.schedule.round_s)
        await asyncio.sleep(setup.round_s)
    num_used = sum(used[key] for key in keys)
    (after,) = read_traffic(swarm, swarm.aggregators, slowdown)
    relayed_bytes = RELAYED_SHARE * sum(swarm.network.pair_bytes.values())

    all_signs_bytes = Selection().count_bytes(len(swarm.theta0))
    to_daily_gb = DAY_S / duration_s / 1e9
    return Measurement(
        num_guests=sum(key in aggregator.queue.slots.holders for key in keys),
        stretch=statistics.mean(rounds_s) / setup.round_s,
        delay=statistics.mean(await delays_s) / setup.round_s,
        used_share=num_used / (len(keys) * num_rounds * setup.num_fragments),
        signs_share=statistics.mean(get_guest(guest.node).max_bytes >= all_signs_bytes for guest in swarm.guests),
        download_gb_per_day=(after.download - before.download) * to_daily_gb,
        upload_gb_per_day=(after.upload - before.upload) * to_daily_gb,
        relay_gb_per_day=relayed_bytes * to_daily_gb,
    )


async def measure_flood(swarm: PublicSwarm, setup: Setup, num_keys: int = NUM_FLOODING_KEYS) -> Measurement:
    """Measure the honest guests while `num_keys` flood the aggregator."""
    first_index = 1 + len(swarm.guests)
    for index in range(first_index, first_index + num_keys):
        swarm.spawn(flood_with_key(swarm, index, setup.round_s))
    await asyncio.sleep(FLOOD_WARM_UP_ROUNDS * setup.round_s)
    return await measure_swarm(swarm, setup)


async def simulate(row: Row, setup: Setup) -> tuple[Measurement, Measurement | None]:
    async with start_swarm(setup, row.num_guests) as swarm:
        measurement = await measure_swarm(swarm, setup)
        flood = await measure_flood(swarm, setup) if row.has_flood else None
    return measurement, flood


def estimate_passes(preset: Preset) -> tuple[float, float]:
    """Estimate how long a GPU computes for a round's gradient, and for the loss test of one cohort."""
    tokens_per_s = guess_tokens_per_s(preset.family.num_parameters, GPU_FLOP_PER_S)
    return estimate_gradient_s(preset, tokens_per_s), estimate_loss_test_s(preset, tokens_per_s)


def make_setup(row: Row, costs_per_parameter: Costs) -> Setup:
    preset = load_preset(row.preset)
    num_parameters = preset.family.num_parameters
    host_costs = costs_per_parameter.scale(num_parameters)
    gradient_s, loss_test_s = estimate_passes(preset)
    return replace(
        ONE_PC,
        num_parameters=num_parameters,
        round_s=row.round_s or compute_default_round_s(num_parameters, num_aggregators=1),
        num_fragments=DEFAULT_FRAGMENTS,
        costs=replace(host_costs, close_s=host_costs.close_s + loss_test_s, gradient_s=gradient_s),
    )


def report_row(report: Report, row: Row, setup: Setup) -> None:
    report.begin(row.name)
    with scale_limits():
        result, flood = run_in_virtual_time(simulate(row, setup))

    name = row.name
    is_default = row.round_s is None
    max_minutes = MAX_DEFAULT_ROUND_MINUTES if is_default else None
    note = "the default" if is_default else "set by the organizer"
    report.at_most(f"{name}.round", setup.round_s / 60, "min", target=max_minutes, note=note)
    report.record(f"{name}.fragments", setup.num_fragments, "fragments", note="the default")
    report.at_least(f"{name}.guests", result.num_guests, "guests", target=row.num_guests, note="have a slot")
    report_pace(report, name, result, row.max_delay)
    report.record(f"{name}.signs", result.signs_share, "share", note="of the guests send all signs")
    max_upload = None if is_default else MAX_UPLOAD_GB_PER_DAY
    report.at_most(f"{name}.upload", result.upload_gb_per_day, GB_PER_DAY, target=max_upload, note="of the aggregator")
    report.record(f"{name}.download", result.download_gb_per_day, GB_PER_DAY, note="of the aggregator")
    note = "in and again out, for a tenth of the pairs of nodes"
    report.record(f"{name}.relay", result.relay_gb_per_day, GB_PER_DAY, note=note)
    if flood is not None:
        report_pace(report, "flood", flood, row.max_delay)


def report_pace(report: Report, name: str, result: Measurement, max_delay: float) -> None:
    note = "from when a guest sends a fragment until it trains on the result"
    report.at_most(f"{name}.delay", result.delay, "rounds", target=max_delay, note=note)
    note = "of all fragments of each guest in each round"
    report.at_least(f"{name}.used", result.used_share, "share", target=MIN_USED_SHARE, note=note)
    report.record(f"{name}.stretch", result.stretch, "times", note="the aggregator's rounds, relative to the run's")


def measure_delay(report: Report) -> None:
    preset = load_preset("sparse-1b")
    report.begin("the costs of computing")
    with tempfile.TemporaryDirectory() as folder:
        costs, temporary_bytes = measure_host_costs(preset, DEFAULT_FRAGMENTS, Path(folder))
    note = "per fragment of `sparse-1b` on this machine; `sparse-10b` is scaled by its size"
    for name in ("close_s", "close_s_per_update", "merge_s", "publish_s", "rebase_s"):
        report.record(f"costs.{name}", getattr(costs, name), "s", note=note)
    gradient_s, loss_test_s = estimate_passes(preset)
    report.record("costs.gradient_s", gradient_s, "s", note="per round of `sparse-1b`, estimated for a GPU")
    report.record("costs.loss_test_s", loss_test_s, "s", note="per fragment of `sparse-1b`, estimated for a GPU")
    note = f"per round, at an aggregator of `sparse-1b` with {LARGE_COHORT} guests whose fragments arrive in time"
    report.at_most("temporary_files", temporary_bytes / 1e9, "GB", target=MAX_TEMPORARY_GB, note=note)

    costs_per_parameter = costs.scale(1 / preset.family.num_parameters)
    for row in ROWS:
        report_row(report, row, make_setup(row, costs_per_parameter))
