"""Compare `spikemesh train` with the bare training step in speed, and with a lone member of a run in loss.

All train one preset on Python's standard library, on the CPU with the same number of threads. The speed of `train` is
taken from its first step to its last, so it includes the rounds, the checkpoints and the scoring in the background.

A shared machine's speed drifts within minutes. `train` therefore runs in a process of its own, which is suspended every
few seconds while this one takes bare steps.
"""

from __future__ import annotations

import argparse
import os
import signal
import time
from concurrent.futures import ProcessPoolExecutor, wait
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import NamedTuple
from unittest.mock import patch

import torch

import spikemesh
from benchmarks.common.report import Report, Spread
from spikemesh.diloco.outer.result import StepReport
from spikemesh.lm.data import Corpus
from spikemesh.lm.presets import read_preset
from spikemesh.lm.train import Trainer, plan_training
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights
from spikemesh.utils.system.memory import keep_freed_memory
from spikemesh.utils.units import format_count

TRAIN_TURN_S = 4.0
BARE_TURN_STEPS = 12


class Interval(NamedTuple):
    """Two readings of the monotonic clock, which all processes share."""

    start_s: float
    end_s: float

    @property
    def duration_s(self) -> float:
        return self.end_s - self.start_s


def time_train(folder: Path, num_threads: int) -> list[Interval]:
    """Call `spikemesh.train`, and return when it took each step."""
    steps = []
    take_step = Trainer.train_step

    def take_timed_step(trainer: Trainer, progress: float) -> StepReport:
        start_s = time.monotonic()
        report = take_step(trainer, progress)
        steps.append(Interval(start_s, time.monotonic()))
        return report

    options = {"threads": num_threads, "nice": 0}  # That is the priority of the bare steps.
    with patch.object(Trainer, "train_step", take_timed_step):
        spikemesh.train(folder, device="cpu", options=options, on_progress=None)
    return steps


def make_bare_trainer(folder: Path) -> Trainer:
    preset = read_preset(RunFolder(folder).read_genesis())
    plan = plan_training(preset.family, preset.train, device="cpu")
    return Trainer(*preset, read_merged_weights(folder).theta, Corpus.load(None).train_text, seed=0, plan=plan)


def take_turns(folder: Path, num_threads: int) -> tuple[list[Interval], list[Interval]]:
    """Return the steps of `train`, and the turns in which it was suspended for bare steps."""
    trainer = make_bare_trainer(folder)
    turns = []
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        child = pool.submit(os.getpid).result()
        training = pool.submit(time_train, folder, num_threads)
        while not wait([training], TRAIN_TURN_S).done:
            os.kill(child, signal.SIGSTOP)
            try:
                start_s = time.monotonic()
                trainer.train(BARE_TURN_STEPS, progress=0.0)
                turns.append(Interval(start_s, time.monotonic()))
            finally:
                os.kill(child, signal.SIGCONT)
        return training.result(), turns


def measure_speed(report: Report, folder: Path) -> None:
    arguments = report.arguments
    trial = spikemesh.create(folder, preset=arguments.preset, tokens=arguments.tokens, seed=0, relay="none")
    (warmup, *steps), turns = take_turns(folder, arguments.threads)
    whole = Interval(warmup.end_s, steps[-1].end_s)
    turns = [turn for turn in turns[1:] if whole.start_s < turn.start_s < whole.end_s]  # The first one warms up.
    if not turns:
        raise SystemExit("The run was too short for a comparison. Raise --tokens.")
    train_s = whole.duration_s - sum(turn.duration_s for turn in turns)
    bare_steps_s = [turn.duration_s / BARE_TURN_STEPS for turn in turns]

    curve = trial.validation_curve()
    note = f"{arguments.preset}, {curve[-1].num_tokens:,} tokens, {format_count(arguments.threads, 'thread')}"
    report.at_least("speed", fmean(bare_steps_s) * len(steps) / train_s, "of the bare step's", target=0.95, note=note)
    report.record("bare_step", Spread.from_values(bare_steps_s), "s", note=f"in {len(turns)} turns")
    report.record("validation_points", len(curve), "points", note=note)


def measure_loss(report: Report, root: Path) -> None:
    arguments = report.arguments
    trial = spikemesh.train(
        root / "trial",
        preset=arguments.preset,
        tokens=arguments.loss_tokens,
        seed=0,
        device="cpu",
        threads=arguments.threads,
        on_progress=None,
    )
    created = spikemesh.create(root / "member", like=trial, relay="none")
    with spikemesh.join(created, bind="127.0.0.1:0", device="cpu", threads=arguments.threads) as member:
        member.wait()
    point = trial.validation_curve()[-1]
    member_loss = member.validation_curve()[-1].bits_per_byte
    # Both take the same steps, until a seal rounds the member's weights. Any difference is therefore chance.
    note = f"after {point.num_tokens:,} tokens; a lone member: {member_loss:.4f}"
    report.record("loss", point.bits_per_byte, "bits per byte", note=note)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--preset", default="storybook")
    parser.add_argument("--tokens", help="the budget for the speed; default: the preset's")
    parser.add_argument("--loss-tokens", default="262144", help="the budget for the loss")
    parser.add_argument("--threads", type=int, default=1)
    report = Report(__file__, parser=parser)
    keep_freed_memory()  # `train` does this, and the bare step gains from it too.
    torch.set_num_threads(report.arguments.threads)
    with TemporaryDirectory() as root, patch.dict(os.environ, SPIKEMESH_ADMIN_KEYS=f"{root}/keys"):
        measure_speed(report, Path(root, "speed"))
        measure_loss(report, Path(root))
    return report.finish()
