"""Measure how a swarm shares one budget, and what it costs to extend a finished run."""

from __future__ import annotations

import contextlib
import tempfile
import threading
import time
from functools import partial
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import torch

import spikemesh
from benchmarks.common.datasets import InMemoryDataset
from benchmarks.swarm.support.emulation import LATENCY_STEPS, Swarm, make_members
from benchmarks.swarm.support.tasks import Task, initialize_on_text
from spikemesh.diloco.outer.result import StepReport
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import Trainer
from spikemesh.notices import Code, Notice
from spikemesh.utils.units import nats_to_bits

STEP_TIMES_S = (0.1, 0.3, 0.3)
"""How long a step takes on each worker. The real step is much shorter, and the worker sleeps for the rest."""
INNER_STEPS = 20
HANG_S = 600.0

NUM_EMULATED_WORKERS = 4


class Sharing(NamedTuple):
    """How workers of different speeds have shared a budget.

    Attributes:
        num_updates: The number of updates of each worker, in descending order.
        update_ratio: The updates of the fastest worker, divided by those of the next one.
        stop_spread_rounds: The time from the first worker's stop to the last one's, in rounds of the fastest worker.
    """

    num_updates: list[int]
    update_ratio: float
    stop_spread_rounds: float


class Extension(NamedTuple):
    """Held-out losses in bits per byte.

    Attributes:
        finished_bpb: That of a run at the end of its first budget.
        extended_bpb: That of the same run, after it has trained on until twice that budget.
        planned_bpb: That of a run that had the doubled budget from the start.
    """

    finished_bpb: float
    extended_bpb: float
    planned_bpb: float

    @property
    def gap_bpb(self) -> float:
        return self.extended_bpb - self.planned_bpb


def measure_sharing(num_updates: int = 50) -> Sharing:
    """Train `tiny` on three real nodes in this process, of which one is three times as fast as the others."""
    overrides = {"train.inner_steps": INNER_STEPS}
    budget_tokens = num_updates * load_preset("tiny", overrides).train.round_tokens
    train_step = Trainer.train_step
    step_times_s: dict[Trainer, float] = {}
    start_line = threading.Barrier(len(STEP_TIMES_S))
    stop_times_s: dict[int, float] = {}

    def take_timed_step(trainer: Trainer, progress: float) -> StepReport:
        if trainer not in step_times_s:
            # The barrier starts all workers together, and gives each a different number.
            step_times_s[trainer] = STEP_TIMES_S[start_line.wait(HANG_S)]
        end_s = time.monotonic() + step_times_s[trainer]
        report = train_step(trainer, progress)
        time.sleep(max(0.0, end_s - time.monotonic()))
        return report

    def note_stop(index: int, event: Notice) -> None:
        if event.code == Code.TRAINING_FINISHED:
            stop_times_s[index] = time.monotonic()

    with contextlib.ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.enter_context(mock.patch.object(Trainer, "train_step", take_timed_step))
        created = spikemesh.create(root / "0", preset="tiny", tokens=budget_tokens, overrides=overrides)
        stack.callback(created.admin_key_path.unlink)
        nodes: list[spikemesh.Run] = []
        for index in range(len(STEP_TIMES_S)):
            run = nodes[0].ticket if nodes else created
            on_event = partial(note_stop, index)
            node = spikemesh.join(run, root / str(index), bind="127.0.0.1:0", threads=1, on_event=on_event)
            nodes.append(stack.enter_context(node))
        for node in nodes:
            node.wait(HANG_S)
        counts = [member.num_updates for member in nodes[0].members().members]

    spread_s = max(stop_times_s.values()) - min(stop_times_s.values())
    return Sharing(counts, counts[0] / counts[1], spread_s / (INNER_STEPS * min(STEP_TIMES_S)))


def measure_extension(num_updates: int = 80, seed: int = 0) -> Extension:
    """Train `nano` in an emulated swarm with a budget of `num_updates`, which is doubled at the end or at the start."""
    torch.set_num_threads(1)
    preset = load_preset("nano")
    train_config = preset.train
    first_config = train_config.with_num_updates(num_updates)
    doubled_config = train_config.with_num_updates(2 * num_updates)
    corpus = InMemoryDataset.standard_library()
    family, theta0 = initialize_on_text(preset, corpus.train_text)
    task = Task(family, theta0, corpus, doubled_config, preset.outer, seed)

    def make_swarm() -> Swarm:
        members = make_members(task.make_workers(NUM_EMULATED_WORKERS), train_config.inner_steps)
        return Swarm(task.theta0, members, latency=LATENCY_STEPS)

    extended = make_swarm()
    planned = make_swarm()
    losses = []
    for swarm, config in ((extended, first_config), (extended, doubled_config), (planned, doubled_config)):
        swarm.run(config)
        losses.append(nats_to_bits(task.compute_loss(swarm.theta)))
    return Extension(*losses)
