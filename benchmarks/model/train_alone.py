"""Compare `spikemesh train` with the bare training step in speed, and with a lone member of a run in loss.

All train one preset on Python's standard library, on the CPU with the same number of threads. The speed of `train` is
taken from its first step to its last, so it includes the rounds, the checkpoints and the scoring in the background. The
bare step is timed before `train` on the initial weights, and afterward on the trained ones. If those two differ much,
the machine was not idle.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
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


@dataclass
class StepTimes:
    """Sums over all steps but the first, which warms up.

    Attributes:
        wall_s: The time from the end of the first step to the end of the last.
        cpu_s: The CPU time of all threads meanwhile.
        stepping_s: The part of `wall_s` that was spent within steps.
    """

    num_steps: int = 0
    wall_s: float = 0.0
    cpu_s: float = 0.0
    stepping_s: float = 0.0


@contextmanager
def time_steps() -> Iterator[StepTimes]:
    times = StepTimes()
    take_step = Trainer.train_step
    first_end: tuple[float, float] | None = None

    def take_timed_step(trainer: Trainer, progress: float) -> StepReport:
        nonlocal first_end
        start_s = time.perf_counter()
        report = take_step(trainer, progress)
        end_s = time.perf_counter()
        if first_end is None:
            first_end = end_s, time.process_time()
            return report
        first_wall_s, first_cpu_s = first_end
        times.num_steps += 1
        times.wall_s = end_s - first_wall_s
        times.cpu_s = time.process_time() - first_cpu_s
        times.stepping_s += end_s - start_s
        return report

    with patch.object(Trainer, "train_step", take_timed_step):
        yield times


def time_bare_steps(folder: Path, num_steps: int) -> StepTimes:
    """Train from the run's current weights in a plain loop, without a node."""
    preset = read_preset(RunFolder(folder).read_genesis())
    plan = plan_training(preset.family, preset.train, device="cpu")
    trainer = Trainer(*preset, read_merged_weights(folder).theta, Corpus.load(None).train_text, seed=0, plan=plan)
    with time_steps() as times:
        trainer.train(num_steps, progress=0.0)
    return times


def measure_speed(report: Report, folder: Path) -> None:
    arguments = report.arguments
    spikemesh.create(folder, preset=arguments.preset, tokens=arguments.tokens, seed=0, relay="none")
    before = time_bare_steps(folder, arguments.bare_steps)
    start_s = time.perf_counter()
    options = {"threads": arguments.threads, "nice": 0}  # That is the priority of the bare steps.
    with time_steps() as alone:
        trial = spikemesh.train(folder, device="cpu", options=options, on_progress=None)
    total_s = time.perf_counter() - start_s
    after = time_bare_steps(folder, arguments.bare_steps)

    bare_steps_s = [bare.wall_s / bare.num_steps for bare in (before, after)]
    bare_cpu_s = fmean(bare.cpu_s / bare.num_steps for bare in (before, after))
    curve = trial.validation_curve()
    note = f"{arguments.preset}, {curve[-1].num_tokens:,} tokens, {format_count(arguments.threads, 'thread')}"
    unit = "of the bare step's"
    report.at_least("speed", fmean(bare_steps_s) * alone.num_steps / alone.wall_s, unit, target=0.95, note=note)
    report.record("speed_per_cpu_second", bare_cpu_s * alone.num_steps / alone.cpu_s, unit, note=note)
    report.record("bare_step", Spread.from_values(bare_steps_s), "s", note="before and after train")
    report.record("stepping_share", alone.stepping_s / alone.wall_s, "of the time", note="the rest is between steps")
    report.record("start_and_end", total_s - alone.wall_s, "s", note="before the second step, and after the last")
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
    parser.add_argument("--bare-steps", type=int, default=500, help="before train, and again afterward")
    parser.add_argument("--threads", type=int, default=1)
    report = Report(__file__, parser=parser)
    keep_freed_memory()  # `train` does this, and the bare step gains from it too.
    torch.set_num_threads(report.arguments.threads)
    with TemporaryDirectory() as root, patch.dict(os.environ, SPIKEMESH_ADMIN_KEYS=f"{root}/keys"):
        measure_speed(report, Path(root, "speed"))
        measure_loss(report, Path(root))
    return report.finish()
