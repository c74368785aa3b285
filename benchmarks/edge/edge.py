"""Measure the shipped model, and fuzz the C runtime.

    shipped     Measure the shipped model's size, and its loss on the test stories.
    fuzzing     Feed the runtime a million mutated model files, under AddressSanitizer and UBSan.

The benchmark `ladder` compares the runtime's speed and memory with those of llama.cpp.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import spikemesh
from benchmarks.common.corpora import Stories
from benchmarks.common.report import Report
from benchmarks.edge.parts.fuzzing import report_fuzzing
from spikemesh.models.spiking.pretrained import SHIPPED_FILE


def report_shipped(report: Report) -> None:
    folder = report.arguments.stories
    try:
        Stories(folder).read("test")
    except ValueError as error:
        raise SystemExit(error) from None
    report.record("file", SHIPPED_FILE.stat().st_size, "bytes", note="in 8 bits")
    loss = spikemesh.evaluate(SHIPPED_FILE, folder / "test.jsonl.gz").bits_per_byte
    report.record("loss", loss, "bits per byte", note="test split, each story from the initial state")


PARTS = {
    "shipped": report_shipped,
    "fuzzing": report_fuzzing,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=PARTS)
    parser.add_argument("--stories", type=Path, default=Path("build/data/tinystories"), help="default: %(default)s")
    report = Report(__file__, parser=parser)
    PARTS[report.arguments.part](report)
    return report.finish(report.arguments.part)
