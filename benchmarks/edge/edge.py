"""Measure the C runtime and the shipped model.

    shipped     Measure the shipped model's loss, size, memory and speed.
    fuzzing     Feed the runtime a million mutated model files, under AddressSanitizer and UBSan.

The timings need an idle machine. The runtime reads test text one token at a time and computes all logits, without
sampling. The benchmark `ladder` compares it with llama.cpp.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import torch

from benchmarks import ROOT
from benchmarks.common.corpora import Stories
from benchmarks.common.report import Report
from benchmarks.edge.parts.fuzzing import report_fuzzing
from benchmarks.edge.parts.shipped import report_shipped
from spikemesh.models.spiking.pretrained import SHIPPED_FILE

FOLDER = ROOT / "build" / "edge"


def run_shipped(report: Report) -> None:
    arguments = report.arguments
    documents = Stories(arguments.stories).read("test")
    report_shipped(report, arguments.model, documents, FOLDER, num_turns=arguments.turns)


PARTS = {
    "shipped": run_shipped,
    "fuzzing": report_fuzzing,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=PARTS)
    parser.add_argument("--stories", type=Path, default=Path("build/data/tinystories"), help="default: %(default)s")
    parser.add_argument("--model", type=Path, default=SHIPPED_FILE, help="a file to use instead of the shipped one")
    parser.add_argument("--turns", type=int, default=100, help="repeats of each timing; default: 100")
    report = Report(__file__, parser=parser)
    try:
        Stories(report.arguments.stories).read("test")
    except ValueError as error:
        parser.error(str(error))
    torch.set_num_threads(1)
    PARTS[report.arguments.part](report)
    return report.finish(report.arguments.part)
