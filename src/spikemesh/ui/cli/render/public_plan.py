"""The rows and the advice that `spikemesh plan` prints only for a public run."""

from __future__ import annotations

import math
from collections.abc import Iterator

from msgspec.structs import replace

from spikemesh.lm.plan.aggregator import RELAYED_SHARE, NoSlots
from spikemesh.lm.plan.default_round import list_min_rounds_s
from spikemesh.lm.plan.planner import RunPlan, plan_run
from spikemesh.lm.presets import Preset
from spikemesh.lm.train.memory import find_card_gb
from spikemesh.swarm.crdt.aggregates import (
    GOSSIP_BYTES_PER_MONTH,
    MONTH_S,
    UNPACED_HISTORY_BYTES,
    compute_affordable_round_s,
)
from spikemesh.utils.units import format_bytes, format_count, format_duration

ROUND_LENGTHS_S = (5, 10, 30, 60, 120, 300, 600, 1200, 1800, 3600, 7200)
"""The lengths that a plan may suggest."""


def iter_round_rows(preset: Preset, plan: RunPlan) -> Iterator[tuple[str, str]]:
    """Say what sets the length of a round, and how late the guests' work comes back."""
    aggregator = plan.aggregator
    delay = plan.delay
    assert aggregator is not None and delay is not None
    length = f"{format_duration(aggregator.round_s)}, in {format_count(aggregator.num_fragments, 'fragment')}"
    if preset.outer.round_s:
        yield "length", length
    else:
        yield "length", f"{length}. The default is the longest of these times:"
        affordable_s = compute_affordable_round_s(preset.family.num_parameters, aggregator.num_aggregators)
        num_guests = plan.scenario.num_workers + plan.num_waiting
        min_rounds_s = list_min_rounds_s(preset, plan.scenario.link, num_guests)
        for name, round_s in {"guests' monthly traffic": affordable_s, **min_rounds_s}.items():
            yield "", f"{format_duration(round_s)} for the {name}"
    yield "delay", f"{delay.total_s / plan.timing.round_s:.2f} rounds, until a guest's work comes back in an aggregate"
    yield "  computing", format_duration(delay.computing_s)
    yield "  collecting a cohort", format_duration(delay.collecting_s)
    yield "  spreading", format_duration(delay.spreading_s)


def iter_capacity_rows(preset: Preset, plan: RunPlan) -> Iterator[tuple[str, str]]:
    """Say how many guests the aggregators carry, what a monthly limit costs, and what each way to grow would add."""
    aggregator = plan.aggregator
    assert aggregator is not None
    link = plan.scenario.link
    aggregators = format_count(aggregator.num_aggregators, "aggregator")
    yield "slots", f"{_describe_slots(plan)}, with {aggregators} at {link.describe()}"
    yield "  if a member trains", f"{aggregator.num_slots_with_member:,}, because its own updates also need the link"

    if link.monthly_gb:
        unlimited = _replan(preset, plan, preset.outer.round_s, link=link._replace(monthly_gb=0.0))
        assert unlimited is not None and unlimited.aggregator is not None
        speedups = f"a speedup of about {unlimited.speedup:.1f} instead of {plan.speedup:.1f}"
        yield "without the limit", f"{_describe_slots(unlimited)}, and {speedups}"
        short_round_s = math.ceil(unlimited.aggregator.round_s)
        if short_round_s < aggregator.round_s:
            short = _replan(preset, plan, short_round_s)
            yield "with shorter rounds", f"{_describe_slots(short)} (--set outer.round_s={short_round_s})"

    # Suggest the shortest rounds that carry all guests, or twice as many if all have a slot already.
    num_wanted = aggregator.num_slots + (plan.num_waiting or aggregator.num_slots)
    options = {round_s: _replan(preset, plan, round_s) for round_s in ROUND_LENGTHS_S}
    best_s = max(options, key=lambda round_s: min(_count_slots(options[round_s]), num_wanted))
    if _count_slots(options[best_s]) > aggregator.num_slots:
        yield "with longer rounds", f"{_describe_slots(options[best_s])} (--set outer.round_s={best_s})"
    grown = _replan(preset, plan, preset.outer.round_s, num_aggregators=aggregator.num_aggregators + 1)
    yield "with another aggregator", f"{_describe_slots(grown)}, and the run continues while one is offline"
    relayed = format_bytes(round(86_400 * aggregator.relay_bytes_per_s))
    yield "with your own relay", "no more slots, but guests escape the rate limits of the public relays"
    yield "  its traffic", f"{relayed} per day each way, if {RELAYED_SHARE:.0%} of the pairs cannot connect directly"


def _replan(preset: Preset, plan: RunPlan, round_s: float, **changes: object) -> RunPlan | None:
    """Return the plan with other rounds and these changes to its scenario. None if no guest would have a slot."""
    changed = preset._replace(outer=replace(preset.outer, round_s=round_s))
    scenario = replace(plan.scenario, num_workers=plan.scenario.num_workers + plan.num_waiting, **changes)
    try:
        return plan_run(changed, scenario)
    except NoSlots:
        return None


def _count_slots(plan: RunPlan | None) -> int:
    return 0 if plan is None or plan.aggregator is None else plan.aggregator.num_slots


def _describe_slots(plan: RunPlan | None) -> str:
    if plan is None or plan.aggregator is None:
        return "no guests"
    return f"{format_count(plan.aggregator.num_slots, 'guest')} in rounds of {format_duration(plan.aggregator.round_s)}"


def iter_aggregator_rows(plan: RunPlan) -> Iterator[tuple[str, str]]:
    aggregator = plan.aggregator
    assert aggregator is not None
    guests = format_count(aggregator.cohort_updates, "guest")
    yield "aggregates", f"{format_bytes(aggregator.aggregate_bytes)} per round, from {guests}"
    yield "compute", f"{aggregator.time_share:.0%} of its time, with one core and a worker's device"
    down = format_bytes(round(86_400 * aggregator.download_bytes_per_s))
    up = format_bytes(round(86_400 * aggregator.upload_bytes_per_s))
    yield "traffic per day", f"{down} down, {up} up"
    monthly_bytes = MONTH_S * (aggregator.download_bytes_per_s + aggregator.upload_bytes_per_s) + GOSSIP_BYTES_PER_MONTH
    yield "traffic per month", f"{format_bytes(monthly_bytes)} in both directions together, without newcomers"
    yield "use of its limits", ", ".join(f"{name} {load:.0%}" for name, load in aggregator.loads.items())
    device_memory = format_bytes(aggregator.device_bytes)
    yield "device memory", f"{device_memory} on a GPU, one sequence at a time in half precision"
    yield "  smallest card", f"{find_card_gb(aggregator.device_bytes)} GB"
    yield "host memory", f"{format_bytes(aggregator.host_bytes)} with a GPU"
    assert plan.aggregator_disk_bytes is not None
    disk = format_bytes(plan.aggregator_disk_bytes)
    yield "disk", f"{disk}, of which up to {format_bytes(aggregator.scratch_bytes)} for updates that arrive early"
    yield "  written per day", f"{format_bytes(aggregator.written_bytes_per_day)} in a long run, without those updates"


def iter_public_advice(plan: RunPlan) -> Iterator[str]:
    aggregator = plan.aggregator
    timing = plan.timing
    assert aggregator is not None
    if plan.num_waiting:
        yield (
            f"Warning: {format_count(plan.num_waiting, 'guest')} would wait without training. All figures are for the "
            f"{aggregator.num_slots:,} that have a slot. The section Capacity says how to add more."
        )
    if timing.round_s > aggregator.slowdown * aggregator.round_s:
        yield (
            f"Guests cannot keep up with the aggregates, because of their {timing.bottleneck}, so these times "
            "include their pauses. To avoid that, raise outer.round_s."
        )
    if plan.is_capped:
        yield (
            f"Guests wait in each round, because an update counts for at most {plan.round_tokens:,} tokens. To avoid "
            "that, raise the budget (--tokens) or lower outer.round_s."
        )
    if aggregator.is_stretched:
        yield "The aggregators' speed sets the length of a round, because they work for at most half of it."
    if plan.paced_round_s is not None and plan.paced_round_s > aggregator.round_s:
        yield (
            f"Once the history has {format_bytes(UNPACED_HISTORY_BYTES)}, rounds last "
            f"{format_duration(plan.paced_round_s)}, so that it does not fill the volunteers' disks. These figures "
            "assume the shorter rounds."
        )
    if aggregator.slowdown > 1:
        yield (
            "The aggregators' connections cannot keep up with these rounds, so these times assume that the run slows "
            f"down by a factor of {aggregator.slowdown:,.1f}. To avoid that, raise outer.round_s."
        )
