"""Run a benchmark once for each instruction set that this CPU supports, each time in a new process.

    return run_per_instruction_set(__file__, parser, measure)

The baselines are limited to the same instructions as our kernels. torch, oneDNN, MKL, OpenBLAS and NumPy read these
limits from environment variables at startup. Each instruction set has its own results file, so committed results for a
set that this CPU lacks are left unchanged.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import subprocess
import sys
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.report import RESULTS, Report
from spikemesh.kernels import native

INSTRUCTION_SETS: tuple[str, ...] = tuple(native.instruction_sets)
"""The instruction sets that this CPU supports, fastest first."""

LIMITS = {
    "avx2": {
        "ATEN_CPU_CAPABILITY": "avx2",
        "ONEDNN_MAX_CPU_ISA": "AVX2",
        "MKL_ENABLE_INSTRUCTIONS": "AVX2",
        "OPENBLAS_CORETYPE": "Haswell",
    },
    # The lowest level that each library offers, which is slightly above plain x86-64.
    "generic": {
        "ATEN_CPU_CAPABILITY": "default",
        "ONEDNN_MAX_CPU_ISA": "SSE41",
        "MKL_ENABLE_INSTRUCTIONS": "SSE4_2",
        "OPENBLAS_CORETYPE": "Nehalem",
    },
}
TORCH_CAPABILITIES = {"avx2": "AVX2", "generic": "DEFAULT"}
NUMPY_LIMIT = "NPY_DISABLE_CPU_FEATURES"
CHILD_SET_VARIABLE = "SPIKEMESH_BENCHMARK_SET"
"""The environment variable that tells a child process which instruction set it is limited to."""


def run_per_instruction_set(script: str, parser: argparse.ArgumentParser, measure: Callable[[Report], None]) -> int:
    """Call `measure` for each instruction set, or for the one in `--set`. Return 0 if all targets hold."""
    parser.add_argument("--set", choices=INSTRUCTION_SETS, help="measure only this instruction set")
    child_set = os.environ.get(CHILD_SET_VARIABLE)
    if child_set is not None:
        report = Report(script, parser=parser, instruction_set=child_set, limits=read_limits(child_set, os.environ.get))
        check_limits(child_set)
        measure(report)
        print_regressions(Path(script).stem, child_set, report.lines)
        return report.finish()
    arguments = Report(script, parser=parser, silent=True).arguments
    names = (arguments.set,) if arguments.set else INSTRUCTION_SETS
    exit_codes = []
    for number, name in enumerate(names, 1):
        print(f"{Path(script).stem}: {name}, {number} of {len(names)}", file=sys.stderr, flush=True)
        command = [sys.executable, *sys.orig_argv[1:], *(() if arguments.set else ("--set", name))]
        exit_codes.append(subprocess.run(command, env=build_environment(name)).returncode)
    print_unmeasured_sets(Path(script).stem, names)
    return max(exit_codes)


def target_if_simd(report: Report, target: float) -> float | None:
    """Return `target` for AVX2 and AVX-512, which today's CPUs have. Other instruction sets have no targets."""
    return target if report.instruction_set in ("avx2", "avx512") else None


def build_environment(name: str) -> dict[str, str]:
    """Return this process's environment, with any inherited limits replaced by those of one instruction set."""
    limit_variables = {*LIMITS["avx2"], NUMPY_LIMIT}
    inherited = {key: value for key, value in os.environ.items() if key not in limit_variables}
    limits = LIMITS.get(name, {}) if platform.machine() in ("x86_64", "AMD64") else {}
    features = _list_numpy_features_above(name) if limits else ()
    numpy_limit = {NUMPY_LIMIT: " ".join(features)} if features else {}
    return inherited | limits | numpy_limit | {"SPIKEMESH_KERNELS": name, CHILD_SET_VARIABLE: name}


def _list_numpy_features_above(name: str) -> list[str]:
    """List the optional NumPy features that exceed an instruction set. Baseline features cannot be disabled."""
    features: list[str] = np.show_config(mode="dicts")["SIMD Extensions"].get("found", [])
    return [feature for feature in features if name == "generic" or feature == "X86_V4" or feature.startswith("AVX512")]


def read_limits(name: str, look_up: Callable[[str], str | None]) -> dict[str, str]:
    """Return the limiting environment variables that are set, for the results file."""
    values = {key: look_up(key) for key in (*LIMITS.get(name, {}), NUMPY_LIMIT)}
    return {key: value for key, value in values.items() if value}


def check_limits(name: str) -> None:
    """Raise `RuntimeError` if torch or our kernels are not limited to the instruction set."""
    import torch

    from spikemesh.kernels import instruction_set

    capability = torch.backends.cpu.get_cpu_capability()
    if instruction_set != name or (
        platform.machine() == "x86_64" and TORCH_CAPABILITIES.get(name, capability) != capability
    ):
        raise RuntimeError(f"expected kernels and torch limited to {name}, got {instruction_set} and {capability}")


def print_unmeasured_sets(stem: str, measured: Collection[str]) -> None:
    """Print which instruction sets have committed results but were not measured now."""
    for path in sorted(RESULTS.glob(f"{stem}.*.json")):
        document = json.loads(path.read_text())
        if document["set"] not in measured:
            origin = f"{document['date']} on {document['hardware']['cpu']}"
            print(f"{stem}: {document['set']} was not measured; its results are from {origin}", file=sys.stderr)


def print_regressions(stem: str, name: str, measured: Collection[Mapping[str, Any]]) -> None:
    """Print each ratio whose best sample is below the committed value."""
    path = RESULTS / f"{stem}.{name}.json"
    if not path.exists():
        return
    document = json.loads(path.read_text())
    committed = {line["name"]: line["value"] for line in document["results"]}
    origin = f"{document['date']} on {document['hardware']['cpu']}"
    for line in measured:
        previous = committed.get(line["name"])
        if (
            previous is not None
            and "spread" in line
            and not line["unit"].startswith("ms")
            and line["spread"][1] < previous
        ):
            minimum, maximum = line["spread"]
            print(
                f"{line['name']} fell to {line['value']} ({minimum} to {maximum}) from {previous} ({origin})",
                file=sys.stderr,
            )
