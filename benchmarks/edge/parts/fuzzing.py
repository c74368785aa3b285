"""Feed the C runtime damaged model files under AddressSanitizer and UBSan. This needs clang and llvm."""

from __future__ import annotations

import shutil
import sys
import tempfile
from pathlib import Path

from benchmarks import ROOT
from benchmarks.common.report import Report
from testbed.runtime.fuzzing import fuzz, measure_coverage

FINDING = ROOT / "build" / "finding.safetensors"


def report_fuzzing(report: Report, num_files: int = 1_000_000) -> None:
    """Report the findings of one session. It stops at the first, and saves that file as `FINDING`."""
    report.begin("fuzzing")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        outcome = fuzz(folder, num_files=num_files, seed=1)
        report.at_least("fuzzing.files", outcome.num_files, "files", target=num_files, note="mutated by libFuzzer")
        if outcome.finding is None:
            opened = outcome.num_opened / outcome.num_files
            report.record("fuzzing.opened", opened, "fraction", note="accepted by sm_open, and then run")
            report.record("fuzzing.coverage", measure_coverage(folder), "fraction", note="lines of spikemesh.c")
        else:
            FINDING.parent.mkdir(exist_ok=True)
            shutil.copy(outcome.finding, FINDING)
            print(f"{outcome.log[-8000:]}\nThe file is saved as {FINDING}.", file=sys.stderr)
    num_findings = int(outcome.finding is not None)
    report.at_most("fuzzing.findings", num_findings, "files", target=0, note="AddressSanitizer and UBSan")
