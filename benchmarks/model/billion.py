"""Train and run the largest presets on a CPU, and compare memory and disk with the planner's estimates.

    device      GPU memory of `sparse-1b` at 8 x 512 tokens, from counting live tensors on torch's `meta` device.
    device_10b  The same for `sparse-10b` at 1 x 512 tokens.
    1b          A volunteer trains three rounds and is killed once, a second node follows, and its model is exported.
    10b         The same with `sparse-10b`.
    dense_1b    A guest of `dense-1b` trains a round, and then an aggregator turns its signs into a better model.

`1b` and `10b` are private runs, and `readme_example` trains both presets in a public one. They need the Debian package
`anarchism`. The last three need Linux, and up to 22 GB of memory and 45 GB of disk. No part runs on a GPU: use
`spikemesh doctor --bench` for that. With `--preset`, a smaller model can check that the benchmark works.
"""

from __future__ import annotations

import argparse
import tempfile
from functools import partial
from pathlib import Path

from benchmarks.common.report import Report, run_parts
from benchmarks.model.support.billion_turns import run_turns
from benchmarks.model.support.billion_worker import Experiment
from benchmarks.model.support.processes import report_estimate
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import DevicePlan
from spikemesh.lm.train.memory import estimate_device_bytes
from testbed.memory_counter import count_peak_bytes


def run_device(report: Report, preset: str, micro_batch: int) -> None:
    """Report the peak of a step on `micro_batch` x 512 tokens, with and without checkpointing, and its estimate."""
    overrides = {"train.batch_size": micro_batch, "train.seq_len": 512}
    family, train_config, _ = load_preset(report.arguments.preset or preset, overrides)
    for name, checkpointing in (("memory", False), ("memory.checkpointing", True)):
        plan = DevicePlan(device="meta", precision="fp16", micro_batch=micro_batch, checkpointing=checkpointing)
        peak_bytes = count_peak_bytes(family, train_config, plan)
        report.record(
            name, peak_bytes, "bytes", note=f"{micro_batch} x 512 tokens, plain torch; {plan}; not a real GPU"
        )
        report_estimate(report, name, peak_bytes, estimate_device_bytes(family, train_config, plan))


def run_worker(report: Report, preset: str, weight_formats: list[str]) -> None:
    with tempfile.TemporaryDirectory(prefix="billion-") as root:
        experiment = Experiment(report, Path(root), report.arguments.preset or preset)
        experiment.measure_init()
        experiment.measure_run()
        files = {name: experiment.measure_file(name) for name in weight_formats}
        experiment.measure_loss(files["int4"])


PARTS = {
    "device": partial(run_device, preset="sparse-1b", micro_batch=8),
    "device_10b": partial(run_device, preset="sparse-10b", micro_batch=1),
    "1b": partial(run_worker, preset="sparse-1b", weight_formats=["float", "int8", "int4"]),
    "10b": partial(run_worker, preset="sparse-10b", weight_formats=["int4"]),
    "dense_1b": partial(run_turns, preset="dense-1b"),
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--preset", help="a preset to use instead of that of each part")
    return run_parts(__file__, parser, PARTS)
