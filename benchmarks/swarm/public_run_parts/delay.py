"""Simulate how late the guests' work comes back to them, with one aggregator on a home line.

The links are those of `one_pc`, but the aggregator does not train. The nodes compute for as long as this machine takes
(`costs`), and the aggregator's passes take as long as `plan` estimates for a GPU. Nodes compare their records 30
times per round, which is at least five times less often than by default. That keeps the simulation short and can only
add to the delay.

Each audit downloads a piece of a large dataset over the aggregator's link, and then computes for as long as `plan`
estimates. The swarm is measured once all its guests have been established for long. To spare the simulation the hours
that this takes, audits are free and unlimited during a warm-up, and the first one proves the work of many rounds.

The flood follows the measurement of its swarm. Its keys only ask for a slot until they get one, and only then start a
node, which sends noise.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import statistics
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from spikemesh.lm.plan.audits import MEAN_PAIRS, estimate_audit

from benchmarks.common.report import Report
from benchmarks.swarm.public_run_parts.audit_costs import measure_audit
from benchmarks.swarm.public_run_parts.costs import LARGE_COHORT, measure_host_costs
from benchmarks.swarm.public_run_parts.one_pc import GB_PER_DAY, ONE_PC, ROUND_S, read_traffic
from spikemesh.lm.data.estimate import estimate_plain_dataset
from spikemesh.lm.plan.aggregator import RELAYED_SHARE, estimate_gradient_s, estimate_loss_test_s
from spikemesh.lm.plan.rules_of_thumb import GPU_FLOP_PER_S, guess_tokens_per_s
from spikemesh.lm.presets import Preset, load_preset
from spikemesh.public.aggregator import slots
from spikemesh.public.protocol import Rejection
from spikemesh.public.screening import proofs
from spikemesh.public.signs import Selection
from spikemesh.run.costs.usage import DAY_S
from spikemesh.swarm.clock import give_up_after
from spikemesh.swarm.crdt import Update
from spikemesh.swarm.crdt.aggregates import DEFAULT_FRAGMENTS, compute_default_round_s
from spikemesh.swarm.crdt.records import MAX_AGGREGATE_ENTRIES
from spikemesh.swarm.sync.gossip import GossipConfig
from testbed.simulator import run_in_virtual_time
from testbed.simulator.guests import get_aggregator, get_guest
from testbed.simulator.hostile_guests import flood_with_key
from testbed.simulator.public_swarm import Audit, Costs, PublicSwarm, Setup, scale_limits

GOSSIP_PERIOD_SHARE = 1 / 30
"""The nodes compare their records after this share of a round."""

FREE_ROUNDS = 4
"""By then, all keys are established and all nodes have learned of that."""

WARM_UP_ROUNDS = 3
"""By then, the aggregator has timed two whole rounds with their audits, and has stretched its rounds if it must."""

MEASURED_ROUNDS = 4

AGE_ROUNDS = 100
"""The guests have proven the tokens of this many rounds when the measurement begins."""

DATASET = estimate_plain_dataset(10**12)

NUM_FLOODING_KEYS = 4000
FLOOD_WARM_UP_ROUNDS = 2
NUM_QUITTERS = 5
"""When the flood begins, this many of the guests stop reading their text, but keep sending updates."""

MAX_AUDITS_SHARE = 0.25
MAX_QUITTING_ROUNDS = 10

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
        num_audits: The audits in a round.
        audits_share: Their share of the aggregator's download.
        delay: The mean over their updates, in rounds.
        used_share: The fragments in aggregates, as a share of all fragments of each guest in each round.
        signs_share: The share of the guests whose link allows them to send all signs.
        download_gb_per_day, upload_gb_per_day: The aggregator's traffic, with headers and with the default gossip.
        relay_gb_per_day: What a relay would receive, and send again, if it connected `RELAYED_SHARE` of all pairs.
    """

    num_guests: int
    stretch: float
    num_audits: float
    audits_share: float
    delay: float
    used_share: float
    signs_share: float
    download_gb_per_day: float
    upload_gb_per_day: float
    relay_gb_per_day: float


class Flood(NamedTuple):
    """A swarm during a flood, and for how many rounds' fragments a guest that has stopped reading still counts."""

    measurement: Measurement
    quitting_rounds: float


@contextlib.contextmanager
def establish_keys_at_once() -> Iterator[None]:
    """Lift the limits on new keys, and let a key's first audit put it where it would be after `AGE_ROUNDS`."""
    after_pass = proofs.Proof.after_pass
    rng = random.Random(0)

    def pass_as_old_key(proof: proofs.Proof, num_tokens: int, probability: float, time: float) -> proofs.Proof:
        if proof.is_established:
            return after_pass(proof, num_tokens, probability, time)
        # Otherwise, the audits that become certain would all fall into the same cohort.
        rounds_since_audit = rng.expovariate(1 / proofs.MAX_MEAN_ROUNDS) % proofs.MAX_ROUNDS
        return after_pass(proof, num_tokens, 1 / (AGE_ROUNDS * DEFAULT_FRAGMENTS), time - rounds_since_audit)

    with (
        mock.patch.object(slots, "MAX_NEW_KEYS", MAX_AGGREGATE_ENTRIES),
        mock.patch.object(proofs, "AUDITS_PER_ROUND", 2 * MAX_AGGREGATE_ENTRIES * DEFAULT_FRAGMENTS),
        mock.patch.object(proofs.Proof, "after_pass", pass_as_old_key),
    ):
        yield


@contextlib.asynccontextmanager
async def start_swarm(setup: Setup, num_guests: int, audit: Audit) -> AsyncIterator[PublicSwarm]:
    """Let a swarm with one aggregator settle in. Guests without a slot are left out, since they would only wait."""
    async with PublicSwarm(setup, gossip=GossipConfig(period_s=GOSSIP_PERIOD_SHARE * setup.round_s)) as swarm:
        capacity = get_aggregator(swarm.aggregators[0]).queue.slots.capacity
        with establish_keys_at_once():
            await swarm.add_guests(min(num_guests, capacity))
            await asyncio.sleep(FREE_ROUNDS * setup.round_s)
        swarm.audit = audit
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
    received_bytes = swarm.network.transports[swarm.aggregators[0].id].received_bytes
    keys = [guest.node.id for guest in swarm.guests]

    (before,) = read_traffic(swarm, swarm.aggregators, slowdown)
    audits_bytes = -received_bytes["dataset"]
    num_audits = -swarm.model.audit.num_audits.total()
    swarm.network.pair_bytes.clear()
    used = count_used_fragments(swarm)
    rounds_s = []
    for _ in range(num_rounds):
        rounds_s.append(aggregator.schedule.round_s)
        await asyncio.sleep(setup.round_s)
    num_used = sum(used[key] for key in keys)
    (after,) = read_traffic(swarm, swarm.aggregators, slowdown)
    audits_bytes += received_bytes["dataset"]
    num_audits += swarm.model.audit.num_audits.total()
    relayed_bytes = RELAYED_SHARE * sum(swarm.network.pair_bytes.values())

    all_signs_bytes = Selection().count_bytes(len(swarm.theta0))
    to_daily_gb = DAY_S / duration_s / 1e9
    return Measurement(
        num_guests=sum(key in aggregator.queue.slots.holders for key in keys),
        stretch=statistics.mean(rounds_s) / setup.round_s,
        num_audits=num_audits / num_rounds,
        audits_share=audits_bytes / (after.download - before.download),
        delay=statistics.mean(await delays_s) / setup.round_s,
        used_share=num_used / (len(keys) * num_rounds * setup.num_fragments),
        signs_share=statistics.mean(get_guest(guest.node).max_bytes >= all_signs_bytes for guest in swarm.guests),
        download_gb_per_day=(after.download - before.download) * to_daily_gb,
        upload_gb_per_day=(after.upload - before.upload) * to_daily_gb,
        relay_gb_per_day=relayed_bytes * to_daily_gb,
    )


async def measure_flood(swarm: PublicSwarm, setup: Setup, num_keys: int = NUM_FLOODING_KEYS) -> Flood:
    """Measure the honest guests while `num_keys` flood the aggregator, and a few other guests have stopped reading."""
    aggregator = get_aggregator(swarm.aggregators[0])
    first_index = 1 + len(swarm.guests)
    for index in range(first_index, first_index + num_keys):
        swarm.spawn(flood_with_key(swarm, index, setup.round_s))
    quitters = {swarm.guests.pop().node.id for _ in range(NUM_QUITTERS)}
    swarm.model.audit.idle_keys |= quitters
    used = count_used_fragments(swarm)

    await asyncio.sleep(FLOOD_WARM_UP_ROUNDS * setup.round_s)
    measurement = await measure_swarm(swarm, setup)
    async with give_up_after(2 * MAX_QUITTING_ROUNDS * setup.round_s):
        while any(key in aggregator.guests and aggregator.guests[key].proven_tokens for key in quitters):
            await asyncio.sleep(aggregator.schedule.interval_s)
    return Flood(measurement, max(used[key] for key in quitters) / setup.num_fragments)


async def simulate(row: Row, setup: Setup, audit: Audit) -> tuple[Measurement, Flood | None]:
    async with start_swarm(setup, row.num_guests, audit) as swarm:
        measurement = await measure_swarm(swarm, setup)
        flood = await measure_flood(swarm, setup) if row.has_flood else None
    return measurement, flood


def estimate_gpu_audit(preset: Preset, round_s: float) -> Audit:
    costs = estimate_audit(preset, DATASET, DEFAULT_FRAGMENTS)
    assert costs is not None
    tokens_per_s = guess_tokens_per_s(preset.family.num_parameters, GPU_FLOP_PER_S)
    return Audit(costs.download_bytes, costs.estimate_computing_s(round_s, tokens_per_s))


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
    audit = estimate_gpu_audit(load_preset(row.preset), setup.round_s)
    with scale_limits():
        result, flood = run_in_virtual_time(simulate(row, setup, audit))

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
        report_pace(report, "flood", flood.measurement, row.max_delay)
        note = f"the most of {NUM_QUITTERS} guests that stop reading while {NUM_FLOODING_KEYS} keys flood `{name}`"
        report.at_most("flood.weight_lost", flood.quitting_rounds, "rounds", target=MAX_QUITTING_ROUNDS, note=note)


def report_pace(report: Report, name: str, result: Measurement, max_delay: float) -> None:
    note = "from when a guest sends a fragment until it trains on the result"
    report.at_most(f"{name}.delay", result.delay, "rounds", target=max_delay, note=note)
    note = "of all fragments of each guest in each round"
    report.at_least(f"{name}.used", result.used_share, "share", target=MIN_USED_SHARE, note=note)
    report.record(f"{name}.stretch", result.stretch, "times", note="the aggregator's rounds, relative to the run's")
    report.record(f"{name}.audits", result.num_audits, "audits", note="per round")
    note = "of the aggregator's download"
    report.at_most(f"{name}.audits_share", result.audits_share, "share", target=MAX_AUDITS_SHARE, note=note)


def report_audit(report: Report, preset: Preset) -> None:
    claimed_tokens = round(ROUND_S * guess_tokens_per_s(preset.family.num_parameters, GPU_FLOP_PER_S))
    times = measure_audit(preset, DEFAULT_FRAGMENTS, claimed_tokens)
    report.record(
        "audit.window", times.window_tokens, "tokens", note=f"for a claim of {claimed_tokens:,} with `sparse-1b`"
    )
    for name in ("decoding_s", "orthogonalizing_s", "pair_s"):
        report.record(f"audit.{name}", getattr(times, name), "s", note="of CPU time on this machine")
    cpu_s = times.decoding_s + times.orthogonalizing_s + MEAN_PAIRS * times.pair_s
    report.record("audit.cpu_s", cpu_s, "s", note=f"of CPU time, extrapolated to {MEAN_PAIRS} pairs of windows")
    gpu_s = estimate_gpu_audit(preset, ROUND_S).computing_s
    report.record("audit.gpu_s", gpu_s, "s", note="without the download, estimated for a GPU")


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
    report_audit(report, preset)

    costs_per_parameter = costs.scale(1 / preset.family.num_parameters)
    for row in ROWS:
        report_row(report, row, make_setup(row, costs_per_parameter))
