"""Measure how much of a swarm's speedup is left under each attack.

The honest guests do the same work in all runs, because the emulated budget pays only for theirs. What the attackers
would have spent of a real budget is reported separately.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.common.report import Report
from benchmarks.swarm.public_run_parts import adaptive_attackers, liars
from benchmarks.swarm.public_run_parts.attackers import SIMPLE_ATTACKS, Attack
from benchmarks.swarm.speedup import BPB, compute_speedup, make_adamw_curve
from benchmarks.swarm.speedup_parts.runs import Lab, Result, SwarmRun, describe_swarm, make_swarm
from benchmarks.swarm.speedup_parts.setups import SPIKING
from spikemesh.lm.emulation.nodes import Outcome
from spikemesh.public.protocol import Rejection

GUESTS = SwarmRun(setup=replace(SPIKING, rounds=60), workers=16, fragments=1, delay=0.25)
"""The swarm that is attacked."""

NUM_KEYS = (2, 4)
"""The numbers of attackers. Only the first has a target."""


@dataclass(frozen=True)
class Threat:
    """Several attacks, one per run, and the percentage of the speedup that two attackers must leave with each."""

    attacks: Mapping[str, type[Attack]]
    min_speedup: float


LIARS = Threat({"cheap_gradients": liars.CheapGradients}, min_speedup=65.0)

_ADAPTIVE_ATTACKS = {
    "dilution": adaptive_attackers.Dilution,
    "steady_drift": adaptive_attackers.SteadyDrift,
    "common_drift": adaptive_attackers.CommonDrift,
    "stalling": liars.Stalling,
}
ATTACKS = Threat(SIMPLE_ATTACKS | _ADAPTIVE_ATTACKS, min_speedup=80.0)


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


def train_under_attack(books: Path, attack: type[Attack], num_keys: int) -> dict[str, Any]:
    task, private_text = GUESTS.setup.make_task(GUESTS.preset, books)
    swarm = make_swarm(GUESTS, task, private_text)
    honest_keys = {guest.key for guest in swarm.volunteers}
    for aggregator in swarm.aggregators:
        aggregator.paid_keys = honest_keys
    attack(task, swarm, num_keys)
    swarm.run(task.train_config)

    attacking = [outcome for outcome in swarm.outcomes if outcome.key not in honest_keys]
    counted_tokens = sum(outcome.counted_tokens for outcome in swarm.outcomes)
    return describe_swarm(task, swarm) | {
        "honest": count_tokens(outcome for outcome in swarm.outcomes if outcome.key in honest_keys),
        "attacking": count_tokens(attacking),
        "budget_share": sum(outcome.counted_tokens for outcome in attacking) / counted_tokens,
    }


def measure_threat(threat: Threat, report: Report) -> None:
    books = report.arguments.books
    lab = Lab(books, report.arguments.rerun, cache="public_run")

    def measure(name: str, attack: type[Attack], num_keys: int) -> Result:
        report.begin(name)
        train = partial(train_under_attack, books, attack, num_keys)
        return lab.measure(f"{GUESTS.name}.{name}", GUESTS.describe(), train)

    # The benchmark `speedup` measures the lone worker, so `--rerun` does not repeat its runs.
    curve = make_adamw_curve(Lab(books), SPIKING)
    honest = measure("alone", Attack, 0)
    honest_speedup = compute_speedup(honest, curve)
    note = f"of {GUESTS.workers} guests over one tuned AdamW worker, at {honest['loss']} {BPB}"
    report.record("honest.speedup", honest_speedup, "times", note=note)

    for num_keys, (attack_name, attack) in itertools.product(NUM_KEYS, threat.attacks.items()):
        name = f"{attack_name}{num_keys}"
        result = measure(name, attack, num_keys)
        description = attack.__doc__.splitlines()[0]
        note = f"{description} {result['loss']} {BPB}. Honest tokens: {describe_fates(result['honest'])}"
        percent = 100 * compute_speedup(result, curve) / honest_speedup
        target = threat.min_speedup if num_keys == NUM_KEYS[0] else None
        report.at_least(f"{name}.speedup_left", percent, "%", target=target, note=note)
        note = f"of the tokens that count toward the budget. Their claims: {describe_fates(result['attacking'])}"
        report.record(f"{name}.budget", 100 * result["budget_share"], "%", note=note)
