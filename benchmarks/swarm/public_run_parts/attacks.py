"""Measure how much of a swarm's speedup is left under each attack.

The honest guests do the same work in all runs, because the emulated budget pays only for theirs. What the attackers
would have spent of a real budget is reported separately.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.common.report import Report
from benchmarks.swarm.public_run_parts.adaptive_attackers import ADAPTIVE_ATTACKS
from benchmarks.swarm.public_run_parts.attackers import SIMPLE_ATTACKS, Attack
from benchmarks.swarm.speedup import BPB, compute_speedup, make_adamw_curve
from benchmarks.swarm.speedup_parts.runs import Lab, Result, SwarmRun, describe_swarm, make_swarm
from benchmarks.swarm.speedup_parts.setups import SPIKING
from benchmarks.swarm.support.emulation import Outcome
from spikemesh.public.protocol import Rejection

GUESTS = SwarmRun(setup=replace(SPIKING, rounds=60), workers=16, aggregators=3, fragments=1, delay=0.25)
ATTACKS = SIMPLE_ATTACKS | ADAPTIVE_ATTACKS
WORST_ATTACKS = ("replays", "dilution", "steady_drift")


def count_tokens(outcomes: Iterable[Outcome]) -> dict[str, int]:
    """Return the number of tokens with each fate, without those that arrived after the budget was spent."""
    counts = Counter[str]()
    for outcome in outcomes:
        if outcome.fate != Rejection.FINISHED:
            counts[str(outcome.fate)] += outcome.num_tokens
    return dict(counts.most_common())


def describe_fates(counts: Mapping[str, int]) -> str:
    total = sum(counts.values())
    return ", ".join(f"{100 * count / total:.1f} % {fate}" for fate, count in counts.items())


def train_under_attack(run: SwarmRun, books: Path, attack: type[Attack], num_keys: int) -> dict[str, Any]:
    task, private_text = run.setup.make_task(run.preset, books)
    swarm = make_swarm(run, task, private_text)
    honest_keys = {guest.key for guest in swarm.volunteers}
    for aggregator in swarm.aggregators:
        aggregator.paid_keys = honest_keys
    attack(task, swarm, num_keys)
    swarm.run(task.train_config)

    attacking = [outcome for outcome in swarm.outcomes if outcome.key not in honest_keys]
    credited_tokens = sum(outcome.credited_tokens for outcome in swarm.outcomes)
    return describe_swarm(task, swarm) | {
        "honest": count_tokens(outcome for outcome in swarm.outcomes if outcome.key in honest_keys),
        "attacking": count_tokens(attacking),
        "budget_share": sum(outcome.credited_tokens for outcome in attacking) / credited_tokens,
    }


def measure_run(lab: Lab, run: SwarmRun, name: str, num_keys: int) -> Result:
    """Return the result of the attack with this name. With 0 keys, the name does not matter."""
    train = partial(train_under_attack, run, lab.folder, ATTACKS[name] if num_keys else Attack, num_keys)
    return lab.measure(f"{run.name}.{name}{num_keys}", run.describe(), train)


def report_attacks(report: Report, run: SwarmRun, names: Iterable[str], num_keys: int) -> None:
    lab = Lab(report.arguments.books, report.arguments.rerun, cache="public_run")
    # The benchmark `speedup` measures the lone worker, so `--rerun` does not repeat its runs.
    curve = make_adamw_curve(Lab(report.arguments.books), SPIKING)
    honest = measure_run(lab, run, "attackers", 0)
    honest_speedup = compute_speedup(honest, curve)
    note = f"of {run.workers} guests over one tuned AdamW worker, at {honest['loss']} {BPB}"
    report.record("honest.speedup", honest_speedup, "times", note=note)

    for name in names:
        report.begin(name)
        result = measure_run(lab, run, name, num_keys)
        description = ATTACKS[name].__doc__.splitlines()[0]
        note = f"{description} {result['loss']} {BPB}. Honest tokens: {describe_fates(result['honest'])}"
        percent = 100 * compute_speedup(result, curve) / honest_speedup
        report.record(f"{name}.speedup_left", percent, "%", note=note)
        note = f"of all credited tokens. Their claims: {describe_fates(result['attacking'])}"
        report.record(f"{name}.budget", 100 * result["budget_share"], "%", note=note)


def measure_attacks(report: Report) -> None:
    report_attacks(report, GUESTS, ATTACKS, num_keys=16)


def measure_majority(report: Report) -> None:
    report_attacks(report, GUESTS, WORST_ATTACKS, num_keys=64)
