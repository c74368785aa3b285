"""Measure for how long the training loop of `1b` waits for the host, with jobs in its own thread and in the background.

The trainer, the step hook, the node and its store are real. A step sleeps instead of computing, as the host would while
a GPU works, and the held-out loss is a constant. The "device" is main memory, so no copy crosses a bus.
"""

from __future__ import annotations

import asyncio
import math
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any
from unittest import mock

import numpy as np
import torch

from benchmarks.common.report import Report
from spikemesh.diloco.hook import StepHook
from spikemesh.diloco.outer.result import StepReport
from spikemesh.diloco.rounds import manager as rounds
from spikemesh.diloco.rounds.worker import Worker
from spikemesh.lm.data.stream import Position
from spikemesh.lm.presets import Preset, load_preset
from spikemesh.lm.train import Trainer
from spikemesh.lm.train import trainer as trainer_module
from spikemesh.lm.worker import run_loop
from spikemesh.swarm.node import Node
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.files.scratch import get_temp_folder
from tests.support.lone_node import open_lone_node, receive_foreign_update

STEP_S = 0.9
"""About the estimated time of a step of `1b` on a T4."""
NUM_ROUNDS = 3
MAX_ROUND_WAIT_S = 3.0
MAX_REBASE_WAIT_S = 0.5


@dataclass
class Waits:
    """Times in seconds, one per round.

    Attributes:
        round_s: The loop's wait for the end of a round, including the swapping of weights for three evaluations.
        rebase_s: Its wait for one rebase in the middle of a round.
        publishing_s: The duration of the job that ends a round.
    """

    round_s: list[float] = field(default_factory=list)
    rebase_s: list[float] = field(default_factory=list)
    publishing_s: list[float] = field(default_factory=list)


class SleepingTrainer(Trainer):
    """Adds up the time between its steps. In the middle of each round, another worker's update arrives."""

    def __init__(
        self, preset: Preset, node: Node, loop: asyncio.AbstractEventLoop, *, step_s: float, **options: Any
    ) -> None:
        text = np.zeros(1 << 16, np.uint8)
        super().__init__(*preset, node.ledger.theta0, text, seed=0, held_out=text, **options)
        self._runner.train_step = self._sleep  # type: ignore[method-assign, assignment]
        self._receive: Callable[[int], None] = lambda seq: asyncio.run_coroutine_threadsafe(
            receive_foreign_update(node, seq), loop
        ).result()
        self._step_s = step_s
        self._step_end_s = 0.0
        self._waited_s = 0.0
        self.waits = Waits()

    def run(self, hook: StepHook, save_position: Callable[[Position], None] | None = None) -> None:
        self._hook = hook
        super().run(hook, save_position)

    def _sleep(self, *_: object) -> StepReport:
        self._waited_s += time.perf_counter() - self._step_end_s
        inner_steps = self.train_config.inner_steps
        if self.learner.round_steps == inner_steps // 2:
            self._finish_measuring_round()
            self._receive(1 + self.learner.step // inner_steps)
            self._change_weights()
        elif self.learner.round_steps == inner_steps - 1:
            self.waits.rebase_s.append(self._waited_s)
            self._waited_s = 0.0
        if self._hook.job is not None:  # The other steps would only make the benchmark longer.
            time.sleep(self._step_s)
        self._step_end_s = time.perf_counter()
        return StepReport(loss=1.0, num_tokens=self.train_config.batch_size * self.train_config.seq_len)

    def _finish_measuring_round(self) -> None:
        if self.learner.step > self.train_config.inner_steps:  # Otherwise this is the first round.
            self.waits.round_s.append(self._waited_s)
            self.waits.publishing_s.append(self.learner.round_length.publishing_s)
        self._waited_s = 0.0
        if len(self.waits.round_s) == NUM_ROUNDS:
            raise _Finished

    def _change_weights(self) -> None:
        for values in self.model.parameters():
            values.detach().add_(torch.rand_like(values).sub_(0.5), alpha=1e-3)


class _Finished(Exception):
    """Ends the loop without the wait for a last save."""


async def _measure(preset: Preset, theta: Vector, folder: Path, *, step_s: float, in_background: bool) -> Waits:
    loop = asyncio.get_running_loop()
    with open_lone_node(folder, theta) as node, ThreadPoolExecutor(1) as thread:
        build = partial(
            SleepingTrainer, preset, node, loop, step_s=step_s, scratch_folder=folder, in_background=in_background
        )
        trainer = await loop.run_in_executor(thread, build)
        worker = Worker(
            node=node,
            loop=partial(run_loop, trainer, thread),
            folder=folder,
        )
        try:
            await worker.run()
        except _Finished:
            assert not worker.statistics().num_unpublished, "a withheld update would have skipped most of the work"
    return trainer.waits


def measure_waits(preset: Preset, *, step_s: float, in_background: bool) -> Waits:
    """Train a model of this preset's size for `NUM_ROUNDS` rounds, with steps of `step_s` seconds."""
    theta = np.random.default_rng(0).random(preset.model.layout.num_parameters, np.float32)
    with (
        tempfile.TemporaryDirectory(dir=get_temp_folder()) as folder,
        mock.patch.object(trainer_module, "evaluate_loss", lambda *_, **__: 1.0),
        mock.patch.object(rounds, "REBASE_COORDINATES_PER_S", math.inf),  # A rebase is due at once.
    ):
        return asyncio.run(_measure(preset, theta, Path(folder), step_s=step_s, in_background=in_background))


def report_host_waits(report: Report) -> None:
    """Report the loop's waits. Only those with jobs in the background, as on a GPU, have targets."""
    preset = load_preset("1b", {"train.warmup_steps": 1})
    note = f"median of {NUM_ROUNDS} on the CPU, with steps that sleep for {STEP_S} s"
    round_note = f"{note}; includes swapping the weights for evaluation, but no forward pass"
    for mode, in_background in (("foreground", False), ("background", True)):
        report.begin(f"the waits for jobs in the {mode}")
        waits = measure_waits(preset, step_s=STEP_S, in_background=in_background)
        round_target = MAX_ROUND_WAIT_S if in_background else None
        rebase_target = MAX_REBASE_WAIT_S if in_background else None
        report.at_most(f"wait.{mode}.round", median(waits.round_s), "s", target=round_target, note=round_note)
        report.at_most(f"wait.{mode}.rebase", median(waits.rebase_s), "s", target=rebase_target, note=note)
        if in_background:
            report.record("publishing.background", median(waits.publishing_s), "s", note=f"{note}; the job's duration")
