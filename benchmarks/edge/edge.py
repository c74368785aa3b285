"""Measure the C runtime and the shipped model, and compare their speed with llama.cpp.

    train       Train our model and the aided transformer at 1 M and 4 M parameters, for one CPU hour each, on train-1.
                Write each in 8 and 4 bits, and score these files on the test split.
    llama       Do what is left of `train`, and then time the files on one core. The first run compiles llama.cpp.
    bandwidth   Compare the weight bytes that `1b` reads per second with one core's sequential read bandwidth.
    shipped     Measure the shipped model's loss, size, memory and speed.
    arm         Compare its loss on ARM, under qemu, with that in torch. Emulation is slow, so consider `--test-bytes`.
    chromium    The same for WebAssembly in Chromium.
    fuzzing     Feed the runtime a million mutated model files, under AddressSanitizer and UBSan.

`train` resumes within a minute of where it stopped. It counts CPU time, so it may share the machine, but all four
models must train on the same kind of CPU. The timings need an idle machine. The checkpoints are not committed, and the
cached losses hold only for them.

Both sides are timed while they read test text one byte at a time and compute all logits. Neither samples. The
transformer has 128 to 256 bytes of context then, as it has when it is scored. Our copy head searches 4,096.

The comparison favors llama.cpp where it cannot be equal. llama.cpp has no n-gram tables and no copy head, so the
transformer is timed without these aids, but scored with them. Our times include them. Each GGUF file runs with the
fastest of several settings. However, llama.cpp is made for far larger models, and the transformer's recipe was tuned on
other text and at 0.25 M parameters.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import torch

from benchmarks.common.report import RESULTS, Report
from benchmarks.edge.parts import llama_cpp
from benchmarks.edge.parts.arm import report_arm
from benchmarks.edge.parts.bandwidth import report_bandwidth
from benchmarks.edge.parts.chromium import report_chromium
from benchmarks.edge.parts.comparison import Programs, report_comparison
from benchmarks.edge.parts.fuzzing import report_fuzzing
from benchmarks.edge.parts.plot import plot_points
from benchmarks.edge.parts.shipped import report_shipped
from benchmarks.edge.parts.timing import build_runtime_timer
from benchmarks.edge.parts.training import RECIPES, Candidate, report_training
from benchmarks.model.quality.corpora import Books
from benchmarks.model.quality.lab import Result, add_lab_options
from spikemesh.lm.pretrained import SHIPPED_FILE


def get_folder(arguments: argparse.Namespace) -> Path:
    return arguments.checkpoints / "edge"


def read_test_chapters(arguments: argparse.Namespace) -> list[bytes]:
    """Return the test split's chapters, cut off after `--test-bytes` in all."""
    chapters = [chapter.encode() for chapter in Books(arguments.data).read_chapters("test")]
    num_bytes_left = arguments.test_bytes or sum(map(len, chapters))
    documents = []
    for chapter in chapters:
        if num_bytes_left > 0:
            documents.append(chapter[:num_bytes_left])
        num_bytes_left -= len(chapter)
    return documents


def train(report: Report, names: list[str]) -> dict[Candidate, Result]:
    arguments = report.arguments
    candidates = [
        Candidate(
            name=name,
            books=Books(arguments.data),
            folder=get_folder(arguments),
            budget_s=arguments.cpu_seconds,
            num_test_bytes=arguments.test_bytes,
        )
        for name in names
    ]
    return report_training(report, candidates, num_jobs=arguments.jobs, rerun=arguments.rerun)


def run_train(report: Report) -> None:
    train(report, report.arguments.only)


def run_llama(report: Report) -> None:
    arguments = report.arguments
    folder = get_folder(arguments)
    programs = Programs(runtime=build_runtime_timer(folder), llama_cpp=llama_cpp.build_llama_timer(folder))
    system_info = llama_cpp.read_system_info(programs.llama_cpp)
    llama_cpp.require_vector_instructions(system_info, llama_cpp.read_cpu_flags())
    report.record("llama_cpp", llama_cpp.PACKAGE, "package", note=system_info)

    results = train(report, list(RECIPES))
    text = Books(arguments.data).read("test")
    ours, theirs = report_comparison(report, results, programs, text, num_turns=arguments.turns)
    plot_points(ours, theirs, (RESULTS if arguments.commit else folder) / "edge.svg")


def run_bandwidth(report: Report) -> None:
    arguments = report.arguments
    report_bandwidth(report, Books(arguments.data).read("test"), get_folder(arguments), num_turns=arguments.turns)


def run_shipped(report: Report) -> None:
    arguments = report.arguments
    documents = read_test_chapters(arguments)
    report_shipped(report, arguments.model, documents, get_folder(arguments), num_turns=arguments.turns)


def run_arm(report: Report) -> None:
    report_arm(report, report.arguments.model, read_test_chapters(report.arguments))


def run_chromium(report: Report) -> None:
    report_chromium(report, report.arguments.model, read_test_chapters(report.arguments))


PARTS = {
    "train": run_train,
    "llama": run_llama,
    "bandwidth": run_bandwidth,
    "shipped": run_shipped,
    "arm": run_arm,
    "chromium": run_chromium,
    "fuzzing": report_fuzzing,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=PARTS)
    add_lab_options(parser, "the folder with the splits of the books")
    parser.add_argument("--only", nargs="+", choices=RECIPES, default=list(RECIPES), help="the models of `train`")
    parser.add_argument("--model", type=Path, default=SHIPPED_FILE, help="a file to use instead of the shipped one")
    parser.add_argument("--cpu-seconds", type=int, default=3600, help="training time per model; default: 3600")
    parser.add_argument("--test-bytes", type=int, help="score only the start of the test split")
    parser.add_argument("--turns", type=int, default=100, help="repeats of each timing; default: 100")
    report = Report(__file__, parser=parser)
    try:
        Books(report.arguments.data).read("test")
    except ValueError as error:
        parser.error(str(error))
    torch.set_num_threads(1)
    PARTS[report.arguments.part](report)
    return report.finish(report.arguments.part)
