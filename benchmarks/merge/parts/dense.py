"""Compare with mergekit on two dense 3 GB files in bfloat16, the format of most published models."""

from __future__ import annotations

from benchmarks.merge.support import checkpoints, ours
from benchmarks.merge.support.context import Context, ResumableReport, remove
from benchmarks.merge.support.meter import alternate, compute_median, warm_memory, warm_page_cache

INPUT_BYTES = 3_000_000_000


def measure_dense(report: ResumableReport, context: Context) -> None:
    context.competitors.install()
    with context.scratch_folder("dense", 4 * INPUT_BYTES) as folder:
        entries = checkpoints.list_square_layers(INPUT_BYTES, dtype="BF16")
        pair = [
            checkpoints.write(folder / f"{n}.safetensors", entries, value_seed=n, mask_seed=n, sparsity=0)
            for n in (1, 2)
        ]
        out = folder / "out.safetensors"

        def prepare() -> None:
            remove(out)
            warm_page_cache(*pair)
            warm_memory(3 * INPUT_BYTES)

        jobs = {
            "ours": lambda: ours.merge(pair, out),
            "weighted": lambda: ours.merge(pair, out, weights=("0.7", "0.3")),
            "mergekit_linear": lambda: context.competitors.mergekit(pair, out, dtype="bfloat16"),
        }
        costs = {name: compute_median(runs) for name, runs in alternate(jobs, context.rounds, prepare).items()}
    for name, run in costs.items():
        report.record_costs(f"dense.{name}", run, f"whole process; median of {context.rounds} alternating runs")
