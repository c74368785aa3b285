"""Measure how much of their work honest guests get credit for, and whether slow ones help.

All figures count every token that a guest has trained before the budget was spent, from the run's first step on.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.common.report import Report
from benchmarks.model.support.short_training import make_initial_weights
from benchmarks.swarm.public_run_parts.attacks import count_tokens, describe_fates
from benchmarks.swarm.speedup import BPB, compute_speedup, make_adamw_curve
from benchmarks.swarm.speedup_parts.runs import PRIVATE_BYTES, Lab, Result, SwarmRun, describe_swarm, make_swarm
from benchmarks.swarm.speedup_parts.setups import SPIKING
from benchmarks.swarm.support.tasks import Task
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.emulation.swarm import Swarm
from spikemesh.public.protocol import Rejection

MIN_CREDIT = 99.0

PRETRAINED_MODEL = "EleutherAI/pythia-14m"

NUM_FAST = 3
NUM_SLOW = 12
FAST_STEPS = 20
SLOW_STEPS = 2
UNEQUAL_ROUNDS = 78
UNEQUAL_SEEDS = (1, 2)
UNEQUAL_TARGETS = {"mixed": 1.0, "lifted": 1.15}
"""The speedup of all guests over that of the fast ones alone, with the limit for one key and without it."""

MakeTask = Callable[[SwarmRun, Path], tuple[Task, ConcatenatedText]]


def _from_scratch(run: SwarmRun, books: Path) -> tuple[Task, ConcatenatedText]:
    return run.setup.make_task(run.preset, books)


def _continue(run: SwarmRun, books: Path) -> tuple[Task, ConcatenatedText]:
    """Continue a trained model with its own defaults, but with the batches and the budget of `run`."""
    from spikemesh.models.transformers.source import load_model_preset

    corpus = run.setup.read_text(books)
    shape = ("budget_tokens", "inner_steps", "batch_size", "seq_len")
    overrides = {f"train.{name}": getattr(run.preset.train, name) for name in shape}
    family, train, outer = load_model_preset(f"hf:{PRETRAINED_MODEL}", None, overrides)
    theta0 = make_initial_weights(family, corpus.train_text, seq_len=train.seq_len, seed=0)
    return Task(family, theta0, corpus, train, outer), corpus.train_text[-PRIVATE_BYTES:]


@dataclass(frozen=True)
class Case:
    description: str
    run: SwarmRun
    make_task: MakeTask = _from_scratch


def _make_run(workers: int, rounds: int, steps: int, fragments: int = 8) -> SwarmRun:
    setup = replace(SPIKING, rounds=rounds, overrides={**SPIKING.overrides, "train.inner_steps": steps})
    return SwarmRun(setup=setup, workers=workers, fragments=fragments)


CASES = {
    "adamw": Case("from random weights to the end", _make_run(8, 60, 8)),
    "transformers": Case(f"{PRETRAINED_MODEL} continues", _make_run(2, 20, 16), _continue),
}


def compute_credit(swarm: Swarm, keys: Collection[bytes]) -> float:
    """Return the percentage of their tokens for which the `keys` have got credit."""
    outcomes = [each for each in swarm.outcomes if each.key in keys and each.fate != Rejection.FINISHED]
    return 100 * sum(each.credited_tokens for each in outcomes) / sum(each.num_tokens for each in outcomes)


def train_case(case: Case, books: Path) -> dict[str, Any]:
    task, private_text = case.make_task(case.run, books)
    swarm = make_swarm(case.run, task, private_text)
    swarm.run(task.train_config)
    return describe_swarm(task, swarm) | {
        "credit": compute_credit(swarm, {guest.key for guest in swarm.volunteers}),
        "fates": count_tokens(swarm.outcomes),
        "rounds": swarm.end_time / task.train_config.inner_steps,
    }


def measure_credit(name: str, report: Report) -> None:
    case = CASES[name]
    lab = Lab(report.arguments.books, report.arguments.rerun, cache="public_run")
    result = lab.measure(f"credit.{name}", case.run.describe(), partial(train_case, case, report.arguments.books))
    rounds = f"{result['rounds']:.0f} rounds for a budget of {case.run.setup.rounds}"
    note = f"{case.description}. {rounds}: {describe_fates(result['fates'])}"
    report.at_least(f"{name}.credit", result["credit"], "%", target=MIN_CREDIT, note=note)


def measure_unequal_credit(report: Report) -> None:
    lab = Lab(report.arguments.books, report.arguments.rerun, cache="public_run")
    result = measure_mixed(lab, NUM_FAST, NUM_SLOW, UNEQUAL_SEEDS[0])
    note = f"{NUM_FAST} fast guests beside {NUM_SLOW} that are ten times slower: {describe_fates(result['fates'])}"
    report.at_least("unequal.credit", result["credit"], "%", target=MIN_CREDIT, note=note)
    report.record("unequal.least_credit", min(result["credits"]), "%", note="for the guest that has got the least")


def train_unequal(run: SwarmRun, num_fast: int, books: Path, is_lifted: bool) -> dict[str, Any]:
    """Train for the same time, however many of the guests are slow. `is_lifted` frees the fast ones of their limit."""
    num_steps = UNEQUAL_ROUNDS * (num_fast * FAST_STEPS + (run.workers - num_fast) * SLOW_STEPS)
    config = run.preset.train
    preset = run.setup.load_preset({"train.budget_tokens": num_steps * config.batch_size * config.seq_len})
    task, private_text = run.setup.make_task(preset, books)
    swarm = make_swarm(run, task, private_text)
    for guest in swarm.volunteers[num_fast:]:
        guest.batch_duration = FAST_STEPS / SLOW_STEPS
    swarm.aggregators[0].paid_keys = {guest.key for guest in swarm.volunteers}  # Else the limit would add time.
    if is_lifted:
        swarm.aggregators[0].unlimited_keys = {guest.key for guest in swarm.volunteers[:num_fast]}
    swarm.run(task.train_config)
    credits = [compute_credit(swarm, {guest.key}) for guest in swarm.volunteers]
    credit = compute_credit(swarm, {guest.key for guest in swarm.volunteers})
    return describe_swarm(task, swarm) | {"credit": credit, "credits": credits, "fates": count_tokens(swarm.outcomes)}


def measure_mixed(lab: Lab, num_fast: int, num_slow: int, seed: int, *, is_lifted: bool = False) -> Result:
    run = _make_run(num_fast + num_slow, UNEQUAL_ROUNDS, FAST_STEPS, fragments=1)
    run = replace(run, setup=replace(run.setup, seed=seed))
    train = partial(train_unequal, run, num_fast, lab.folder, is_lifted)
    name = f"unequal.fast{num_fast}.slow{num_slow}.seed{seed}" + (".lifted" if is_lifted else "")
    return lab.measure(name, run.describe(), train)


def measure_unequal(report: Report) -> None:
    lab = Lab(report.arguments.books, report.arguments.rerun, cache="public_run")
    curve = make_adamw_curve(Lab(report.arguments.books), SPIKING)

    def measure(name: str, num_slow: int) -> float:
        report.begin(name)
        results = [measure_mixed(lab, NUM_FAST, num_slow, seed, is_lifted=name == "lifted") for seed in UNEQUAL_SEEDS]
        losses = [result["loss"] for result in results]
        report.record(f"{name}.loss", fmean(losses), BPB, note=f"{NUM_FAST} fast, {num_slow} slow. By seed: {losses}")
        return fmean(compute_speedup(result, curve) for result in results)

    alone = measure("alone", 0)
    for name, target in UNEQUAL_TARGETS.items():
        note = f"over the fast guests alone, whose speedup is {alone:.2f}"
        report.at_least(f"{name}.speedup", measure(name, NUM_SLOW) / alone, "times", target=target, note=note)
