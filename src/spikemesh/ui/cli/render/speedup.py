"""Say what a planned swarm is worth, for `plan` and `init`."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby

from spikemesh.lm.plan.planner import RunPlan
from spikemesh.lm.plan.speedups import (
    LATE_DELAY,
    LATE_SPEEDUPS,
    LONG_ROUND_BATCHES,
    LONG_SPEEDUP,
    MAX_MEASURED_PARAMETERS,
    MEASURED_DELAY,
    MEASURED_MODELS,
    MEASURED_SPEEDUPS,
    SHORT_ROUND_BATCHES,
    count_measured_workers,
)
from spikemesh.utils.units import format_count, format_tokens


def describe_waste(plan: RunPlan) -> str:
    """Say that the budget has too few rounds for so many workers, and what would give it enough."""
    num_workers = plan.scenario.num_workers
    needed_tokens = plan.num_needed_rounds * num_workers * plan.round_tokens
    round_option = "outer.round_s" if plan.scenario.is_public else "train.inner_steps"
    return (
        f"Warning: the budget lasts only {format_count(plan.num_rounds, 'round')}, so much of the workers' training "
        f"would be wasted. As a rule of thumb, {num_workers:,} workers need {plan.num_needed_rounds:,} rounds. Raise "
        f"the budget to about {format_tokens(needed_tokens)} tokens (--tokens), or use at most "
        f"{format_count(plan.num_useful_workers, 'worker')}. Lowering {round_option} also gives more rounds, but costs "
        "traffic."
    )


def iter_speedup_rows(plan: RunPlan, step_tokens: int, num_parameters: int) -> Iterator[tuple[str, str]]:
    yield "speedup", "the time that one tuned worker needs for a swarm's loss, over the swarm's time"
    for swarm, results in groupby(
        MEASURED_SPEEDUPS, lambda result: (result.num_workers, result.worker, result.num_rounds)
    ):
        num_workers, worker, num_rounds = swarm
        speedups = ", ".join(f"{result.speedup:.1f} ({result.model})" for result in results)
        yield f"  {format_count(num_workers, worker)}", f"in {num_rounds} rounds: {speedups}"
    late = ", ".join(
        f"{result.speedup:.1f} ({result.num_workers} guests in {result.num_rounds} rounds)" for result in LATE_SPEEDUPS
    )
    yield "  with a longer delay", f"{late}, at {LATE_DELAY:.2f} rounds instead of {MEASURED_DELAY:.2f}"
    long = f"{LONG_SPEEDUP.speedup:.1f} ({LONG_SPEEDUP.num_workers} guests in {LONG_SPEEDUP.num_rounds} rounds)"
    yield "  with longer rounds", f"{long}, at {LONG_ROUND_BATCHES} batches instead of at most {SHORT_ROUND_BATCHES}"
    if plan.speedup is not None:
        yield "these guests", f"worth about {plan.speedup:.1f} workers, with their delay and their rounds"
        yield "", "This assumes the learning rate that is best for one worker, which `spikemesh train` can find."
    yield "source", MEASURED_MODELS
    if (times_larger := num_parameters // MAX_MEASURED_PARAMETERS) > 1:
        yield "", f"This extrapolates to a model that is {times_larger:,} times as large."
    if (num_batches := plan.round_tokens // step_tokens) > 2 * LONG_ROUND_BATCHES:
        measured = f"the measured ones had at most {LONG_ROUND_BATCHES}"
        yield "", f"This extrapolates: a round has {num_batches:,} batches, and {measured}. Expect less."
    most_workers = count_measured_workers(plan.num_rounds)
    if plan.scenario.num_workers > most_workers:
        yield "", f"The estimate assumes no gain from more than {most_workers} workers, which is unmeasured."
