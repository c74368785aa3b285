"""As published models are: two files of 3 GB in bfloat16 without zeros, alike and weighed, against mergekit."""

from __future__ import annotations

from benchmarks.merge.support import checkpoints, ours
from benchmarks.merge.support.context import Bench, KeptReport, remove
from benchmarks.merge.support.meter import alternate, median, read_through, settle

SIZE = 3_000_000_000


def measure_dense(report: KeptReport, bench: Bench) -> None:
    bench.peers.install()
    with bench.files("dense", 4 * SIZE) as folder:
        entries = checkpoints.layers(SIZE, dtype="BF16")
        pair = [checkpoints.write(folder / f"{n}.safetensors", entries, values=n, mask=n, zeros=0) for n in (1, 2)]
        out = folder / "out.safetensors"

        def prepare() -> None:
            remove(out)
            read_through(*pair)
            settle(3 * SIZE)

        work = {
            "ours": lambda: ours.merge(pair, out),
            "weighed": lambda: ours.merge(pair, out, weights=("0.7", "0.3")),
            "mergekit_linear": lambda: bench.peers.mergekit(pair, out, dtype="bfloat16"),
        }
        costs = {name: median(runs) for name, runs in alternate(work, bench.rounds, prepare).items()}
    for name, run in costs.items():
        report.costs(f"dense.{name}", run, f"whole process; median of {bench.rounds}, in turn")
