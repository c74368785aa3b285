"""Simulate a public run of `sparse-1b` whose only aggregator is a home PC, with rounds of five minutes.

The aggregator has 100 Mbit/s down and 20 up. In the steady run, it also trains as a member. The guests' links are those
of `GUEST_LINKS`.

The real nodes run on a toy model, which `testbed.simulator.public_swarm` scales. To keep the simulation short, they
compare their records 20 times less often than by default. That delays the aggregates, and the traffic of all gossip is
multiplied by 20. Small messages take no time, so each node's upload is lowered by what they would use.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import statistics
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from benchmarks.common.report import Report
from spikemesh.errors import PeerUnreachable
from spikemesh.lm.plan.aggregator import RELAYED_SHARE, AggregatorPlan
from spikemesh.lm.plan.planner import Scenario, plan_run
from spikemesh.lm.presets import load_preset
from spikemesh.public.protocol import Rejection, Submission, send_submission
from spikemesh.public.signs import select_groups
from spikemesh.run.config.link import HOME_LINK, Link
from spikemesh.run.costs.usage import DAY_S
from spikemesh.swarm.codec import TOP_K, QuantizedDelta, encode_delta
from spikemesh.swarm.crdt import Update
from spikemesh.swarm.crdt.aggregates import DEFAULT_FRAGMENTS, estimate_delta_bytes
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.gossip import GossipConfig
from testbed.deltas import select_top_k
from testbed.simulator import run_in_virtual_time
from testbed.simulator.fixtures import make_update
from testbed.simulator.guests import get_aggregator, get_guest
from testbed.simulator.hostile_guests import connect, hold_permit
from testbed.simulator.public_swarm import ASSUMED_COSTS, NUM_PARAMETERS, SCALE, PublicSwarm, Setup, scale_limits

GB_PER_DAY = "GB per day"
ROUND_S = 300.0
PRESET = load_preset("sparse-1b", {"outer.round_s": ROUND_S})
MEMBER_ROUND_S = 113.0
"""The length of a member's round of `sparse-1b`, as `plan` estimates it."""

GUEST_LINKS = (Link(25, 5), Link(50, 10), Link(50, 10), Link(100, 20), Link(250, 40))
SLOW_LINK = Link(16, 1)
ONE_PC = Setup(
    num_parameters=PRESET.family.num_parameters,
    num_aggregators=1,
    round_s=ROUND_S,
    num_fragments=DEFAULT_FRAGMENTS,
    aggregator_link=HOME_LINK,
    assumed_link=HOME_LINK,
    guest_links=GUEST_LINKS,
    gossip_mbit=0.2,
    costs=ASSUMED_COSTS.scale(PRESET.family.num_parameters / DEFAULT_FRAGMENTS / NUM_PARAMETERS),
)
GOSSIP_SLOWDOWN = 20
GOSSIP = GossipConfig(period_s=GOSSIP_SLOWDOWN * GossipConfig().period_s)

WARM_UP_ROUNDS = 6
MAX_ARRIVAL_ROUNDS = 60
NUM_FLOODING_KEYS = 500


class Traffic(NamedTuple):
    """A node's bytes in each direction."""

    download: float
    upload: float


def read_traffic(swarm: PublicSwarm, nodes: Sequence[Node], gossip_slowdown: float = GOSSIP_SLOWDOWN) -> list[Traffic]:
    traffic = []
    for node in nodes:
        transport = swarm.network.transports[node.id]
        received, sent = (
            counts.total() + (gossip_slowdown - 1) * counts["gossip"]
            for counts in (transport.received_bytes, transport.sent_bytes)
        )
        traffic.append(Traffic(received, sent))
    return traffic


def plan_one_pc(num_guests: int) -> AggregatorPlan:
    plan = plan_run(PRESET, Scenario(num_workers=num_guests, mbit=10, keep_gb=4, is_public=True))
    assert plan.aggregator is not None
    return plan.aggregator


def make_member_delta(swarm: PublicSwarm, seq: int) -> bytes:
    """Return a delta that stands for the real size. It has fewer values, because its header does not shrink."""
    values = swarm.model.make_changes(swarm.theta0, seq)
    exponent = swarm.genesis.fixed_point_exponent
    fraction = PRESET.outer.topk_fraction
    real_bytes = estimate_delta_bytes(ONE_PC.num_parameters, fraction)
    while True:
        indices = select_top_k(values, fraction)
        delta = encode_delta(QuantizedDelta.from_values(values[indices], indices, len(values), TOP_K, exponent))
        if SCALE * len(delta) <= real_bytes:
            return delta
        fraction *= 0.97


async def train_as_member(swarm: PublicSwarm) -> None:
    organizer = swarm.aggregators[0]
    ledger = organizer.ledger
    while True:
        await asyncio.sleep(MEMBER_ROUND_S)
        records = ledger.records
        seq = records.find_max_seq(organizer.id) + 1
        delta = make_member_delta(swarm, seq)
        seen = records.make_version_vector(organizer.id)
        record, _ = make_update(
            0, seq, delta=delta, invite=None, run_id=ledger.run_id, clock=records.next_clock, version_vector=seen
        )
        assert await organizer.publish(record, delta)


def count_used(swarm: PublicSwarm) -> int:
    records = swarm.aggregators[0].ledger.records
    return sum(records.count_credit(guest.node.id).num_updates for guest in swarm.guests)


def record_outcomes(swarm: PublicSwarm) -> Counter[Rejection | None]:
    """Return a counter of what becomes of the fragments that the aggregator judges from now on."""
    outcomes = Counter[Rejection | None]()
    queue = get_aggregator(swarm.aggregators[0]).queue
    judge = queue.judge

    def judge_and_count(update: Update, rejection: Rejection | None) -> None:
        outcomes[rejection] += 1
        judge(update, rejection)

    queue.judge = judge_and_count
    return outcomes


def compute_used_share(swarm: PublicSwarm, outcomes: Counter[Rejection | None]) -> float:
    """Return the share of all fragments so far that are in aggregates, apart from those that are on their way."""
    on_their_way = set(get_aggregator(swarm.aggregators[0]).queue.waiting)
    for guest in swarm.guests:
        guest_side = get_guest(guest.node)
        missing = guest_side.account.list_unmerged(swarm.aggregators[0].ledger.records)
        unsent = (record.body for record in guest_side.outbox.unsent)
        on_their_way.update(update for update in unsent if (update.seq, update.fragment) in missing)
    num_sent = sum(guest.num_fragments_sent for guest in swarm.guests)
    return outcomes[None] / (num_sent - len(on_their_way))


async def measure_rounds(swarm: PublicSwarm, num_guests: int, num_rounds: int) -> float:
    """Let rounds pass, and return the updates in their aggregates as a share of one per guest and round."""
    before = count_used(swarm)
    await asyncio.sleep(num_rounds * ROUND_S)
    return (count_used(swarm) - before) / (num_guests * num_rounds)


async def play_steady(report: Report, num_guests: int = 50, num_rounds: int = 12) -> None:
    async with PublicSwarm(ONE_PC, gossip=GOSSIP) as swarm:
        swarm.spawn(train_as_member(swarm))
        await swarm.add_guests(num_guests)
        await asyncio.sleep(WARM_UP_ROUNDS * ROUND_S)
        guests = [guest.node for guest in swarm.guests]
        before = read_traffic(swarm, swarm.aggregators + guests)
        swarm.network.pair_bytes.clear()

        used_share = await measure_rounds(swarm, num_guests, num_rounds)
        note = f"of one update per guest and round, for {num_guests} guests and {num_rounds} rounds"
        report.record("steady.used", used_share, "share", note=note)
        size = len(swarm.theta0)
        sent_share = statistics.mean(1 / select_groups(size, get_guest(node).max_bytes, 0).stride for node in guests)
        report.record("steady.signs", sent_share, "share", note="that the guests' links allow")
        report.record(
            "steady.median_lag", statistics.median(swarm.lags_s), "s", note="until a guest has merged an aggregate"
        )
        report.record("steady.worst_lag", swarm.worst_lag_s, "s", note="of all aggregates and guests")

        to_daily_gb = DAY_S / (num_rounds * ROUND_S) / 1e9
        pairs = list(zip(before, read_traffic(swarm, swarm.aggregators + guests), strict=True))
        downloads = [(end.download - start.download) * to_daily_gb for start, end in pairs]
        uploads = [(end.upload - start.upload) * to_daily_gb for start, end in pairs]
        for direction, (aggregator_gb, *guests_gb) in (("download", downloads), ("upload", uploads)):
            report.record(f"steady.aggregator_{direction}", aggregator_gb, GB_PER_DAY, note="with headers and gossip")
            report.record(f"steady.median_{direction}", statistics.median(guests_gb), GB_PER_DAY, note="of a guest")
            report.record(f"steady.largest_{direction}", max(guests_gb), GB_PER_DAY, note="of a guest")

        pair_bytes = list(swarm.network.pair_bytes.values())
        rng = random.Random(0)
        draws = [sum(rng.sample(pair_bytes, round(RELAYED_SHARE * len(pair_bytes)))) for _ in range(100)]
        note = "in and again out, for a random tenth of the pairs, if the relay is as fast as a direct connection"
        report.record("steady.relay", statistics.mean(draws) * to_daily_gb, GB_PER_DAY, note=note)
        report.record("steady.relay_worst", max(draws) * to_daily_gb, GB_PER_DAY, note="of 100 such choices")

    plan = plan_one_pc(num_guests)
    report.record("plan.slots", plan.num_slots_with_member, "guests", note="while a member trains")
    note = "without gossip and the updates of members"
    report.record("plan.aggregator_download", DAY_S * plan.download_bytes_per_s / 1e9, GB_PER_DAY, note=note)
    report.record("plan.aggregator_upload", DAY_S * plan.upload_bytes_per_s / 1e9, GB_PER_DAY, note=note)
    report.record("plan.relay", DAY_S * plan.relay_bytes_per_s / 1e9, GB_PER_DAY, note=note)


async def ask_for_slot(swarm: PublicSwarm) -> None:
    transport = await connect(swarm)
    while True:
        await asyncio.sleep(swarm.rng.uniform(0, ROUND_S / 2))
        with contextlib.suppress(PeerUnreachable):
            await send_submission(transport, swarm.aggregators[0].transport.address, Submission())


async def play_crowd(report: Report, num_guests: int = 200, num_rounds: int = 3) -> None:
    """All guests arrive at once with nothing. When they all have credit, a flood of keys follows."""
    async with PublicSwarm(ONE_PC, gossip=GOSSIP) as swarm:
        organizer = swarm.aggregators[0]
        slots = get_aggregator(organizer).queue.slots
        outcomes = record_outcomes(swarm)
        for _ in range(num_guests):
            swarm.spawn(swarm.follow_link())
        credited = [0]  # After each round.
        while credited[-1] < num_guests and len(credited) <= MAX_ARRIVAL_ROUNDS:
            await asyncio.sleep(ROUND_S)
            credited.append(len(organizer.ledger.records.guests))
            progress = (
                f"{len(swarm.guests)} guests have started, {credited[-1]} have credit, {count_used(swarm)} updates"
            )
            print(f"round {len(credited) - 1}: {progress}", flush=True)
        holders = set(slots.holders)
        report.record("crowd.slots", slots.capacity, "guests", note=f"of which {len(holders)} are taken")
        for name, count in (("first", 1), ("half", num_guests / 2), ("all", num_guests)):
            rounds = next((number for number, found in enumerate(credited) if found >= count), math.inf)
            report.record(f"crowd.{name}_credited", rounds * ROUND_S / 60, "min", note="after they follow the link")

        used_share = await measure_rounds(swarm, len(holders), num_rounds)
        report.record("crowd.used", used_share, "share", note="of one per slot and round")
        note = "of all fragments since the arrival"
        report.record("crowd.used_overall", compute_used_share(swarm, outcomes), "share", note=note)
        others = [guest.node for guest in swarm.guests if guest.node.id not in slots.holders]
        num_trained = sum(bool(get_guest(node).outbox.newest) for node in others)
        report.at_most("crowd.trained_without_slot", num_trained, "guests", target=0, note="have made an update")

        for _ in range(NUM_FLOODING_KEYS):
            swarm.spawn(ask_for_slot(swarm))
        for _ in range(4):
            swarm.spawn(hold_permit(swarm, organizer.transport.address))
        used_share = await measure_rounds(swarm, len(holders), num_rounds)
        note = f"while {NUM_FLOODING_KEYS} further keys ask for a slot, and four download without pause"
        report.record("flood.used", used_share, "share", note=note)
        report.at_most("flood.displaced", len(holders.difference(slots.holders)), "guests", target=0, note=note)


async def play_slow_line(report: Report, num_guests: int = 50, num_rounds: int = 24) -> None:
    """The aggregator assumes the default link, but has a twentieth of its upload. It does not train."""
    async with PublicSwarm(replace(ONE_PC, aggregator_link=SLOW_LINK), gossip=GOSSIP) as swarm:
        outcomes = record_outcomes(swarm)
        await swarm.add_guests(num_guests)
        await asyncio.sleep(num_rounds * ROUND_S)
        num_before = outcomes[None]
        await asyncio.sleep(num_rounds * ROUND_S)
        pace = (outcomes[None] - num_before) / (num_guests * num_rounds * ONE_PC.num_fragments)
        report.record("slow.pace", pace, "share", note=f"of one update per guest and round, at {SLOW_LINK} Mbit/s")
        report.record(
            "slow.used", compute_used_share(swarm, outcomes), "share", note="of the fragments that guests have sent"
        )
        report.record("slow.worst_lag", swarm.worst_lag_s, "s", note="of all aggregates and guests")


def measure_one_pc(report: Report) -> None:
    with scale_limits():
        for play in (play_crowd, play_steady, play_slow_line):
            run_in_virtual_time(play(report))
