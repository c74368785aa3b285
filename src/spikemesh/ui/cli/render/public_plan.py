"""The rows and the advice that `spikemesh plan` prints only for a public run."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from spikemesh.lm.plan.aggregator import RELAYED_SHARE, AggregatorPlan
from spikemesh.lm.plan.planner import RunPlan, plan_run
from spikemesh.lm.presets import Preset
from spikemesh.utils.units import format_bytes, format_count, format_duration

ROUND_LENGTHS_S = (5, 10, 30, 60, 120, 300, 600, 1200, 1800, 3600, 7200)
"""The lengths that a plan may suggest."""


def iter_capacity_rows(preset: Preset, plan: RunPlan) -> Iterator[tuple[str, str]]:
    """Say how many guests the aggregators carry, and what each way to grow would add."""
    aggregator = plan.aggregator
    assert aggregator is not None
    num_aggregators = aggregator.num_aggregators

    def replan(count: int, round_s: float | None) -> AggregatorPlan:
        changed = preset._replace(outer=replace(preset.outer, round_s=round_s))
        result = plan_run(changed, replace(plan.scenario, num_aggregators=count)).aggregator
        assert result is not None
        return result

    def describe(option: AggregatorPlan) -> str:
        return f"{format_count(option.num_slots, 'guest')} in rounds of {format_duration(option.round_s)}"

    aggregators = format_count(num_aggregators, "aggregator")
    yield "slots", f"{describe(aggregator)}, with {aggregators} at {plan.scenario.link} Mbit/s"
    yield "  if a member trains", f"{aggregator.num_slots_with_member:,}, because its own updates also need the upload"

    # Suggest the shortest rounds that carry all guests, or twice as many if all have a slot already.
    num_wanted = aggregator.num_slots + (plan.num_waiting or aggregator.num_slots)
    options = {round_s: replan(num_aggregators, round_s) for round_s in ROUND_LENGTHS_S}
    best_s = max(options, key=lambda round_s: min(options[round_s].num_slots, num_wanted))
    if options[best_s].num_slots > aggregator.num_slots:
        yield "with longer rounds", f"{describe(options[best_s])} (--set outer.round_s={best_s})"
    yield (
        "with another aggregator",
        f"{describe(replan(num_aggregators + 1, preset.outer.round_s))}, and the run continues while one is offline",
    )
    relayed = format_bytes(round(86_400 * aggregator.relay_bytes_per_s))
    yield "with your own relay", "no more slots, but guests escape the rate limits of the public relays"
    yield "  its traffic", f"{relayed} per day each way, if {RELAYED_SHARE:.0%} of the pairs cannot connect directly"


def iter_aggregator_rows(plan: RunPlan) -> Iterator[tuple[str, str]]:
    aggregator = plan.aggregator
    assert aggregator is not None
    aggregate = f"{format_bytes(aggregator.aggregate_bytes)} from {format_count(aggregator.cohort_updates, 'update')}"
    yield "aggregate", f"{aggregate}, once per round"
    yield "compute", f"{aggregator.time_share:.0%} of its time, with one core and a worker's device"
    down = format_bytes(round(86_400 * aggregator.download_bytes_per_s))
    up = format_bytes(round(86_400 * aggregator.upload_bytes_per_s))
    most_up = format_bytes(round(86_400 * aggregator.max_upload_bytes_per_s))
    yield "traffic per day", f"{down} down, and from {up} to {most_up} up, as far as its connection allows"
    yield "use of its limits", ", ".join(f"{name} {load:.0%}" for name, load in aggregator.loads.items())
    device_memory = format_bytes(aggregator.device_bytes)
    yield "device memory", f"{device_memory} on a GPU, one sequence at a time in half precision"
    yield "host memory", f"{format_bytes(aggregator.host_bytes)} with a GPU"
    disk = format_bytes(plan.follower_disk_bytes + aggregator.scratch_bytes)
    yield "disk", f"{disk}, of which {format_bytes(aggregator.scratch_bytes)} for the guests' updates"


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
    if aggregator.slowdown > 1:
        yield (
            "The aggregators' connections cannot keep up with these rounds, so these times assume that the run slows "
            f"down by a factor of {aggregator.slowdown:,.1f}. To avoid that, raise outer.round_s."
        )
