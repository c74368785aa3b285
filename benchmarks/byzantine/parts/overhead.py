"""Measure the traffic and CPU instructions that the defenses against malicious peers cost honest nodes.

The baseline is the last commit without the defenses, extracted from git. It runs on today's compiled kernels, like
HEAD. Training is excluded, because it is equal on both sides and would dominate a round.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

from benchmarks import ROOT
from benchmarks.common.report import Report

BASELINE = "7921e37"
"""The last commit without any defenses against malicious peers."""
SCRIPTS = {
    BASELINE: "aee623d:benchmarks/lying/honest_rounds.py",
    "HEAD": "HEAD:benchmarks/byzantine/parts/honest_rounds.py",
}
"""The git object of the script for each side. The baseline needs the version that uses the API's former names."""
RENAMED_KERNELS = {"fold": "accumulate", "quantise": "quantize"}
"""The compiled functions that the baseline calls by their former names."""
ROUNDS = (2, 6)
"""Two run lengths. Their difference excludes the cost of imports and of the first handshake."""


def count_bytes(source: Path, num_rounds: int) -> int:
    return int(_run_rounds(source, (), num_rounds).stdout)


def count_instructions(source: Path, num_rounds: int) -> int:
    """Count instructions with callgrind, which supports AVX2 but not AVX-512."""
    callgrind = ("valgrind", "--tool=callgrind", "--callgrind-out-file=/dev/null")
    match = re.search(r"Collected : (\d+)", _run_rounds(source, callgrind, num_rounds).stderr)
    assert match is not None
    return int(match[1])


def _run_rounds(source: Path, wrapper: tuple[str, ...], num_rounds: int) -> subprocess.CompletedProcess[str]:
    """Run the script with `-S`, because `site` would put the installed package ahead of `source`."""
    path = os.pathsep.join([str(source), sysconfig.get_path("platlib")])
    variables = {"PYTHONPATH": path, "PYTHONHASHSEED": "0", "SPIKEMESH_KERNELS": "avx2", "OMP_NUM_THREADS": "1"}
    command = [*wrapper, sys.executable, "-S", str(source / "honest_rounds.py"), str(num_rounds)]
    return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=True)


def _run_git(*arguments: str) -> bytes:
    return subprocess.run(["git", "-C", ROOT, *arguments], capture_output=True, check=True).stdout


def write_sources(folder: Path) -> Iterator[Path]:
    """Extract the baseline and HEAD. Yield two folders, each with the package, the script and today's kernels."""
    for commit, script in SCRIPTS.items():
        source = folder / commit
        source.mkdir()
        subprocess.run(["tar", "x", "-C", source], input=_run_git("archive", f"{commit}:src"), check=True)
        if commit == BASELINE:
            with (source / "spikemesh" / "kernels" / "dispatch.py").open("a") as file:
                file.writelines(f"native.{old} = native.{new}\n" for old, new in RENAMED_KERNELS.items())
        (source / "honest_rounds.py").write_bytes(_run_git("show", script))
        compiled = import_module("spikemesh.kernels._native").__file__
        assert compiled is not None
        shutil.copy(compiled, source / "spikemesh" / "kernels")
        yield source


def measure(report: Report) -> None:
    with tempfile.TemporaryDirectory() as name:
        sources = [*write_sources(Path(name))]
        for metric, count, target in (("bytes", count_bytes, 1.01), ("instructions", count_instructions, 1.03)):
            before, after = (count(source, ROUNDS[1]) - count(source, ROUNDS[0]) for source in sources)
            per_round = before / (ROUNDS[1] - ROUNDS[0])
            note = f"{per_round:.4g} per round of four nodes at commit {BASELINE}, without training"
            report.at_most(f"overhead.{metric}", after / before, "times", target=target, note=note)
