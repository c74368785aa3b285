"""Merge 50 LoRA adapters into a 1.1-billion-parameter model, and unmerge them bit for bit.

The base model is in bf16, and the adapters have rank 16. After a merge with --keep-residual, 17 random adapters are
removed, and the result must equal a fresh merge of the other 33. Removing all adapters must restore the base. Time and
memory are measured, with `cp` of the base as the baseline.

The second part compares with PEFT on a small Llama. It reports the differences between float32 logits, and the fraction
of base weights that PEFT's merge and unmerge restore.
"""

from __future__ import annotations

import argparse
import filecmp
import random
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks import ROOT
from benchmarks.common.environments import ensure_environment
from benchmarks.common.report import Report
from benchmarks.merge.support import adapter_files
from benchmarks.merge.support.meter import Run, log, measure, parse_output, warm_page_cache
from spikemesh.checkpoint import open_checkpoint

PEFT_PACKAGES = ("peft==0.21.2", "transformers==5.24.0")
PEFT_SCRIPT = Path(__file__).parent / "scripts" / "run_peft.py"
NUM_PEFT_ADAPTERS = 8
SIZES = {
    "1b": ((22, 2048, 5632, 32000), 50, 17),
    "100m": ((8, 1024, 2816, 4000), 50, 17),
    "small": ((2, 64, 176, 100), 6, 2),
}
"""For each size: the model's dimensions, the number of adapters, and the number of adapters to remove."""
MAX_PEAK_BYTES = 200_000_000


def run_spikemesh(folder: Path, *arguments: str | Path) -> Run:
    """Run and measure a subcommand. Raise `RuntimeError` if it fails."""
    command = [sys.executable, "-m", "spikemesh", *arguments, "--json", "--force"]
    run = measure(command, environment={"SPIKEMESH_CACHE": str(folder / "cache")})
    log(f"{arguments[0]}: {run.error or f'{run.wall_s:.1f} s, {run.peak_bytes / 1e6:.0f} MB'}")
    parse_output(run)
    return run


def have_equal_tensors(path_a: Path, path_b: Path) -> bool:
    """Return whether two checkpoints have bit-identical tensors."""
    a, b = open_checkpoint(path_a), open_checkpoint(path_b)
    if a.tensors != b.tensors:
        return False
    for name, tensor in a.tensors.items():
        for start in range(0, tensor.size_bytes, 1 << 24):
            size = min(1 << 24, tensor.size_bytes - start)
            bytes_a, bytes_b = bytearray(size), bytearray(size)
            tensor.read(start, memoryview(bytes_a))
            b.tensors[name].read(start, memoryview(bytes_b))
            if bytes_a != bytes_b:
                return False
    return True


def measure_ours(report: Report, folder: Path, size: str) -> None:
    shape, count, num_removed = SIZES[size]
    tensors = adapter_files.build_llama_shapes(*shape)
    base, out, fresh, unmerged = (folder / f"{name}.safetensors" for name in ("base", "all", "fresh", "back"))
    adapters = [folder / f"adapter{index}" for index in range(count)]
    log(f"writing a base and {count} adapters")
    adapter_files.write_base(base, tensors)
    for index, adapter in enumerate(adapters):
        adapter_files.write_adapter(adapter, tensors, index)
    num_parameters = base.stat().st_size // 2
    report.record("adapters.parameters", num_parameters, "parameters", note=f"{count} adapters of rank 16")
    removed = random.Random(0).sample(adapters, num_removed)
    remaining = [adapter for adapter in adapters if adapter not in removed]

    warm_page_cache(base, *(adapter / "adapter_model.safetensors" for adapter in adapters))
    copy = measure(["cp", base, folder / "copy"])
    (folder / "copy").unlink()
    plain = run_spikemesh(folder, "merge", *adapters, "--base", base, "-o", out)
    merged = run_spikemesh(folder, "merge", *adapters, "--base", base, "-o", out, "--keep-residual")
    summary = parse_output(merged)
    run_spikemesh(folder, "merge", *remaining, "--base", base, "-o", fresh)
    with_base = run_spikemesh(folder, "unmerge", out, *removed, "--base", base, "-o", unmerged)
    equal = filecmp.cmp(unmerged, fresh, shallow=False)
    report.at_least(
        "adapters.unmerge_with_base.equal", float(equal), "1 if equal", target=1, note="compared with a fresh merge"
    )
    residual = Path(summary["residual"])
    with_residual = run_spikemesh(folder, "unmerge", out, *removed, "--residual", residual, "-o", unmerged)
    equal = filecmp.cmp(unmerged, fresh, shallow=False)
    report.at_least(
        "adapters.unmerge_with_residual.equal", float(equal), "1 if equal", target=1, note="compared with a fresh merge"
    )
    fresh.unlink()
    all_removed = run_spikemesh(folder, "unmerge", out, *adapters, "--residual", residual, "-o", unmerged)
    equal = have_equal_tensors(unmerged, base)
    report.at_least("adapters.unmerge_all.equal", float(equal), "1 if equal", target=1, note="compared with the base")

    report.record("adapters.cp", copy.wall_s, "seconds", note="reading and writing the base once")
    runs = {
        "merge": plain,
        "keep_residual": merged,
        "unmerge_with_base": with_base,
        "unmerge_with_residual": with_residual,
        "unmerge_all": all_removed,
    }
    for name, run in runs.items():
        report.record(f"adapters.{name}.seconds", run.wall_s, "seconds", note=f"cp: {copy.wall_s:.2f}")
        report.at_most(f"adapters.{name}.peak", run.peak_bytes, "bytes", target=MAX_PEAK_BYTES, note="private memory")
    adapter_bytes = sum((adapter / "adapter_model.safetensors").stat().st_size for adapter in adapters)
    residual_bytes = summary["residual_bytes"]
    rounding_bits = (residual_bytes - adapter_bytes) * 8 / num_parameters
    report.record("adapters.residual.bytes", residual_bytes, "bytes", note=f"base: {base.stat().st_size}")
    report.record(
        "adapters.residual.rounding_bits", rounding_bits, "bits per parameter", note="excluding the stored adapters"
    )
    report.record(
        "adapters.exact_fallbacks",
        summary["num_exact_fallbacks"],
        "elements recomputed with integers",
        note=f"of {summary['num_elements']} elements",
    )


def measure_peft(report: Report, folder: Path, environment_folder: Path) -> None:
    python = ensure_environment(environment_folder, packages=PEFT_PACKAGES) / "python"
    offline = {"HF_HUB_OFFLINE": "1", "PYTHONPATH": ""}

    def run_peft(task: str) -> Run:
        return measure([python, PEFT_SCRIPT, task, folder, str(NUM_PEFT_ADAPTERS)], environment=offline)

    setup = run_peft("make")
    if setup.error:
        raise RuntimeError(setup.error)
    adapters: Sequence[Path] = [folder / f"adapter{index}" for index in range(NUM_PEFT_ADAPTERS)]
    run_spikemesh(folder, "merge", *adapters, "--base", folder / "base32", "-o", folder / "merged32")
    run_spikemesh(folder, "merge", *adapters, "--base", folder / "base", "-o", folder / "merged", "--keep-residual")
    run_spikemesh(folder, "unmerge", folder / "merged", *adapters, "-o", folder / "back")
    run_spikemesh(folder, "merge", *adapters, "-o", folder / "stacked")
    comparison = parse_output(run_peft("compare"))
    note = f"largest logit {comparison['largest_logit']:.3f}; {NUM_PEFT_ADAPTERS} adapters on a Llama in float32"
    report.record("peft.logits.ours_vs_unmerged", comparison["ours_vs_unmerged"], "largest difference", note=note)
    report.record("peft.logits.peft_vs_unmerged", comparison["peft_vs_unmerged"], "largest difference", note=note)
    stacked = comparison["stacked_vs_unmerged"]
    report.record("peft.logits.stacked_vs_unmerged", stacked, "largest difference", note=note)
    report.record("peft.logits.ours_vs_peft", comparison["ours_vs_peft"], "largest difference", note=note)
    report.record(
        "peft.restored_fraction",
        comparison["restored_fraction"],
        "of the base weights, after PEFT's merge and unmerge in bf16",
        note="ours: 1",
    )
    equal = have_equal_tensors(folder / "back", folder / "base")
    report.at_least(
        "peft.ours_restored", float(equal), "1 if equal", target=1, note="the base after our merge and unmerge"
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--size", choices=SIZES, default="1b", help="model size; small is for quick trials (default: 1b)"
    )
    parser.add_argument("--only", choices=("ours", "peft"), help="run only this part")
    parser.add_argument(
        "--work-dir", type=Path, default=ROOT / "build" / "adapters", help="scratch folder (default: build/adapters)"
    )
    report = Report(__file__, parser=parser)
    work_dir = report.arguments.work_dir.resolve()
    for part in ("ours", "peft"):
        if report.arguments.only in (None, part):
            folder = work_dir / part
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir(parents=True)
            try:
                if part == "ours":
                    measure_ours(report, folder, report.arguments.size)
                else:
                    measure_peft(report, folder, work_dir / "environment")
            finally:
                shutil.rmtree(folder, ignore_errors=True)
    return report.finish()
