"""Compare `spikemesh train` with the bare training step in speed, and with a lone member of a run in loss.

All three train one preset on Python's standard library, on the CPU. The speed of `train` is taken from its first step
to its last, so it includes the rounds, the checkpoints and the scoring in the background.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import spikemesh
from benchmarks.common.report import Report
from spikemesh.diloco.outer.result import StepReport
from spikemesh.lm.data import Corpus
from spikemesh.lm.presets import read_preset
from spikemesh.lm.train import Trainer, plan_training
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_initial_tensors
from spikemesh.utils.coordinates import INITIAL_WEIGHTS_KEY

BARE_STEPS = 200


@contextmanager
def time_steps() -> Iterator[dict[str, float]]:
    """Yield a dictionary. After the block, it has the mean "wall" and "cpu" seconds between the ends of two steps."""
    ends = []
    take_step = Trainer.train_step

    def take_timed_step(trainer: Trainer, progress: float) -> StepReport:
        report = take_step(trainer, progress)
        ends.append({"wall": time.perf_counter(), "cpu": time.process_time()})
        return report

    step_s: dict[str, float] = {}
    with patch.object(Trainer, "train_step", take_timed_step):
        yield step_s
    step_s |= {clock: (ends[-1][clock] - ends[0][clock]) / (len(ends) - 1) for clock in ends[0]}


def take_bare_steps(folder: RunFolder) -> None:
    genesis = folder.read_genesis()
    preset = read_preset(genesis)
    weights = read_initial_tensors(folder.path, genesis, [INITIAL_WEIGHTS_KEY])[INITIAL_WEIGHTS_KEY]
    plan = plan_training(preset.family, preset.train, device="cpu")
    Trainer(*preset, weights, Corpus.load(None).train_text, seed=0, plan=plan).train(BARE_STEPS, progress=0.0)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--preset", default="storybook")
    parser.add_argument("--tokens", default="16M", help="a shorter run spends more of its time on validation")
    report = Report(__file__, parser=parser)
    arguments = report.arguments
    with TemporaryDirectory() as root, patch.dict(os.environ, SPIKEMESH_ADMIN_KEYS=f"{root}/keys"):
        with time_steps() as alone_s:
            trial = spikemesh.train(
                Path(root, "trial"),
                preset=arguments.preset,
                tokens=arguments.tokens,
                seed=0,
                device="cpu",
                on_progress=None,
            )
        with time_steps() as bare_s:
            take_bare_steps(RunFolder(trial.path))
        created = spikemesh.create(Path(root, "member"), like=trial)
        with spikemesh.join(created, bind="127.0.0.1:0", device="cpu") as member:
            member.wait()

        note = f"{arguments.preset}, {arguments.tokens} tokens"
        report.at_least("speed", bare_s["wall"] / alone_s["wall"], "of the bare step's", target=0.95, note=note)
        report.record("speed_per_cpu_second", bare_s["cpu"] / alone_s["cpu"], "of the bare step's", note=note)
        member_loss = member.validation_curve()[-1].bits_per_byte
        loss = trial.validation_curve()[-1].bits_per_byte
        # Both take the same steps, until a seal rounds the member's weights. Any difference is therefore chance.
        report.record("loss", loss, "bits per byte", note=f"a lone member: {member_loss:.4f}")
    return report.finish()
