"""Train and run the `1b` preset: speed, GPU memory, and a swarm of real processes.

The benchmark has three parts, and saves each as its own result file:

    speed       The time of a matrix product, of a training step and of generation, on one core. 3 minutes.
    device      GPU memory at 8 x 512 tokens, from counting live tensors on the `meta` device. 3 minutes.
    swarm       Two volunteers, one of them killed, and a late peer that does not train. About 40 minutes.

`swarm` needs 20 GB of memory, 25 GB of disk and the Debian package `anarchism`. No part runs on a GPU: use
`spikemesh doctor --bench` for that. With `--preset`, a smaller model can check that the benchmark works.
`ten_billion` measures the memory, the folder and the model files of one volunteer.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
from pathlib import Path

from benchmarks.common.report import Report
from benchmarks.model.support.billion_speed import measure_speed
from benchmarks.model.support.billion_swarm import measure_swarm
from benchmarks.model.support.device_memory import report_device_memory
from spikemesh.lm.plan.size import estimate_size
from spikemesh.lm.presets import load_preset
from spikemesh.utils.files.capacity import check_space

PARTS = "speed", "device", "swarm"


def run_part(report: Report, part: str) -> None:
    preset = report.arguments.preset
    if part == "speed":
        measure_speed(report, preset)
    elif part == "device":
        report_device_memory(report, preset, micro_batch=8, target_bytes=8e9)
    else:
        run_swarm(report, preset)


def run_swarm(report: Report, preset: str) -> None:
    needed_bytes = 4 * estimate_size(load_preset(preset)).folder_bytes
    check_space(Path(tempfile.gettempdir()), needed_bytes)
    root = Path(tempfile.mkdtemp(prefix="billion-"))
    print(f"working in {root}, which is kept if the benchmark fails", file=sys.stderr)
    measure_swarm(report, root, preset, report.arguments.rounds)
    shutil.rmtree(root)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--part", choices=PARTS, help="run only this part")
    parser.add_argument("--preset", default="1b", help="default: 1b")
    parser.add_argument("--rounds", type=int, default=6, help="the swarm's budget, per volunteer (default: 6)")
    only = parser.parse_known_args()[0].part
    code = 0
    for part in (only,) if only else PARTS:
        report = Report(__file__, parser=argparse.ArgumentParser(parents=[parser], add_help=False))
        run_part(report, part)
        code |= report.finish(part)
    return code
