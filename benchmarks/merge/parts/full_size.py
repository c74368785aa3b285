"""Merge two 12.2 GiB checkpoints that have the shape of a published model: 835 tensors plus their Adam moments.

The baseline is `cat A B > /dev/null; cp A C`, which reads A twice. A second baseline, `cat B > /dev/null; cp
A C`, reads each input once. The page cache is dropped before each run if the process is allowed to.
"""

from __future__ import annotations

import statistics
from pathlib import Path

import numpy as np

from benchmarks.common.report import Report
from benchmarks.merge.support import checkpoints, ours
from benchmarks.merge.support.context import record_costs, remove, scratch_folder
from benchmarks.merge.support.meter import Run, alternate, compute_median, drop_caches, log, measure, warm_memory

BASELINES = {
    "cat_and_cp": 'cat "$1" "$2" > /dev/null && cp "$1" "$3"',
    "each_once": 'cat "$2" > /dev/null && cp "$1" "$3"',
}
SAMPLE_SIZE = 1 << 20
NUM_SAMPLES = 64


def measure_full_size(report: Report) -> None:
    """Write the checkpoints and time their merge."""
    entries = checkpoints.list_published_tensors()
    size = sum(entry.num_bytes for entry in entries)
    with scratch_folder(report.arguments.work_dir, 3 * size + (4 << 30)) as folder:
        log(f"writing two files of {size / 1e9:.1f} GB")
        inputs = [checkpoints.write(folder / f"{n}.safetensors", entries, value_seed=n, mask_seed=n) for n in (1, 2)]
        _report_inputs(report, entries, inputs)
        _measure(report, inputs, folder / "out.safetensors")


def _report_inputs(report: Report, entries: list[checkpoints.Entry], inputs: list[Path]) -> None:
    parameters = sum(entry.num_values for entry in entries if entry.kind == "weight")
    note = f"different masks; {parameters / 1e9:.3f}e9 parameters, two moments each"
    report.record("shape.input", inputs[0].stat().st_size, "bytes per input", note=note)
    report.record("shape.tensors", len(entries), "tensors", note="835 model tensors, plus the moments of 608 of them")
    report.record("shape.zeros", _estimate_sparsity(inputs[0]), "fraction", note="of the first input, sampled")


def _measure(report: Report, inputs: list[Path], out: Path) -> None:
    synced_s: dict[str, list[float]] = {name: [] for name in (*BASELINES, "ours")}
    cold = [False]

    def prepare() -> None:
        remove(out)
        cold[0] = drop_caches()
        warm_memory(1 << 40)

    def then_sync(name: str, run: Run) -> Run:
        synced_s[name].append(run.wall_s + measure(["sync", out]).wall_s)
        return run

    def baseline(name: str) -> Run:
        return then_sync(name, measure(["sh", "-c", BASELINES[name], "sh", *inputs, out], limit_s=1800))

    runs = alternate(
        {
            "cat_and_cp": lambda: baseline("cat_and_cp"),
            "each_once": lambda: baseline("each_once"),
            "ours": lambda: then_sync("ours", ours.merge(inputs, out, limit_s=3600)),
        },
        report.arguments.rounds,
        prepare,
    )
    costs = {name: compute_median(tool_runs) for name, tool_runs in runs.items()}
    cache = "files not in the page cache" if cold[0] else "page cache not dropped"
    note = f"median of {report.arguments.rounds} alternating runs; {cache}"
    for name, run in costs.items():
        record_costs(report, f"shape.{name}", run, note)
        report.record(
            f"shape.{name}.synced", statistics.median(synced_s[name]), "s", note="including `sync` of the output"
        )
    _report_ratios(report, costs, {name: statistics.median(times) for name, times in synced_s.items()})
    _check(report, inputs, out)


def _report_ratios(report: Report, costs: dict[str, Run], synced_s: dict[str, float]) -> None:
    our_run = costs["ours"]
    cat_and_cp = costs["cat_and_cp"]
    once = costs["each_once"]
    command = "`cat A B > /dev/null; cp A C`"
    report.record("shape.times_cat_and_cp", our_run.wall_s / cat_and_cp.wall_s, "ratio of wall times", note=command)
    ratio = synced_s["ours"] / synced_s["cat_and_cp"]
    report.record("shape.times_cat_and_cp_synced", ratio, "ratio of wall times", note="both with `sync` of the output")
    command = "`cat B > /dev/null; cp A C`"
    report.record("shape.times_each_once", our_run.wall_s / once.wall_s, "ratio of wall times", note=command)
    report.record("shape.ours.peak_memory", our_run.peak_bytes, "bytes, private", note="13.07e9 bytes per input")
    report.record("shape.ours.cores", our_run.cpu_s / our_run.wall_s, "CPU-s per s", note="all cores, user and system")


def _check(report: Report, inputs: list[Path], out: Path) -> None:
    """Compare samples of the merged file with a NumPy reference, and then the whole file with `spikemesh verify`."""
    log("checking")
    num_compared, different = _count_different(inputs, out)
    note = f"{num_compared} values sampled from all tensors, compared with the active mean in longdouble"
    report.at_most("shape.different", different, "values", target=0, note=note)
    run = ours.verify(inputs, out, limit_s=3600)
    report.at_most("shape.verify.failed", int(run.error is not None), "runs", target=0, note=run.error or "exit code 0")
    record_costs(report, "shape.verify", run, "`spikemesh verify OUT A B`, once")


def _count_different(inputs: list[Path], out: Path) -> tuple[int, int]:
    """Return the number of sampled values, and how many of them are not bit-identical to the active mean."""
    layouts = [checkpoints.read_layout(path) for path in (*inputs, out)]
    names = sorted(layouts[0])
    if any(sorted(layout) != names for layout in layouts):
        raise RuntimeError("the merged file and its inputs have different tensor names")
    rng = np.random.default_rng(3)
    float_names = [name for name in names if layouts[0][name][0] == "F32"]
    compared = different = 0
    for name in rng.choice(float_names, NUM_SAMPLES, replace=False):
        first, *_ = layouts[0][name][2:]
        count = (layouts[0][name][3] - first) // 4
        start = int(rng.integers(max(1, count - SAMPLE_SIZE)))
        sample_size = min(count, SAMPLE_SIZE)
        a, b, merged = (
            np.fromfile(path, np.float32, sample_size, offset=layout[name][2] + 4 * start)
            for path, layout in zip((*inputs, out), layouts, strict=True)
        )
        reference = (a.astype(np.longdouble) + b) / np.maximum(1, (a != 0).astype(int) + (b != 0))
        compared += sample_size
        different += int(np.count_nonzero(reference.astype(np.float32).view(np.uint32) != merged.view(np.uint32)))
    return compared, different


def _estimate_sparsity(path: Path) -> float:
    """Estimate the fraction of zeros in a file from every 97th page, read as fp32."""
    values = np.memmap(path, np.float32, "r", shape=(path.stat().st_size // 4,))
    pages = [values[start : start + 1024] for start in range(0, len(values) - 1024, 97 * 1024)]
    return float(np.mean([np.count_nonzero(page == 0) for page in pages])) / 1024
