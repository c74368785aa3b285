"""Compare `spikemesh.merge` with mergekit's in-memory API on a 400 MB pair, excluding import time.

Each side is timed in a new process, after its imports and a warm-up merge of a tiny pair. spikemesh reads, validates,
merges, hashes and writes. mergekit neither validates nor hashes, and is timed twice: after reading and merging, and
again after writing. The targets apply to both times.
"""

from __future__ import annotations

import statistics

from benchmarks.merge.support import checkpoints, ours
from benchmarks.merge.support.context import Context, ResumableReport, remove
from benchmarks.merge.support.meter import alternate, parse_output, warm_memory, warm_page_cache


def measure_in_process(report: ResumableReport, context: Context, *, scale: int = 1) -> None:
    context.competitors.install()
    with context.scratch_folder("in_process", 2_500_000_000 // scale) as folder:
        entries = checkpoints.list_square_layers(400_000_000 // scale)
        tiny_entries = checkpoints.list_square_layers(100_000, 2)
        pair = [checkpoints.write(folder / f"{n}.safetensors", entries, value_seed=n, mask_seed=n) for n in (1, 2)]
        tiny = [
            checkpoints.write(folder / f"tiny-{n}.safetensors", tiny_entries, value_seed=n, mask_seed=n) for n in (1, 2)
        ]
        out = folder / "out.safetensors"

        def prepare() -> None:
            remove(out)
            warm_page_cache(*pair, *tiny)
            warm_memory(3 << 30)

        jobs = {
            "ours": lambda: ours.merge_in_process(pair, out, tiny),
            "mergekit": lambda: context.competitors.mergekit_in_memory(pair, out, tiny),
        }
        runs = alternate(jobs, context.rounds, prepare)
    laps = {name: [parse_output(run) for run in tool_runs] for name, tool_runs in runs.items()}
    cost = {
        (name, lap, key): statistics.median(run[lap][key] for run in laps[name])
        for name, lap in (("ours", "written"), ("mergekit", "merged"), ("mergekit", "written"))
        for key in ("wall_s", "cpu_s")
    }
    note = f"median of {context.rounds} alternating processes; files in the page cache"
    for (name, lap, key), value in cost.items():
        report.record(f"in_process.{name}.{lap}.{key[:-2]}", value, "s" if key == "wall_s" else "CPU-s", note=note)
    for key in ("wall_s", "cpu_s"):
        ours_s, written_s, unwritten_s = (
            cost[name, lap, key] for name, lap in (("ours", "written"), ("mergekit", "written"), ("mergekit", "merged"))
        )
        note = f"mergekit with writing: {written_s:.3g} s; ours: {ours_s:.3g} s"
        report.at_most(f"in_process.times_mergekit.{key[:-2]}", ours_s / written_s, "ratio", target=1, note=note)
        note = f"mergekit without writing: {unwritten_s:.3g} s; ours with writing: {ours_s:.3g} s"
        report.at_most(
            f"in_process.times_mergekit_unwritten.{key[:-2]}", ours_s / unwritten_s, "ratio", target=1, note=note
        )
