"""Check the algebraic laws and the numerical error of spikemesh, crdt-merge and mergekit.

The inputs are small sparse files whose values span many powers of two, include subnormals, and partly cancel. The
reference is the active mean: the sum in NumPy's `longdouble` (a 64-bit significand on x86), divided by the number of
inputs in which the element is nonzero.
"""

from __future__ import annotations

import itertools
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from benchmarks.merge.support import checkpoints, ours
from benchmarks.merge.support.context import Context, ResumableReport, remove
from benchmarks.merge.support.meter import Run, log

SIDE = 256
Tensors = dict[str, npt.NDArray[Any]]
Merge = Callable[[Sequence[Path], Path], Run]


class Tool:
    """A merge tool, as a function from input files to an output file.

    `has_targets` marks the tool that must pass the checks. `linear` marks tools that compute the plain mean.
    """

    def __init__(
        self, name: str, merge: Merge, folder: Path, *, has_targets: bool = False, linear: bool = False
    ) -> None:
        self.name = name
        self.has_targets = has_targets
        self.linear = linear
        self._merge = merge
        self._folder = folder
        self._merged: dict[tuple[Path, ...], Path] = {}

    def __call__(self, *inputs: Path) -> Path:
        """Merge the inputs, reusing the output of an identical call. Raise `RuntimeError` if the tool fails."""
        if inputs not in self._merged:
            out = self._folder / f"{self.name}-{len(self._merged)}.safetensors"
            remove(out)
            run = self._merge(inputs, out)
            if run.error:
                raise RuntimeError(run.error)
            self._merged[inputs] = out / "model.safetensors" if out.is_dir() else out
        return self._merged[inputs]


def measure_laws(report: ResumableReport, context: Context) -> None:
    context.competitors.install()
    with context.scratch_folder("laws", 1 << 30) as folder:
        inputs = {
            name: checkpoints.save(folder / f"{name}.safetensors", _sample_tensors(n)) for n, name in enumerate("abc")
        }
        inputs["d"] = checkpoints.save(folder / "d.safetensors", _sample_tensors(0, value_seed=9))
        inputs["copy of a"] = Path(shutil.copyfile(inputs["a"], folder / "copy.safetensors"))
        zero = checkpoints.save(folder / "zero.safetensors", {n: v * 0 for n, v in _sample_tensors(0).items()})
        competitors = context.competitors
        inputs_by_output: dict[Path, Sequence[Path]] = {}

        def merge_with_spikemesh(paths: Sequence[Path], out: Path) -> Run:
            """Merge the files, and pass the originals of those that are outputs of earlier merges."""
            inputs_by_output[out] = paths
            return ours.merge(paths, out, sources=[s for path in paths for s in inputs_by_output.get(path, ())])

        tools = [
            Tool("spikemesh", merge_with_spikemesh, folder, has_targets=True),
            Tool("crdt_merge", competitors.crdt_merge, folder, linear=True),
            Tool(
                "crdt_merge_crdt", lambda paths, out: competitors.crdt_merge(paths, out, crdt=True), folder, linear=True
            ),
            Tool("mergekit_linear", competitors.mergekit, folder, linear=True),
            Tool("mergekit_ties", lambda paths, out: competitors.mergekit(paths, out, base=zero), folder),
        ]
        for tool in tools:
            log(f"laws of {tool.name}")
            _check_laws(report, tool, inputs)
            _check_values(report, tool, inputs)


def _check_laws(report: ResumableReport, tool: Tool, inputs: dict[str, Path]) -> None:
    a, b, c, copy = (inputs[name] for name in ("a", "b", "c", "copy of a"))
    laws: dict[str, tuple[str, Callable[[], list[tuple[Path, Path]]]]] = {
        "order": (
            "all orders of A B C",
            lambda: [(tool(a, b, c), tool(*p)) for p in itertools.permutations((a, b, c))],
        ),
        "repeat": ("A A B = A B", lambda: [(tool(a, b), tool(a, a, b))]),
        "copy": ("A, a copy of A, B = A B", lambda: [(tool(a, b), tool(a, copy, b))]),
        "grouping": ("merge(merge(A, B), C) = merge(A, B, C)", lambda: [(tool(a, b, c), tool(tool(a, b), c))]),
    }
    for law, (note, pairs) in laws.items():
        name = f"laws.{tool.name}.{law}"
        try:
            outs = pairs()
        except RuntimeError as error:
            _report_failure(report, tool, name, error)
            continue
        values = max(_count_different(*pair) for pair in outs)
        _report_error(report, tool, f"{name}.different_values", values, "values", note)
        if tool.has_targets:
            files = sum(left.read_bytes() != right.read_bytes() for left, right in outs)
            report.at_most(f"{name}.different_files", files, "files", target=0, note=f"{note}, byte for byte")


def _check_values(report: ResumableReport, tool: Tool, inputs: dict[str, Path]) -> None:
    """Report how a merge changes the density and the values."""
    tensors = {name: checkpoints.read(path) for name, path in inputs.items()}
    name = f"laws.{tool.name}"
    try:
        pair, three, equal = (
            checkpoints.read(tool(*(inputs[letter] for letter in letters))) for letters in ("ab", "abc", "ad")
        )
    except RuntimeError as error:
        _report_failure(report, tool, f"{name}.values", error)
        return
    change = abs(_compute_density(equal) / _compute_density(tensors["a"]) - 1)
    _report_error(report, tool, f"{name}.density_change", change, "of the density", "two inputs with equal masks")
    lost = sum(int(np.count_nonzero((pair[n] == 0) & ((tensors["a"][n] != 0) != (tensors["b"][n] != 0)))) for n in pair)
    _report_error(report, tool, f"{name}.lost", lost, "values", "nonzero in one input, zero after the merge")
    dilution = max(_compute_dilution(pair[n], tensors["a"][n], tensors["b"][n]) for n in pair)
    _report_error(
        report,
        tool,
        f"{name}.dilution",
        dilution,
        "relative error",
        "the largest among values that are nonzero in one of two inputs",
    )
    mean = {n: _compute_mean([tensors[letter][n] for letter in "abc"], active=True) for n in three}
    distance = float(np.linalg.norm(three["plain"] - mean["plain"]) / np.linalg.norm(mean["plain"]))
    report.record(f"{name}.off_active_mean", distance, "relative error", note="|merged - mean| / |mean|, three inputs")
    if tool.has_targets:
        error = max(_compute_max_ulps(three[n], mean[n]) for n in three)
        note = "largest error from the active mean of three inputs; 0.5 is correct rounding"
        report.at_most(f"{name}.error_active_mean", error, "ulp of fp32", target=0.5, note=note)
    elif tool.linear:
        error = max(
            _compute_max_ulps(three[n], _compute_mean([tensors[letter][n] for letter in "abc"], active=False))
            for n in three
        )
        note = "largest error from the plain mean, which this tool computes"
        report.record(f"{name}.error_plain_mean", error, "ulp of fp32", note=note)


def _sample_tensors(mask_seed: int, value_seed: int | None = None) -> Tensors:
    """Sample the fp32 tensors of one checkpoint. `value_seed` defaults to `mask_seed`."""
    mask_rng = np.random.default_rng([1, mask_seed])
    rng = np.random.default_rng([2, mask_seed if value_seed is None else value_seed])
    tensors = {}
    for name, exponents in (("plain", (0, 1)), ("wide", (-20, 20)), ("subnormal", (-135, -120))):
        samples = rng.standard_normal((SIDE, SIDE)) * np.exp2(rng.integers(*exponents, (SIDE, SIDE)))
        tensors[name] = samples.astype(np.float32)
        tensors[name][tensors[name] == 0] = 1
    # These values often cancel to zero when two inputs overlap.
    tensors["canceling"] = rng.choice(np.array([-0.5, 0.5, 3.0], np.float32), (SIDE, SIDE))
    return {name: values * (mask_rng.random(values.shape) >= 0.7) for name, values in tensors.items()}


def _count_different(left: Path, right: Path) -> int:
    """Count the values that are not bit-identical in two files."""
    a = checkpoints.read(left)
    b = checkpoints.read(right)
    if {n: (v.dtype, v.shape) for n, v in a.items()} != {n: (v.dtype, v.shape) for n, v in b.items()}:
        return sum(values.size for values in a.values())
    return sum(int(np.count_nonzero(a[n].view(f"u{a[n].itemsize}") != b[n].view(f"u{b[n].itemsize}"))) for n in a)


def _compute_density(tensors: Tensors) -> float:
    """Return the fraction of nonzero values, ignoring the tensor whose values cancel."""
    arrays = [values for name, values in tensors.items() if name != "canceling"]
    return sum(np.count_nonzero(values) for values in arrays) / sum(values.size for values in arrays)


def _compute_dilution(merged: npt.NDArray[Any], a: npt.NDArray[Any], b: npt.NDArray[Any]) -> float:
    """Return the largest relative error among the elements that are nonzero in only one input."""
    in_one_input = (a != 0) != (b != 0)
    value = (a + b)[in_one_input].astype(np.longdouble)
    return float(np.max(np.abs(merged[in_one_input] - value) / np.abs(value)))


def _compute_mean(inputs: Sequence[npt.NDArray[Any]], *, active: bool) -> npt.NDArray[np.longdouble]:
    count = sum((values != 0).astype(int) for values in inputs) if active else len(inputs)
    return sum(values.astype(np.longdouble) for values in inputs) / np.maximum(1, count)


def _compute_max_ulps(merged: npt.NDArray[Any], mean: npt.NDArray[np.longdouble]) -> float:
    """Return the largest error in units in the last place of fp32."""
    ulp = np.spacing(np.abs(mean).astype(np.float32)).astype(np.longdouble)
    return float(np.max(np.abs(merged.astype(np.longdouble) - mean) / ulp))


def _report_error(report: ResumableReport, tool: Tool, name: str, value: float, unit: str, note: str) -> None:
    """Report a value that should be zero. It is a target only for spikemesh."""
    if tool.has_targets:
        report.at_most(name, value, unit, target=0, note=note)
    else:
        report.record(name, value, unit, note=note)


def _report_failure(report: ResumableReport, tool: Tool, name: str, error: RuntimeError) -> None:
    if tool.has_targets:
        report.at_most(f"{name}.failed", 1, "runs", target=0, note=str(error))
    else:
        report.record(f"{name}.failed", str(error), "", note="")
