"""Check that peak memory barely grows from two to eight inputs of 1 GB."""

from __future__ import annotations

from benchmarks.merge.support import checkpoints, ours
from benchmarks.merge.support.context import Context, ResumableReport, remove
from benchmarks.merge.support.meter import alternate, compute_median, warm_memory, warm_page_cache

SLACK_BYTES = 32e6
INPUT_BYTES = 1_000_000_000


def measure_memory(report: ResumableReport, context: Context, *, scale: int = 1) -> None:
    entries = checkpoints.list_square_layers(INPUT_BYTES // scale)
    with context.scratch_folder("memory", 10 * INPUT_BYTES // scale) as folder:
        paths = [checkpoints.write(folder / f"{n}.safetensors", entries, value_seed=n, mask_seed=n) for n in range(8)]
        out = folder / "out.safetensors"

        def prepare() -> None:
            remove(out)
            warm_page_cache(*paths)
            warm_memory(4 << 30)

        jobs = {f"inputs_{n}": lambda n=n: ours.merge(paths[:n], out) for n in (2, 8)}
        costs = {name: compute_median(runs) for name, runs in alternate(jobs, context.rounds, prepare).items()}
    note = f"inputs of {INPUT_BYTES // scale / 1e9:g} GB, in the page cache; median of {context.rounds}"
    for name, run in costs.items():
        report.record_costs(f"memory.{name}", run, note)
    peak_of_2 = costs["inputs_2"].peak_bytes
    peak_of_8 = costs["inputs_8"].peak_bytes
    target = 1.25 * peak_of_2 + SLACK_BYTES
    note = f"1.25 times the peak with 2 inputs ({peak_of_2 / 1e6:.0f} MB), plus {SLACK_BYTES / 1e6:.0f} MB"
    report.at_most("memory.peak_with_8_inputs", peak_of_8, "bytes, private", target=target, note=note)
