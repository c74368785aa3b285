"""Time the merge methods that need all inputs at once against the active mean, on four inputs of 400 MB."""

from __future__ import annotations

from benchmarks.merge.support import checkpoints, ours
from benchmarks.merge.support.context import Context, ResumableReport, remove
from benchmarks.merge.support.meter import alternate, compute_median, warm_memory, warm_page_cache

METHODS = ("active-mean", "sign-elect", "trimmed-mean")


def measure_methods(report: ResumableReport, context: Context, *, scale: int = 1) -> None:
    with context.scratch_folder("methods", 2_500_000_000 // scale) as folder:
        entries = checkpoints.list_square_layers(400_000_000 // scale)
        paths = [checkpoints.write(folder / f"{n}.safetensors", entries, value_seed=n, mask_seed=n) for n in range(4)]
        out = folder / "out.safetensors"

        def prepare() -> None:
            remove(out)
            warm_page_cache(*paths)
            warm_memory(3 << 30)

        jobs = {method: lambda method=method: ours.merge(paths, out, method=method) for method in METHODS}
        costs = {method: compute_median(runs) for method, runs in alternate(jobs, context.rounds, prepare).items()}
    mean = costs["active-mean"]
    for method, run in costs.items():
        report.record_costs(
            f"methods.{method}", run, f"4 inputs of 400 MB; median of {context.rounds} alternating runs"
        )
    for method in METHODS[1:]:
        ratio = costs[method].wall_s / mean.wall_s
        note = f"the active mean: {mean.wall_s:.3g} s"
        report.at_most(f"methods.{method}.times_active_mean", ratio, "ratio of wall times", target=2, note=note)
