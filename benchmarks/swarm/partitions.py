"""Measure the loss of `nano` just after a partition heals, against the better of its two sides.

The part "matrix" emulates the training, and merges it with real nodes on a virtual clock. It covers three splits, three
lengths and each place of the sealers, and two laptops that share a bucket. "long" does the same for two workers that
are apart from the first round on. "processes" and "laptops" each repeat one cell with real processes. All parts
together take about half an hour.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import replace
from typing import get_args

import torch
from blake3 import blake3

from benchmarks.common.datasets import InMemoryDataset
from benchmarks.common.report import Report
from benchmarks.swarm.support import partition_processes
from benchmarks.swarm.support.partition_emulation import Recording, Sealers, heal, train_apart
from benchmarks.swarm.support.tasks import Floats, Task, initialize_on_text
from spikemesh.lm.presets import load_preset
from spikemesh.swarm.crdt.records import FULL_SHARE
from spikemesh.utils.system.memory import keep_freed_memory
from spikemesh.utils.units import nats_to_bits

SPLITS = ((1, 1), (2, 2), (3, 1))
SHARED_ROUNDS = 4
ROUNDS_APART = (1, 4, 12)
LONG_ROUNDS_APART = (4, 12, 16, 17, 48)
MAX_EXCESS_BPB = 0.03
UNIT = "bits per byte"


class Scorer:
    """Measures held-out losses in bits per byte. Many cells have the same weights, which it evaluates only once."""

    def __init__(self, task: Task) -> None:
        self.task = task
        self._losses: dict[bytes, float] = {}

    def score(self, theta: Floats) -> float:
        digest = blake3(theta.tobytes()).digest()
        if digest not in self._losses:
            self._losses[digest] = nats_to_bits(self.task.compute_loss(theta))
        return self._losses[digest]


def make_task(seed: int) -> Task:
    preset = load_preset("nano")
    corpus = InMemoryDataset.standard_library()
    family, theta0 = initialize_on_text(preset, corpus.train_text)
    return Task(family, theta0, corpus, preset.train, preset.outer, seed)


def report_cell(report: Report, name: str, scorer: Scorer, sides: Sequence[Floats], healed: Floats, note: str) -> None:
    first, second = map(scorer.score, sides)
    loss = scorer.score(healed)
    note = f"the sides had {first:.3f} and {second:.3f}, and then {loss:.3f}; {note}"
    report.at_most(f"{name}.excess", loss - min(first, second), UNIT, target=MAX_EXCESS_BPB, note=note)


def measure_recording(report: Report, name: str, scorer: Scorer, recording: Recording, lengths: Sequence[int]) -> None:
    """Heal a recorded partition after each of `lengths` rounds, in every way."""
    is_two_laptops = all(len(side) == 1 for side in recording.sides)
    common = heal(recording, 0, "neither").healed
    for num_rounds in lengths:
        for has_bucket in (False, True) if is_two_laptops else (False,):
            for sealers in get_args(Sealers):
                outcome = heal(recording, num_rounds, sealers, has_bucket=has_bucket)
                cell = f"{name}.{num_rounds}_rounds.{'bucket' if has_bucket else 'gossip'}.sealer_on_{sealers}"
                counts = sorted(outcome.shares.items())
                shares = ", ".join(f"{count} x {share / FULL_SHARE:g}" for share, count in counts)
                report_cell(report, cell, scorer, outcome.sides, outcome.healed, f"shares: {shares}")

        # Without shares, each side's progress since the last common model would be added in full.
        first, second = outcome.sides
        loss = scorer.score(first + second - common)
        report.record(f"{name}.{num_rounds}_rounds.sum", loss, UNIT, note="if both branches were added")
        loss = scorer.score((first + second) / 2)
        report.record(f"{name}.{num_rounds}_rounds.mean", loss, UNIT, note="if they were averaged with equal shares")


def measure_matrix(report: Report, scorer: Scorer) -> None:
    for split in SPLITS:
        recording = train_apart(make_task(report.arguments.seed), split, SHARED_ROUNDS, max(ROUNDS_APART))
        measure_recording(report, f"{split[0]}+{split[1]}", scorer, recording, ROUNDS_APART)


def measure_long(report: Report, scorer: Scorer) -> None:
    recording = train_apart(make_task(report.arguments.seed), (1, 1), 0, max(LONG_ROUNDS_APART))
    measure_recording(report, "1+1.from_start", scorer, recording, LONG_ROUNDS_APART)


def measure_processes(report: Report, scorer: Scorer) -> None:
    outcome = partition_processes.cut_off_founder(3, SHARED_ROUNDS, max(ROUNDS_APART))
    report_processes(report, "1+3.gossip", scorer, outcome)


def measure_laptops(report: Report, scorer: Scorer) -> None:
    outcome = partition_processes.share_bucket(SHARED_ROUNDS, max(ROUNDS_APART))
    report_processes(report, "1+1.bucket", scorer, outcome)


def report_processes(report: Report, name: str, scorer: Scorer, outcome: partition_processes.Outcome) -> None:
    note = (
        f"the first side had sealed {outcome.num_sealed} updates; "
        f"{outcome.num_averaged} averaged, {outcome.num_discarded} discarded"
    )
    scorer = Scorer(replace(scorer.task, family=outcome.family))  # The run has learned a tokenizer of its own.
    report_cell(report, f"{name}.{max(ROUNDS_APART)}_rounds", scorer, outcome.sides, outcome.healed, note)


PARTS = {"matrix": measure_matrix, "long": measure_long, "processes": measure_processes, "laptops": measure_laptops}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--part", choices=PARTS, action="append", help="run only this part; can be repeated")
    parser.add_argument("--seed", type=int, default=0, help="the seed of the emulated workers' batches")
    arguments = parser.parse_known_args()[0]
    torch.set_num_threads(1)
    keep_freed_memory()
    scorer = Scorer(make_task(arguments.seed))
    exit_code = 0
    for part in arguments.part or PARTS:
        report = Report(__file__, parser=argparse.ArgumentParser(parents=[parser], add_help=False))
        PARTS[part](report, scorer)
        exit_code |= report.finish(f"{part}.seed{arguments.seed}" if arguments.seed else part)
    return exit_code
