"""Run `spikemesh demo` end to end, and compare the merged model with its baselines.

Each demo starts three members and a guest, kills a member with SIGKILL, and lets another join late. The wall time is
that of the default demo, with its dashboard. `--compare` then trains two baselines: a centralized run on as many tokens
as the whole swarm, and a single worker on as many as the busiest volunteer. Each seed takes about eight minutes on two
cores.
"""

from __future__ import annotations

import argparse
import json
import math
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.common.report import Report
from spikemesh.lm.presets import DEFAULT_PRESET
from spikemesh.ui.demo.swarm import NUM_FIRST_WORKERS

MAX_LOSS_BPB = 1.52
MAX_MEAN_LOSS_BPB = 1.486
"""The mean loss of two seeds when the model still read bytes. With tokens, it must be no higher."""
MAX_WORKER_BYTES = 1_081_344
"""The training bytes of the busiest worker at commit 3c2b780f. The loss target applies to four times as many."""


def run_demo(folder: Path, *options: str) -> tuple[dict[str, Any], float]:
    """Run the demo in a subprocess. Return its report and its wall time in seconds."""
    start_s = time.monotonic()
    command = [sys.executable, "-m", "spikemesh", "demo", "--folder", str(folder), *options]
    subprocess.run(command, check=True, stdout=sys.stderr)
    return json.loads((folder / "report.json").read_text()), time.monotonic() - start_s


def measure_seed(report: Report, folder: Path, seed: int) -> dict[str, Any]:
    """Time the default demo, and return its report after adding the baselines."""
    options = ["--preset", report.arguments.preset, "--seed", str(seed)]
    run, wall_s = run_demo(folder, *options)
    note = f"from start to report, without the baselines; {run['num_updates']} updates"
    report.at_most(f"seed{seed}.wall_seconds", wall_s, "s", target=240, note=note)
    run, compare_s = run_demo(folder, *options, "--compare")
    report.record(f"seed{seed}.compare_seconds", compare_s, "s", note="both baselines")
    return run


def report_demo(report: Report, name: str, run: dict[str, Any]) -> None:
    """Report the results of one demo."""
    volunteers = run["workers"]
    merged = run["loss_nats"]
    nats = "nats per byte"
    per_parameter = "bytes per parameter"
    digests = {volunteer["digest"] for volunteer in volunteers}
    report.at_most(f"{name}.different_digests", len(digests), "digests", target=1, note=f"{len(volunteers)} volunteers")
    [guest] = [volunteer for volunteer in volunteers if volunteer["role"] == "guest"]
    report.record(f"{name}.guest_updates", guest["num_updates"], "updates", note=f"used, of {guest['num_rounds']}")
    is_default = report.arguments.preset == DEFAULT_PRESET
    worker_bytes = [volunteer["num_bytes"] for volunteer in volunteers]
    note = f"all volunteers, who share one budget; the busiest has {max(worker_bytes):,}"
    max_bytes = NUM_FIRST_WORKERS * MAX_WORKER_BYTES if is_default else None
    report.at_most(f"{name}.training_bytes", sum(worker_bytes), "bytes", target=max_bytes, note=note)
    target = MAX_LOSS_BPB * math.log(2) if is_default else 2.0
    report.at_most(f"{name}.loss.merged", merged, nats, target=target, note=f"bigram: {run['bigram_loss_nats']:.3f}")
    for kind, baseline in run["baselines"].items():
        note = f"{baseline['num_tokens']:,} tokens, {baseline['num_bytes']:,} bytes"
        report.record(f"{name}.loss.{kind}", baseline["loss_nats"], nats, note=note)
    single, centralized = (run["baselines"][kind]["loss_nats"] for kind in ("single_worker", "centralized"))
    report.at_least(f"{name}.gain", single - merged, nats, target=0.08, note="over the single-worker baseline")
    report.at_least(
        f"{name}.gap_closed",
        (single - merged) / (single - centralized),
        "fraction",
        target=0.6,
        note="from the single-worker to the centralized baseline",
    )
    report.record(f"{name}.wire.encoded", run["encoded_bytes_per_parameter"], per_parameter, note="fp32: 4")
    transport = run["transport_bytes_per_parameter"]
    report.at_most(f"{name}.wire.transport", transport, f"{per_parameter} and receiver", target=0.4, note="fp32: 4")
    peak_bytes = max(volunteer["peak_rss_bytes"] for volunteer in volunteers)
    report.at_most(f"{name}.peak_rss", peak_bytes, "bytes", target=1.5e9, note="the largest volunteer")
    report.record(f"{name}.num_parameters", run["num_parameters"], "trainable parameters", note="")
    report.record(f"{name}.density", run["density"], "fraction", note="of the block-sparse matrices")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1])
    parser.add_argument("--preset", default=DEFAULT_PRESET)
    report = Report(__file__, parser=parser)
    merged = centralized = 0.0
    with tempfile.TemporaryDirectory() as temp_dir:
        for seed in report.arguments.seeds:
            run = measure_seed(report, Path(temp_dir) / f"seed-{seed}", seed)
            report_demo(report, f"seed{seed}", run)
            merged += run["loss_nats"]
            centralized += run["baselines"]["centralized"]["loss_nats"]
    mean_bpb = merged / len(report.arguments.seeds) / math.log(2)
    target = MAX_MEAN_LOSS_BPB if report.arguments.preset == DEFAULT_PRESET else None
    report.at_most("mean_loss", mean_bpb, "bits per byte", target=target, note="of the merged models")
    report.at_most(
        "loss_ratio",
        merged / centralized,
        "times",
        target=1.03,
        note="relative to the centralized baseline, mean of the seeds",
    )
    return report.finish()
