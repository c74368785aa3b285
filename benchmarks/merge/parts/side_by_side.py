"""Compare whole processes of spikemesh, crdt-merge and mergekit on pairs of 400 MB and 3 GB.

Each file has 60 tensors and its own sparsity mask, and is in the page cache before each run. mergekit's `ties` with an
all-zero base and density 1 is its closest equivalent to our merge. Two lower bounds are measured too: `cp` of one
input, and `floor`, which also reads and hashes both inputs.
"""

from __future__ import annotations

import sys
from pathlib import Path

from benchmarks.common.report import Report
from benchmarks.merge.support import checkpoints, ours
from benchmarks.merge.support.competitors import SCRIPTS, Competitors
from benchmarks.merge.support.context import record_costs, remove, scratch_folder
from benchmarks.merge.support.meter import alternate, compute_median, measure, warm_memory, warm_page_cache

SIZES = {"400MB": 400_000_000, "3GB": 3_000_000_000}
OTHER_TOOLS = "crdt_merge", "crdt_merge_crdt", "mergekit_linear", "mergekit_ties"


def measure_side_by_side(report: Report) -> None:
    competitors = Competitors(report.arguments.work_dir.resolve() / "peers")
    for name, size in SIZES.items():
        with scratch_folder(report.arguments.work_dir, 6 * size + (1 << 30)) as folder:
            entries = checkpoints.list_square_layers(size)
            a, b = (checkpoints.write(folder / f"{n}.safetensors", entries, value_seed=n, mask_seed=n) for n in (1, 2))
            zero = checkpoints.write(folder / "zero.safetensors", entries, value_seed=0, mask_seed=None)
            _measure(report, competitors, name, [a, b], zero)


def _measure(report: Report, competitors: Competitors, size: str, pair: list[Path], zero: Path) -> None:
    out = zero.with_name("out.safetensors")

    def prepare() -> None:
        remove(out)
        warm_page_cache(*pair, zero)
        warm_memory(8 * pair[0].stat().st_size)

    jobs = {
        "ours": lambda: ours.merge(pair, out),
        "cp": lambda: measure(["cp", pair[0], out]),
        "floor": lambda: measure([sys.executable, SCRIPTS / "io_floor.py", out, *pair]),
        "crdt_merge": lambda: competitors.crdt_merge(pair, out),
        "crdt_merge_crdt": lambda: competitors.crdt_merge(pair, out, crdt=True),
        "mergekit_linear": lambda: competitors.mergekit(pair, out),
        "mergekit_ties": lambda: competitors.mergekit(pair, out, base=zero),
    }
    runs = alternate(jobs, report.arguments.rounds, prepare, may_fail=OTHER_TOOLS)
    costs = {name: compute_median(tool_runs) for name, tool_runs in runs.items()}
    note = f"whole process; median of {report.arguments.rounds} alternating runs; files in the page cache"
    for name, run in costs.items():
        record_costs(report, f"side.{size}.{name}", run, note)
    our_run = costs.pop("ours")
    copy = costs.pop("cp")
    floor = costs.pop("floor")
    report.record(
        f"side.{size}.times_floor", our_run.wall_s / floor.wall_s, "times", note="reading, hashing and writing"
    )
    report.record(f"side.{size}.times_cp", our_run.wall_s / copy.wall_s, "times", note="`cp` of one input")
    for name, run in costs.items():
        if not run.error:
            ratio = run.wall_s / our_run.wall_s
            note = f"{run.wall_s:.3g} s against our {our_run.wall_s:.3g} s"
            report.record(f"side.{size}.faster_than.{name}", ratio, "times", note=note)
