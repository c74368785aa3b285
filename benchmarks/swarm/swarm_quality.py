"""Run `spikemesh demo` end to end, and compare the merged model with its baselines.

Each demo starts four volunteer processes, kills one with SIGKILL, and lets another join late. It then trains two
baselines for the same number of steps: a single worker, and a centralized run with four times the batch size. Each seed
takes about six minutes on two cores.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.common.report import Report
from spikemesh.run.config.presets import DEFAULT_PRESET


def run_demo(folder: Path, preset: str, seed: int) -> tuple[dict[str, Any], float]:
    """Run the demo in a subprocess. Return its report and its wall time in seconds."""
    start_s = time.monotonic()
    options = ["--full", "--preset", preset, "--folder", str(folder), "--seed", str(seed)]
    subprocess.run([sys.executable, "-m", "spikemesh", "demo", *options], check=True, stdout=sys.stderr)
    return json.loads((folder / "report.json").read_text()), time.monotonic() - start_s


def report_demo(report: Report, name: str, run: dict[str, Any], wall_s: float) -> None:
    """Report the results of one demo."""
    loss, wire = run["loss"], run["wire"]
    nats, per_parameter = "nats per byte", "bytes per parameter"
    digests = {node["digest"] for node in run["nodes"]}
    report.at_most(
        f"{name}.different_digests", len(digests), "digests", target=1, note=f"{len(run['nodes'])} volunteers"
    )
    target = 1.35 if report.arguments.preset == DEFAULT_PRESET else 2.0
    report.at_most(
        f"{name}.loss.merged", loss["merged_nats"], nats, target=target, note=f"bigram: {loss['bigram_nats']:.3f}"
    )
    report.record(
        f"{name}.loss.single_worker", loss["single_worker_nats"], nats, note="one volunteer alone, same steps"
    )
    report.record(f"{name}.loss.centralized", loss["centralized_nats"], nats, note="one run, four times the batch")
    report.at_least(
        f"{name}.gain",
        loss["single_worker_nats"] - loss["merged_nats"],
        nats,
        target=0.08,
        note="over the single-worker baseline",
    )
    report.at_least(
        f"{name}.gap_closed",
        loss["gap_closed"],
        "fraction",
        target=0.6,
        note="from the single-worker to the centralized baseline",
    )
    report.record(f"{name}.wire.encoded", wire["bytes_per_parameter"], per_parameter, note="fp32: 4")
    transport = wire["transport_bytes_per_parameter"]
    report.at_most(f"{name}.wire.transport", transport, f"{per_parameter} and receiver", target=0.4, note="fp32: 4")
    report.at_most(f"{name}.peak_rss", run["peak_rss_bytes"], "bytes", target=1.5e9, note="the largest volunteer")
    report.at_most(f"{name}.train_seconds", run["train_seconds"], "s", target=360, note="swarm and both baselines")
    report.at_most(f"{name}.wall_seconds", wall_s, "s", target=900, note="from start to report")
    report.record(f"{name}.num_parameters", run["num_parameters"], "trainable parameters", note="")
    report.record(f"{name}.density", run["density"], "fraction", note="nonzero weights in the masked tensors")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1])
    parser.add_argument("--preset", default=DEFAULT_PRESET)
    report = Report(__file__, parser=parser)
    losses = []
    with tempfile.TemporaryDirectory() as temp_dir:
        for seed in report.arguments.seeds:
            run, wall_s = run_demo(Path(temp_dir) / f"seed-{seed}", report.arguments.preset, seed)
            report_demo(report, f"seed{seed}", run, wall_s)
            losses.append(run["loss"])
    merged, centralized = (sum(loss[name] for loss in losses) for name in ("merged_nats", "centralized_nats"))
    report.at_most(
        "loss_ratio",
        merged / centralized,
        "times",
        target=1.03,
        note="relative to the centralized baseline, mean of the seeds",
    )
    return report.finish()
