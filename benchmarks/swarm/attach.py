"""Measure `spikemesh.attach` with real processes: the quality of its models, and its cost to the training loop.

The parts are:

    examples   each example with several workers on different shards, one of them killed, against one worker alone
    diloco     a small transformer with four workers and default settings, against synchronous, uncompressed DiLoCo
    overhead   a full fine-tune of distilgpt2 with two workers: how long the loop is blocked, and the extra memory
    ranks      two gloo ranks under DDP and FSDP2, against one process with the whole batch

Only `overhead` needs an idle machine. It and the LoRA example download distilgpt2, and `diloco` needs `dict-gcide`.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import torch

import spikemesh
from benchmarks.common.cache import add_rerun_option, load_or_measure
from benchmarks.common.report import Report
from benchmarks.swarm.support import attached_ranks, attached_transformer
from benchmarks.swarm.support.attached_scripts import EXAMPLES, ROOT, count_added_lines, run_workers

EXAMPLE_STEPS = {"snntorch_digits": 600, "spikingjelly_digits": 600, "transformer": 1000, "lora_trainer": 150}
DILOCO_WORKERS = 4
DILOCO_STEPS = 1200
DILOCO_SETTINGS = ((1.0, 0.3), (0.8, 0.6), (0.7, 0.9))
"""Pairs of an outer learning rate and a Nesterov momentum. The last is the paper's."""
OVERHEAD_ROUNDS = 3
SYNC_EVERY = 50
GPT2_SCRIPT = Path(attached_ranks.__file__).with_name("attached_gpt2.py")
NATS = "nats per byte"


def measure_examples(report: Report, root: Path) -> None:
    for name, script in EXAMPLES.items():
        report.begin(name)
        steps = EXAMPLE_STEPS[name]
        count = 2 if name == "lora_trainer" else 3
        together = run_workers(script, root / name, num_workers=count, num_steps=steps, kill_after_updates=2)
        (alone,) = run_workers(script, root / f"{name}-alone", num_workers=1, num_steps=steps, num_shards=count)
        note = f"{count} workers, {steps} steps each"
        report.at_most(f"{name}.added_lines", count_added_lines(script), "lines", target=3, note="")
        report.at_most(f"{name}.digests", len({outcome.digest for outcome in together}), "digests", target=1, note=note)
        report.record(f"{name}.loss.alone", alone.loss, "nats", note="the first worker's shard")
        worst = max(outcome.loss for outcome in together)
        report.at_most(f"{name}.loss.together", worst, "nats", target=alone.loss, note="the worst worker")


def measure_diloco(report: Report, root: Path) -> None:
    report.begin("attach")
    script = Path(attached_transformer.__file__)
    loss = run_workers(script, root, num_workers=DILOCO_WORKERS, num_steps=DILOCO_STEPS)[0].loss
    report.record("attach.loss", loss, NATS, note=f"{DILOCO_WORKERS} workers, {DILOCO_STEPS} steps each")
    run = spikemesh.open(root / "worker-0")
    sizes = [entry.num_bytes for entry in run.log()]
    ratio = 4 * run.statistics().num_parameters * len(sizes) / sum(sizes)
    report.at_least("attach.compression", ratio, "times", target=15, note="including the dense last updates")
    best = min(_run_diloco(report, *setting) for setting in DILOCO_SETTINGS)
    report.at_most("attach.cost", loss / best - 1, "fraction", target=0.01, note="loss above the best DiLoCo")


def _run_diloco(report: Report, outer_lr: float, momentum: float) -> float:
    name = f"diloco.lr{outer_lr:g}_momentum{momentum:g}"
    report.begin(name)

    def train() -> dict[str, float]:
        torch.set_num_threads(1)
        model = attached_transformer.train_diloco(DILOCO_WORKERS, DILOCO_STEPS, outer_lr, momentum)
        return {"loss": round(attached_transformer.compute_held_out_loss(model), 4)}

    inputs = {"workers": DILOCO_WORKERS, "steps": DILOCO_STEPS}
    loss = load_or_measure("attach", name, inputs, train, rerun=report.arguments.rerun)["loss"]
    report.record(f"{name}.loss", loss, NATS, note="")
    return loss


def measure_overhead(report: Report, root: Path) -> None:
    report.begin("without attach")
    command = [sys.executable, str(GPT2_SCRIPT), "none", "--steps", "5"]
    plain = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE, cwd=ROOT).stdout)
    report.begin("with attach")
    num_steps = OVERHEAD_ROUNDS * SYNC_EVERY + SYNC_EVERY // 2  # The last half round receives the last updates.
    results = [json.loads(done.output) for done in run_workers(GPT2_SCRIPT, root, num_workers=2, num_steps=num_steps)]
    rounds = [
        sum(result["blocked_s"][start : start + SYNC_EVERY])
        for result in results
        for start in range(SYNC_EVERY // 2, num_steps, SYNC_EVERY)
    ]
    report.at_most("blocked_per_round", max(rounds), "s", target=3.0, note=f"the worst of {len(rounds)} rounds")
    share = max(sum(result["blocked_s"]) / result["loop_s"] for result in results)
    report.record("blocked_share", share, "fraction", note="of the loop's time, with one core per worker")
    report.record("exit", max(result["exit_s"] for result in results), "s", note="includes waiting for the other")
    report.record("memory.plain", plain["peak_bytes"], "bytes", note=f"{plain['num_parameters']:,} parameters")
    for name, key in {"loop": "loop_peak_bytes", "exit": "peak_bytes"}.items():
        extra = max(result[key] for result in results) - plain["peak_bytes"]
        report.record(f"memory.extra.{name}", extra, "bytes", note="peak")
        report.record(f"memory.extra.{name}.per_parameter", extra / plain["num_parameters"], "bytes", note="")


def measure_ranks(report: Report, root: Path) -> None:
    expected = attached_ranks.train("single", root / "single")[0]["local_updates"][0]
    for mode in ("ddp", "fsdp2"):
        first, second = attached_ranks.train(mode, root / mode)
        error = float((first["local_updates"][0] - expected).norm() / expected.norm())
        report.at_most(f"{mode}.local_update_error", error, "fraction", target=1e-5, note="relative to its norm")
        num_different = int((first["weights"] != second["weights"]).sum())
        report.at_most(f"{mode}.different_weights", num_different, "weights", target=0, note="between ranks, any step")


PARTS: dict[str, Callable[[Report, Path], None]] = {
    "examples": measure_examples,
    "diloco": measure_diloco,
    "overhead": measure_overhead,
    "ranks": measure_ranks,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--part", choices=PARTS, action="append", help="run only this part; can be repeated")
    add_rerun_option(parser)
    exit_code = 0
    for part in parser.parse_known_args()[0].part or PARTS:
        report = Report(__file__, parser=argparse.ArgumentParser(parents=[parser], add_help=False))
        with tempfile.TemporaryDirectory() as root:
            PARTS[part](report, Path(root))
        exit_code |= report.finish(part)
    return exit_code
