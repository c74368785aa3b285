"""Train and run the `1b` preset: speed, memory, file sizes, and a swarm of real processes.

The benchmark has four parts, and saves each as its own result file:

    speed       Blocks against random masks on one core: a projection, a training step and generation. 5 minutes.
    device      GPU memory at 8 x 512 bytes, from counting live tensors on the `meta` device. 3 minutes.
    volunteer   Memory and disk of a real volunteer, model files, `generate`, and the estimates of `inspect`. 8 minutes.
    swarm       Two volunteers, one of them killed, and a late peer that does not train. 45 minutes of training.

`swarm` needs 20 GB of memory, 25 GB of disk and the Debian package `anarchism`. No part runs on a GPU: use
`spikemesh bench` for that. With `--preset` and `--minutes`, a smaller model can check that the benchmark works.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
from pathlib import Path

from benchmarks.common.report import Report
from benchmarks.model.support.billion_processes import measure_swarm, measure_volunteer
from benchmarks.model.support.billion_speed import measure_speed
from benchmarks.model.support.meta_device import step_on_meta
from spikemesh.files.capacity import check_space
from spikemesh.run.config.presets import load_preset
from spikemesh.run.size import estimate_size
from spikemesh.train import DevicePlan

PARTS = "speed", "device", "volunteer", "swarm"


def measure_device(report: Report, preset: str) -> None:
    config, train_config, _ = load_preset(preset, {"train.batch_size": 8, "train.seq_len": 512})
    for name, checkpointing in (("memory", False), ("memory.checkpointing", True)):
        plan = DevicePlan(device="meta", precision="fp16", micro_batch=8, checkpointing=checkpointing)
        peak_bytes, estimate = step_on_meta(config, train_config, plan), plan.estimate_bytes(config.graph, train_config)
        report.at_most(
            name, peak_bytes, "bytes", target=8e9, note=f"8 x 512 bytes, plain torch; {plan}; not a real GPU"
        )
        note = f"the trainer's estimate is {estimate:,} bytes"
        report.at_most(f"{name}.estimate_error", abs(estimate / peak_bytes - 1), "of measured", target=0.25, note=note)


def run_part(report: Report, part: str) -> None:
    preset = report.arguments.preset
    if part in ("speed", "device"):
        (measure_speed if part == "speed" else measure_device)(report, preset)
        return
    needed_bytes = (4 if part == "swarm" else 2) * estimate_size(*load_preset(preset)).folder_bytes
    check_space(Path(tempfile.gettempdir()), needed_bytes)
    root = Path(tempfile.mkdtemp(prefix="billion-"))
    print(f"working in {root}, which is kept if the benchmark fails", file=sys.stderr)
    if part == "swarm":
        measure_swarm(report, root, preset, 60 * report.arguments.minutes)
    else:
        measure_volunteer(report, root, preset)
    shutil.rmtree(root)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--part", choices=PARTS, help="run only this part")
    parser.add_argument("--preset", default="1b", help="a block-sparse preset")
    parser.add_argument("--minutes", type=float, default=45, help="how long the swarm trains")
    only, code = parser.parse_known_args()[0].part, 0
    for part in (only,) if only else PARTS:
        report = Report(__file__, parser=argparse.ArgumentParser(parents=[parser], add_help=False))
        run_part(report, part)
        code |= report.finish(part)
    return code
