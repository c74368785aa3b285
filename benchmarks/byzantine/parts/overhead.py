"""What the checks against liars cost honest nodes: bytes and instructions of a round, against the code before them.

The older code comes from this repository's history and uses the same compiled kernels. Training is left out: it is the
same on both sides, and most of a round.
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

BEFORE = "7921e37"
"""The last commit before anything was done about malicious participants."""
SCRIPT = Path(__file__).with_name("honest_rounds.py")
ROUNDS = (2, 6)
"""The difference between two runs is rounds alone, without imports and the first meeting."""


def bytes_sent(source: Path, num_rounds: int) -> int:
    return int(_run(source, (), num_rounds).stdout)


def instructions(source: Path, num_rounds: int) -> int:
    """As callgrind counts them; it does not know AVX-512."""
    callgrind = ("valgrind", "--tool=callgrind", "--callgrind-out-file=/dev/null")
    found = re.search(r"Collected : (\d+)", _run(source, callgrind, num_rounds).stderr)
    assert found is not None
    return int(found[1])


def _run(source: Path, under: tuple[str, ...], num_rounds: int) -> subprocess.CompletedProcess[str]:
    """Without `site`, which would put the installed package before `source`."""
    path = os.pathsep.join([str(source), sysconfig.get_path("platlib")])
    settings = {"PYTHONPATH": path, "PYTHONHASHSEED": "0", "SPIKEMESH_KERNELS": "avx2", "OMP_NUM_THREADS": "1"}
    command = [*under, sys.executable, "-S", str(SCRIPT), str(num_rounds)]
    return subprocess.run(command, env=os.environ | settings, capture_output=True, text=True, check=True)


def write_sources(folder: Path) -> Iterator[Path]:
    """The package as it was and as it is, both with the kernels that are compiled now."""
    for commit in (BEFORE, "HEAD"):
        source = folder / commit
        source.mkdir()
        archive = subprocess.run(["git", "-C", ROOT, "archive", f"{commit}:src"], capture_output=True, check=True)
        subprocess.run(["tar", "x", "-C", source], input=archive.stdout, check=True)
        compiled = import_module("spikemesh.kernels._native").__file__
        assert compiled is not None
        shutil.copy(compiled, source / "spikemesh" / "kernels")
        yield source


def measure(report: Report) -> None:
    with tempfile.TemporaryDirectory() as name:
        sources = [*write_sources(Path(name))]
        for what, count, target in (("bytes", bytes_sent, 1.01), ("instructions", instructions, 1.03)):
            was, now = (count(source, ROUNDS[1]) - count(source, ROUNDS[0]) for source in sources)
            per_round = was / (ROUNDS[1] - ROUNDS[0])
            note = f"{per_round:.4g} a round of four nodes at {BEFORE}, without training"
            report.at_most(f"cost.{what}", now / was, "times", target=target, note=note)
