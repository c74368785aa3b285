"""Measure how many workers a swarm is worth.

The *speedup* is the time that one tuned AdamW worker needs for the swarm's loss, over the swarm's time. All steps count
as equally long, and waiting counts as time. The swarms are emulated with the product's worker and aggregator code.
Guests have one aggregator that screens them. They send eight fragments, with the delay that the simulator gives for 50
guests of `sparse-1b` (`public_run --part delay`). The parts are:

    short                16 members, and 4, 16 and 64 guests, for 20 rounds on `dict-gcide` (20 CPU minutes)
    spiking              1, 4 and 32 guests for 240 rounds on the books, with 0.2 M parameters (an hour)
    spiking.seeds        the 32 guests of `spiking` and their lone worker with three seeds (an hour per seed)
    spiking.crowd        128 guests for 120 rounds (an hour)
    long_rounds          1 and 16 guests of `spiking` in 60 rounds of 64 batches, against AdamW and Muon (an hour)
    long_rounds.seeds    the 16 guests of `long_rounds` and their lone worker with three seeds (40 minutes per seed)
    extremes             a tiny model with 1,000 batches per round, and with 200 guests (an hour)
    large                8 guests with Muon and a transformer of 1.1 M parameters, in 76 rounds of 64 (two hours)
    gpu                  32 guests with Muon and a transformer of 1.85 M parameters, in 160 rounds (needs a card)
    transformer          the same as `spiking` with a transformer (45 minutes)
    small_cards          4 guests of the transformer for 60 rounds, of whom none, all or half use Adafactor (5 minutes)
    SETUP.peers          the largest swarm against a lone worker with Muon, and a data-parallel cluster
    SETUP.late           the largest swarm without fragments, whose aggregates then arrive a whole round late
    processes            six real guest processes on shaped links, against their emulation (20 minutes, as root)

SETUP is `short` or `spiking`. Each of these parts trains for up to an hour more.

Finished runs are cached in benchmarks/results/speedup, so an interrupted benchmark resumes, and two processes can work
on different parts. With --commit, the plot benchmarks/results/speedup.svg is drawn again.
"""

from __future__ import annotations

import argparse
import math
import statistics
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch

from benchmarks.common.cache import add_rerun_option
from benchmarks.common.report import RESULTS, Report, run_parts
from benchmarks.swarm.speedup_parts.plot import plot_speedups
from benchmarks.swarm.speedup_parts.processes import measure_processes
from benchmarks.swarm.speedup_parts.reference import (
    MAX_SEARCHED_TOKENS,
    LoneCurve,
    Setting,
    find_segment,
    interpolate_between,
)
from benchmarks.swarm.speedup_parts.runs import Lab, Overrides, Result, Setup, SwarmRun
from benchmarks.swarm.speedup_parts.setups import (
    EXTREMES,
    GPU,
    LARGE,
    LONG_ROUNDS,
    MUON,
    SHORT,
    SHORT_MEMBERS,
    SPIKING,
    TRANSFORMER,
    TRANSFORMER_FEW_ROUNDS,
    TRANSFORMER_GUESTS,
)
from spikemesh.public.protocol import Rejection

BPB = "bits per byte"

WHOLE_MODEL_DELAY = 1.0
"""The simulated delay of 50 guests of `sparse-1b` that send the whole model at once, without fragments."""

SEEDS = (1, 2, 3)

LONE_SETTING = Setting(batch_size=4, lr_exponent=-2)
"""The best setting of a lone AdamW worker in `SPIKING`."""
LONE_RATE = float(LONE_SETTING.to_overrides(SPIKING.load_preset().train)["train.learning_rate"])

TARGETS = {("spiking", "guests32"): 15.0, ("short", "guests64"): 6.0, ("gpu", "guests32"): 12.0}
"""The speedups that some swarms should reach, by their setup and name."""
LONG_ROUNDS_TARGETS = {1: 0.95, 16: 8.0}
"""The same for the part `long_rounds`, by the number of guests."""
MIN_RATE_TOLERANCE = 0.7
"""The share of its best speedup that a swarm should keep at half and at twice the lone worker's learning rate."""
MIN_ADAFACTOR_PERCENT = 85.0
"""The share of the speedup that guests should keep with Adafactor."""


def make_lone_curve(
    lab: Lab, setup: Setup, first_tokens: int, first_setting: Setting, optimizer: Overrides
) -> LoneCurve:
    def measure(num_tokens: int, overrides: Overrides) -> float:
        return lab.measure_alone(setup, num_tokens, {**optimizer, **overrides})["loss"]

    return LoneCurve(
        measure,
        setup.load_preset().train,
        first_tokens,
        first_setting,
        raises_lr=setup.shape != TRANSFORMER.shape,  # Its loss rose with a higher rate, even in larger batches.
        max_searched_tokens=MAX_SEARCHED_TOKENS if lab.device == "cpu" else math.inf,
    )


def make_adamw_curve(lab: Lab, setup: Setup) -> LoneCurve:
    """Return the reference. Its first run is half as long as one worker's part of a swarm."""
    return make_lone_curve(lab, setup, setup.worker_tokens // 2, Setting(batch_size=2), {})


def make_muon_curve(lab: Lab) -> LoneCurve:
    return make_lone_curve(lab, SPIKING, SPIKING.worker_tokens, LONE_SETTING, MUON)


def get_largest_swarm(setup: Setup) -> SwarmRun:
    if setup is TRANSFORMER:
        return TRANSFORMER_GUESTS
    return SwarmRun(setup=setup, workers=64 if setup is SHORT else 32)


def compute_speedup(result: Result, curve: LoneCurve) -> float:
    return curve.find_tokens(result["loss"]) / result["time_tokens"]


def report_swarm(report: Report, lab: Lab, run: SwarmRun, curve: LoneCurve, optimizer: str = "AdamW") -> float:
    """Report a swarm's loss, its speedup and the share of its updates that were used. Return the speedup."""
    report.begin(run.name)
    result = lab.measure_swarm(run)
    note = f"{result['num_parameters']:,} parameters; {result['commit']}, {result['cpu']}"
    report.record(f"{run.name}.loss", result["loss"], BPB, note=note)
    speedup = compute_speedup(result, curve)
    target = TARGETS.get((run.setup.name, run.name))
    report.at_least(f"{run.name}.speedup", speedup, "times", target=target, note=f"over one tuned {optimizer} worker")
    report_used(report, run.name, result)
    return speedup


def report_used(report: Report, name: str, result: Result) -> None:
    if counts := result["honest"]:
        num_in_time = sum(counts.values()) - counts.get(Rejection.FINISHED, 0)
        note = f"of the fragments that arrived before the budget was spent: {counts}"
        used_percent = 100 * counts.get("used", 0) / num_in_time
        report.record(f"{name}.used", used_percent, "%", note=note)


def report_curve(report: Report, name: str, setup: Setup, curve: LoneCurve) -> None:
    for point in curve.points:
        note = ", ".join(
            f"{key} = {value}" for key, value in point.setting.to_overrides(setup.load_preset().train).items()
        )
        report.record(f"{name}.tokens{point.num_tokens}", point.loss, BPB, note=note)


def measure_short(report: Report, lab: Lab) -> None:
    tuned = make_adamw_curve(lab, SHORT)
    guests = [SwarmRun(setup=SHORT, workers=workers) for workers in (4, 16, 64)]
    for run in (*guests, SHORT_MEMBERS):
        report_swarm(report, lab, run, tuned)
    report_curve(report, "adamw", SHORT, tuned)


def measure_long(setup: Setup, report: Report, lab: Lab) -> None:
    curve = make_adamw_curve(lab, setup)
    for run in (SwarmRun(setup=setup, workers=1), SwarmRun(setup=setup, workers=4), get_largest_swarm(setup)):
        report_swarm(report, lab, run, curve)
    report_curve(report, "adamw", setup, curve)


def with_seed(setup: Setup, seed: int) -> Setup:
    return setup if seed == setup.seed else replace(setup, name=f"{setup.name}_seed{seed}", seed=seed)


def measure_short_seeds(report: Report, lab: Lab) -> None:
    tuned = make_adamw_curve(lab, SPIKING)
    report_seeds(report, lab, get_largest_swarm(SPIKING), tuned, "adamw", TARGETS["spiking", "guests32"])


def measure_long_seeds(report: Report, lab: Lab) -> None:
    run = at_rate(SwarmRun(setup=LONG_ROUNDS, workers=16), LONE_RATE, "lone_rate")
    report_seeds(report, lab, run, make_muon_curve(lab), "muon", LONG_ROUNDS_TARGETS[run.workers])


def report_seeds(report: Report, lab: Lab, run: SwarmRun, tuned: LoneCurve, optimizer: str, target: float) -> None:
    """Each seed has other batches, and its own lone worker. That keeps the settings that were tuned with the first."""
    config = SPIKING.load_preset().train
    speedups = []
    for seed in SEEDS:
        report.begin(f"seed{seed}")
        swarm = lab.measure_swarm(replace(run, setup=with_seed(run.setup, seed)))
        tuned.find_tokens(swarm["loss"])  # This extends the curve to that loss.
        points = []
        for point in find_segment(tuned.points, swarm["loss"]):
            overrides = {"train.optimizer": optimizer, **point.setting.to_overrides(config)}
            alone = lab.measure_alone(with_seed(SPIKING, seed), point.num_tokens, overrides)
            points.append(point._replace(loss=alone["loss"]))
            name = f"seed{seed}.{optimizer}.tokens{point.num_tokens}"
            report.record(name, alone["loss"], BPB, note=str(point.setting))
        speedups.append(interpolate_between(*points, swarm["loss"]) / swarm["time_tokens"])
        report.record(f"seed{seed}.loss", swarm["loss"], BPB, note=f"{swarm['commit']}, {swarm['cpu']}")
        report.record(f"seed{seed}.speedup", speedups[-1], "times", note=f"over one tuned worker with {optimizer}")
    report.at_least("speedup", statistics.geometric_mean(speedups), "times", target=target, note="the geometric mean")


def measure_peers(setup: Setup, report: Report, lab: Lab) -> None:
    swarm = get_largest_swarm(setup)
    result = lab.measure_swarm(swarm)
    adamw = make_adamw_curve(lab, setup)
    adamw_speedup = compute_speedup(result, adamw)

    # Only the lengths near the swarm's loss matter, so Muon's tuning begins at a point of AdamW's curve.
    # That point must be short enough, because longer runs can only move on to larger batches.
    max_first_tokens = adamw.find_tokens(result["loss"]) / 4
    first = [point for point in adamw.points if point.num_tokens <= max_first_tokens][-1]
    muon = make_lone_curve(lab, setup, first.num_tokens, first.setting, MUON)
    muon_speedup = compute_speedup(result, muon)
    note = f"over the better of the lone workers: {adamw_speedup:.1f} over AdamW, and {muon_speedup:.1f} over Muon"
    report.record(f"{swarm.name}.over_best", min(adamw_speedup, muon_speedup), "times", note=note)
    report_curve(report, "muon", setup, muon)

    # A cluster takes as many steps as the swarm's workers, each on all their batches, and never waits.
    name = f"cluster{swarm.workers}"
    report.begin(name)
    setting = Setting(swarm.workers * setup.load_preset().train.batch_size, lr_exponent=2)
    loss = lab.measure_alone(
        setup, swarm.workers * setup.worker_tokens, setting.to_overrides(setup.load_preset().train)
    )["loss"]
    report.record(f"{name}.loss", loss, BPB, note="synchronous data-parallel AdamW")
    speedup = adamw.find_tokens(loss) / setup.worker_tokens
    report.record(f"{name}.speedup", speedup, "times", note="over one tuned AdamW worker")


def measure_long_rounds(report: Report, lab: Lab) -> None:
    """Swarms train at the preset's rate and at a lone AdamW worker's. One guest also uses Muon at its best rate."""
    adamw = make_adamw_curve(lab, SPIKING)
    muon = make_muon_curve(lab)

    def measure(run: SwarmRun, target: float | None) -> float:
        report.begin(run.name)
        result = lab.measure_swarm(run)
        report.record(f"{run.name}.loss", result["loss"], BPB, note=f"at the rate {run.preset.train.learning_rate}")
        over_adamw = compute_speedup(result, adamw)
        over_muon = compute_speedup(result, muon)
        note = f"over the better of the lone workers: {over_adamw:.2f} over AdamW, and {over_muon:.2f} over Muon"
        report.at_least(f"{run.name}.speedup", min(over_adamw, over_muon), "times", target=target, note=note)
        report_used(report, run.name, result)
        return min(over_adamw, over_muon)

    def measure_both_rates(run: SwarmRun) -> list[float]:
        target = LONG_ROUNDS_TARGETS[run.workers]
        return [measure(at_rate(run, LONE_RATE, "lone_rate"), target), measure(run, target)]

    guest = SwarmRun(setup=LONG_ROUNDS, workers=1)
    measure_both_rates(guest)
    (best,) = (point.setting for point in muon.points if point.num_tokens == LONG_ROUNDS.worker_tokens)
    measure(
        replace(guest, overrides={**MUON, **best.to_overrides(guest.preset.train)}, label="muon"),
        LONG_ROUNDS_TARGETS[1],
    )
    swarm = SwarmRun(setup=LONG_ROUNDS, workers=16)
    speedups = [*measure_both_rates(swarm), measure(at_rate(swarm, LONE_RATE / 2, "half_rate"), None)]
    note = "the worst of those three rates, over the best. The preset's is more than twice the lone worker's"
    report.at_least("rate_tolerance", min(speedups) / max(speedups), "", target=MIN_RATE_TOLERANCE, note=note)
    report_curve(report, "muon", SPIKING, muon)


def at_rate(run: SwarmRun, learning_rate: float, label: str) -> SwarmRun:
    return replace(run, overrides={"train.learning_rate": learning_rate}, label=label)


def measure_extremes(report: Report, lab: Lab) -> None:
    """A swarm that has diverged is no better than one of its guests would be alone."""
    for run in EXTREMES:
        name = f"{run.setup.name}.{run.name}"
        report.begin(name)
        alone = lab.measure_alone(run.setup, run.setup.worker_tokens, {})["loss"]
        result = lab.measure_swarm(run)
        report.at_most(f"{name}.loss", result["loss"], BPB, target=alone, note="the target is one of them alone")
        report_used(report, name, result)


def measure_large(report: Report, lab: Lab) -> None:
    curve = make_lone_curve(lab, LARGE, 2 * LARGE.worker_tokens, Setting(batch_size=8, lr_exponent=1), MUON)
    report_swarm(report, lab, SwarmRun(setup=LARGE, workers=8), curve, "Muon")
    report_curve(report, "muon", LARGE, curve)


def measure_gpu(report: Report, lab: Lab) -> None:
    if not torch.cuda.is_available():
        raise SystemExit("The part `gpu` needs an NVIDIA card. The part `large` is its stand-in for a CPU.")
    lab = replace(lab, device="cuda")
    curve = make_lone_curve(lab, GPU, 4 * GPU.worker_tokens, Setting(batch_size=32), MUON)
    report_swarm(report, lab, SwarmRun(setup=GPU, workers=32), curve, "Muon")
    report_curve(report, "muon", GPU, curve)


def measure_late(setup: Setup, report: Report, lab: Lab) -> None:
    run = replace(get_largest_swarm(setup), fragments=1, delay=WHOLE_MODEL_DELAY, label="late")
    report_swarm(report, lab, run, make_adamw_curve(lab, setup))


def measure_crowd(report: Report, lab: Lab) -> None:
    run = SwarmRun(setup=replace(SPIKING, rounds=120), workers=128)
    report_swarm(report, lab, run, make_adamw_curve(lab, SPIKING))


def train_with_adafactor(lab: Lab, run: SwarmRun, num_workers: int) -> Result:
    train = partial(lab.train_swarm, run, num_adafactor_workers=num_workers)
    return lab.measure(f"{run.setup.name}.{run.name}_adafactor{num_workers}", run.describe(), train)


def measure_small_cards(run: SwarmRun, report: Report, lab: Lab) -> None:
    """Of the settings that save memory, only the optimizer changes what a guest computes."""
    curve = make_adamw_curve(lab, TRANSFORMER)
    speedups = {}
    for name, num_workers in (("none", 0), ("all", run.workers), ("half", run.workers // 2)):
        report.begin(name)
        result = train_with_adafactor(lab, run, num_workers)
        report.record(f"{name}.loss", result["loss"], BPB, note=f"{num_workers} of {run.workers} guests use Adafactor")
        speedups[name] = compute_speedup(result, curve)
        report.record(f"{name}.speedup", speedups[name], "times", note="over one tuned AdamW worker")
        report_used(report, name, result)
    for name in ("all", "half"):
        kept_percent = 100 * speedups[name] / speedups["none"]
        report.at_least(f"{name}.kept", kept_percent, "%", target=MIN_ADAFACTOR_PERCENT, note="of the speedup")


PARTS: dict[str, Callable[[Report, Lab], None]] = {
    "short": measure_short,
    "short.peers": partial(measure_peers, SHORT),
    "short.late": partial(measure_late, SHORT),
    "spiking": partial(measure_long, SPIKING),
    "spiking.seeds": measure_short_seeds,
    "spiking.crowd": measure_crowd,
    "spiking.peers": partial(measure_peers, SPIKING),
    "spiking.late": partial(measure_late, SPIKING),
    "long_rounds": measure_long_rounds,
    "long_rounds.seeds": measure_long_seeds,
    "extremes": measure_extremes,
    "large": measure_large,
    "transformer": partial(measure_long, TRANSFORMER),
    "small_cards": partial(measure_small_cards, TRANSFORMER_FEW_ROUNDS),
    "processes": measure_processes,
    "gpu": measure_gpu,
}


def run_part(measure: Callable[[Report, Lab], None], report: Report) -> None:
    measure(report, Lab(report.arguments.books, report.arguments.rerun))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--books", type=Path, default=Path("build/data/books"), help="the folder with the books")
    add_rerun_option(parser)
    exit_code = run_parts(__file__, parser, {name: partial(run_part, measure) for name, measure in PARTS.items()})
    if "--commit" in sys.argv:
        plot_speedups(RESULTS / "speedup.svg")
    return exit_code
