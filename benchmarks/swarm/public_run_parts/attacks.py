"""Measure how much of a swarm's speedup is left under each attack.

The honest guests do the same work in all runs, because the emulated budget pays only for theirs. What the attackers
would have spent of a real budget is reported separately.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.common.report import Report
from benchmarks.swarm.public_run_parts import adaptive_attackers, informed_attacker, partial_readers
from benchmarks.swarm.public_run_parts.attackers import SIMPLE_ATTACKS, Attack, Junk, Scaled
from benchmarks.swarm.speedup import BPB, compute_speedup, make_adamw_curve
from benchmarks.swarm.speedup_parts.runs import Lab, Result, SwarmRun, describe_swarm, make_swarm
from benchmarks.swarm.speedup_parts.setups import SPIKING
from benchmarks.swarm.support.emulation import Outcome
from spikemesh.public.protocol import Rejection

GUESTS = SwarmRun(setup=replace(SPIKING, rounds=60), workers=16, fragments=1, delay=0.25)
GUESTS_AS_BEFORE = replace(GUESTS, aggregators=3, label="three")
"""The swarm that is attacked."""


@dataclass(frozen=True, kw_only=True)
class Threat:
    """Some keys that attack a swarm in several ways, one per run.

    Attributes:
        compute: What all keys together can train, in honest guests.
        min_speedups: The target for each attack, in percent of the speedup without it.
        max_budget: The target for the attackers' share of the budget, in percent.
    """

    run: SwarmRun
    num_keys: int
    compute: float
    attacks: Mapping[str, type[Attack]]
    min_speedups: Mapping[str, float]
    max_budget: float | None = None


_CHEAP_ATTACKS = SIMPLE_ATTACKS | {
    "dilution": adaptive_attackers.ForgedDilution,
    "steady_drift": adaptive_attackers.ForgedDrift,
    "some_sequences": partial_readers.SomeSequences,
    "snippets": partial_readers.Snippets,
    "partial_backward": partial_readers.PartialBackward,
    "informed": informed_attacker.BigramForgery,
}
FREE_KEYS = Threat(
    run=GUESTS,
    num_keys=64,
    compute=2,
    attacks=_CHEAP_ATTACKS,
    min_speedups=dict.fromkeys(_CHEAP_ATTACKS, 85.0),
    max_budget=20.0,
)

WORST_BEFORE = 66.0
"""The share of its speedup that a swarm must keep under such an attack."""

_POISONS = {
    "dilution": adaptive_attackers.Dilution,
    "steady_drift": adaptive_attackers.SteadyDrift,
    "common_drift": adaptive_attackers.CommonDrift,
}
_COSTLY_ATTACKS = {"scaled": Scaled, "junk": Junk} | _POISONS
REAL_CARDS = Threat(
    run=GUESTS_AS_BEFORE,
    num_keys=16,
    compute=16,
    attacks=_COSTLY_ATTACKS,
    min_speedups=dict.fromkeys(_COSTLY_ATTACKS, WORST_BEFORE),
)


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


def train_under_attack(
    run: SwarmRun, books: Path, attack: type[Attack], num_keys: int, compute: float
) -> dict[str, Any]:
    task, private_text = run.setup.make_task(run.preset, books)
    swarm = make_swarm(run, task, private_text)
    honest_keys = {guest.key for guest in swarm.volunteers}
    for aggregator in swarm.aggregators:
        aggregator.paid_keys = honest_keys
    attack(task, swarm, num_keys, compute / max(1, num_keys))
    swarm.run(task.train_config)

    attacking = [outcome for outcome in swarm.outcomes if outcome.key not in honest_keys]
    credited_tokens = sum(outcome.credited_tokens for outcome in swarm.outcomes)
    return describe_swarm(task, swarm) | {
        "honest": count_tokens(outcome for outcome in swarm.outcomes if outcome.key in honest_keys),
        "attacking": count_tokens(attacking),
        "budget_share": sum(outcome.credited_tokens for outcome in attacking) / credited_tokens,
        "audits_per_round": sum(each.num_audits for each in swarm.aggregators) / run.setup.rounds,
    }


def measure_run(lab: Lab, threat: Threat, name: str | None) -> Result:
    """Return the result of the attack with this name, or that of the honest guests alone."""
    run = threat.run
    if name is None:
        return lab.measure(
            f"{run.name}.alone", run.describe(), partial(train_under_attack, run, lab.folder, Attack, 0, 0)
        )
    train = partial(train_under_attack, run, lab.folder, threat.attacks[name], threat.num_keys, threat.compute)
    return lab.measure(f"{run.name}.{name}{threat.num_keys}", run.describe() | {"compute": threat.compute}, train)


def measure_threat(threat: Threat, report: Report) -> None:
    lab = Lab(report.arguments.books, report.arguments.rerun, cache="public_run")
    # The benchmark `speedup` measures the lone worker, so `--rerun` does not repeat its runs.
    curve = make_adamw_curve(Lab(report.arguments.books), SPIKING)
    honest = measure_run(lab, threat, None)
    honest_speedup = compute_speedup(honest, curve)
    note = f"of {threat.run.workers} guests over one tuned AdamW worker, at {honest['loss']} {BPB}"
    report.record("honest.speedup", honest_speedup, "times", note=note)

    for name, attack in threat.attacks.items():
        report.begin(name)
        result = measure_run(lab, threat, name)
        description = attack.__doc__.splitlines()[0]
        note = f"{description} {result['loss']} {BPB}. Honest tokens: {describe_fates(result['honest'])}"
        percent = 100 * compute_speedup(result, curve) / honest_speedup
        report.at_least(f"{name}.speedup_left", percent, "%", target=threat.min_speedups[name], note=note)
        note = f"of all credited tokens. Their claims: {describe_fates(result['attacking'])}"
        report.at_most(f"{name}.budget", 100 * result["budget_share"], "%", target=threat.max_budget, note=note)
