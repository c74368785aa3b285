"""Time checkpoint merges against disk speed, crdt-merge and mergekit, and check the merge laws.

All parts run by default:

    shape       two checkpoints of 12.2 GiB, against cat and cp (needs 40 GB of disk)
    memory      peak memory with 2 and with 8 inputs
    side        whole processes on 400 MB and 3 GB pairs, side by side with crdt-merge 0.11.0 and mergekit 0.1.5
    dense       a dense 3 GB pair in bfloat16, also with merge weights, against mergekit
    in_process  merge time excluding imports, against mergekit's in-memory API
    methods     sign-elect and trimmed-mean against active-mean
    laws        commutativity, idempotence, associativity and numerical error

The other tools are installed under --work-dir on first use. The benchmark reads /proc, so it needs Linux, and the
machine should be idle. The results file is named after the CPU's fastest instruction set.
"""

from __future__ import annotations

import argparse
import signal
import sys
from pathlib import Path

from benchmarks import ROOT
from benchmarks.common.report import Report
from benchmarks.merge.parts.dense import measure_dense
from benchmarks.merge.parts.flat_memory import measure_memory
from benchmarks.merge.parts.full_size import measure_full_size
from benchmarks.merge.parts.in_process import measure_in_process
from benchmarks.merge.parts.laws import measure_laws
from benchmarks.merge.parts.methods import measure_methods
from benchmarks.merge.parts.side_by_side import measure_side_by_side
from benchmarks.merge.support.competitors import Competitors
from benchmarks.merge.support.context import Context, ResumableReport
from spikemesh.kernels.dispatch import instruction_set

PARTS = {
    "shape": measure_full_size,
    "memory": measure_memory,
    "side": measure_side_by_side,
    "dense": measure_dense,
    "in_process": measure_in_process,
    "methods": measure_methods,
    "laws": measure_laws,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=PARTS, nargs="+", default=list(PARTS), metavar="PART")
    parser.add_argument("--rounds", type=int, default=5, help="timed repetitions (default: 5)")
    parser.add_argument("--resume", action="store_true", help="reuse the parts that an earlier run finished")
    parser.add_argument(
        "--work-dir", type=Path, default=ROOT / "build" / "merging", help="scratch folder (default: build/merging)"
    )
    report = Report(__file__, parser=parser, instruction_set=instruction_set)
    # Turn SIGTERM into SystemExit, so that the running subprocess is killed too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    arguments = report.arguments
    work_dir = arguments.work_dir.resolve()
    context = Context(work_dir=work_dir, rounds=arguments.rounds, competitors=Competitors(work_dir / "peers"))
    resumable = ResumableReport(report, work_dir / "measured")
    for name in arguments.only:
        resumable.run_part(name, lambda name=name: PARTS[name](resumable, context), resume=arguments.resume)
    return report.finish()
