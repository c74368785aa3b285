"""Play a public run from an empty folder to an exported model, with only the commands of the organizer's guide.

Two sealers and seven guests are real processes in an emulated network. The guests are behind NATs, and type only the
two commands on the run's page. One runs under Wine, one is slow, one attacks, and three come or go. The run meets a
partition and an outage of its data server, and gets a larger budget.

    short   Train `nano` for ten minutes on two cores, and compare it with centralized training, which is cached.
    full    Train `storybook` on its whole budget.
    clean   The same without the attack, the departures, the outage and the partition.

The first rehearsal also builds the wheels and installs them eight times, which takes 15 minutes and 15 GB in
build/rehearsal. The logs, the page and the exported models stay in build/rehearsal/VERSION. It needs root, iproute2,
nftables, micromamba, and the packages that `make test-windows` asks for.
"""

from __future__ import annotations

import argparse
import multiprocessing
import shutil
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from benchmarks import ROOT
from benchmarks.common.cache import Rerun, add_rerun_option, describe_training, load_or_measure
from benchmarks.common.corpora import Stories
from benchmarks.common.report import Report
from benchmarks.model.ladder_parts.lab import BPB
from benchmarks.swarm.rehearsal_parts.baseline import train_centralized
from benchmarks.swarm.rehearsal_parts.installer import serve_installer
from benchmarks.swarm.rehearsal_parts.script import Plan, Rehearsal
from benchmarks.swarm.rehearsal_parts.world import Crowd
from spikemesh.lm.presets import load_preset
from spikemesh.models.evaluation import evaluate
from spikemesh.utils.system.process import treat_termination_as_interrupt
from testbed.network.lab import find_missing_requirement

CACHE = ROOT / "build" / "rehearsal"
SHORT_TOKENS = 2_000_000
SHORT_ROUND_S = 8.0
LONG_ROUND_S = 60.0
"""The default rounds would leave each guest only a few steps, because all nodes share one small machine."""
BATCH_FACTORS = (1, 4)
"""The baseline gets the better of these multiples of a worker's batch."""
TARGET_RATIO = 1.06


def make_plan(version: str, stories: Path) -> Plan:
    if version == "short":
        return Plan(preset="nano", round_s=SHORT_ROUND_S, num_tokens=SHORT_TOKENS, stories=stories)
    config = load_preset("storybook").train
    return Plan(
        preset="storybook",
        round_s=LONG_ROUND_S,
        num_tokens=config.budget_tokens,
        stories=stories,
        has_faults=version == "full",
    )


def play(report: Report, plan: Plan, output: Path) -> None:
    shutil.rmtree(output, ignore_errors=True)
    output.mkdir(parents=True)
    with ExitStack() as stack:
        host = stack.enter_context(serve_installer(CACHE))
        start_s = time.monotonic()
        world = Crowd(stack, CACHE, output, [plan.stories / "train.jsonl.gz", plan.stories / "valid.jsonl.gz"])
        rehearsal = Rehearsal(world, plan, host)
        rehearsal.play()
        duration_s = time.monotonic() - start_s - rehearsal.install_s

    final = rehearsal.final
    server = final["server"]
    digests = {stats.digest for stats in final.values()}
    report.at_most("digests", len(digests), "digests", target=1, note=f"among {', '.join(final)}")
    report.record("duration", duration_s / 60, "minutes", note="from the plan to the export, without installing")
    report.record("tokens", server.num_tokens, "tokens", note=f"in {server.num_trained_updates} updates")
    report.record("averaged", server.num_averaged, "pools", note=f"of {server.num_pools}, because of the partition")
    for name, stats in final.items():
        if stats.guest is not None:
            note = f"{stats.guest.num_unused} of {stats.guest.num_submitted} were not used"
            report.at_least(f"credit.{name}", stats.guest.num_credited_updates, "updates", target=1, note=note)
    for point in server.validation_curve:
        report.record(f"validation.{point.num_tokens}", point.bits_per_byte, BPB, note="as signed by a sealer")


def measure_centralized(plan: Plan, run: Path, rerun: Rerun) -> list[float]:
    """Return the test loss for each of `BATCH_FACTORS`."""

    def measure() -> dict[str, list[float]]:
        with ProcessPoolExecutor(mp_context=multiprocessing.get_context("spawn")) as pool:
            losses = pool.map(partial(train_centralized, run, plan.stories, plan.num_tokens), BATCH_FACTORS)
            return {"bits_per_byte": list(losses)}

    preset = load_preset(plan.preset)
    inputs = {"model": preset.model.to_dict(), "train": describe_training(preset.train)}
    inputs |= {"num_tokens": plan.num_tokens, "batch_factors": BATCH_FACTORS}
    return load_or_measure("rehearsal", "centralized", inputs, measure, rerun=rerun)["bits_per_byte"]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("version", nargs="?", choices=("short", "full", "clean"), default="short")
    parser.add_argument("--stories", type=Path, default=Path("build/data/tinystories"), help="default: %(default)s")
    add_rerun_option(parser)
    report = Report(__file__, parser=parser, silent=True)
    arguments = report.arguments
    missing = find_missing_requirement()
    if missing is not None:
        sys.exit(f"The rehearsal cannot run, because this machine {missing}.")
    try:
        Stories(arguments.stories).read("train")
    except ValueError as error:
        parser.error(str(error))
    treat_termination_as_interrupt()  # The emulated network and its processes are then removed.

    plan = make_plan(arguments.version, arguments.stories.resolve())
    output = CACHE / arguments.version
    play(report, plan, output)
    loss = evaluate(output / "run", plan.stories / "test.jsonl.gz").bits_per_byte
    report.record("loss", loss, BPB, note=f"test split; `{plan.preset}`")
    if arguments.version == "short":
        baselines = measure_centralized(plan, output / "run", arguments.rerun)
        trials = [f"{other:.4f} with {factor} times" for factor, other in zip(BATCH_FACTORS, baselines, strict=True)]
        report.record("loss.centralized", min(baselines), BPB, note=f"the best of {' and '.join(trials)} the batch")
        report.at_most("ratio", loss / min(baselines), "times", target=TARGET_RATIO, note="the swarm's loss / that")
    return report.finish(arguments.version)
