"""Run `spikemesh join` with a trainer that publishes noise, and keep a journal of what it publishes.

The hooks are those of `testbed.volunteers.join`. Their files are next to the node's folder, so that they survive a full
or lost disk. Each record and its delta are saved there before they are published.
"""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import msgspec
import numpy as np

from spikemesh.diloco.hook import StepHook
from spikemesh.diloco.outer.result import RoundResult, StepReport
from spikemesh.diloco.rounds.worker import Worker
from spikemesh.lm import worker as training_side
from spikemesh.run.session import NodeSession
from spikemesh.swarm.codec import TOP_K, QuantizedDelta, encode_delta, pages
from spikemesh.swarm.crdt import Record, Update
from spikemesh.ui.cli import main
from spikemesh.utils.coordinates import Vector
from testbed.deltas import select_top_k
from testbed.simulator.fixtures import GENESIS
from testbed.volunteers.join import ACKNOWLEDGED, FakeTrainer, Gate

NUM_COORDINATES = 30_000
"""A delta then has 11 kB, which is enough for a node that keeps them all to stand out."""

CACHED_PAGES = 6
"""The usual cache of the history would take the whole hour to fill, which looks like a leak."""


class Attempt(msgspec.Struct):
    """An update that a trainer has handed to its node."""

    body: Update
    delta: bytes


class NoiseTrainer(FakeTrainer):
    """Unlike its base class, it remembers no calls, and never repeats a delta after it has lost its state."""

    step_s = 1.2

    def __init__(self) -> None:
        super().__init__(seed=0, inner_steps=2)
        self.base = np.zeros(NUM_COORDINATES, np.float32)
        self.live = self.base

    def rebase(self, theta: Vector) -> None:
        self.outer.reset(theta)

    def train_step(self, progress: float) -> StepReport:
        return StepReport(loss=1.0, num_tokens=2)

    def compute_update(self, num_workers: int, staleness: float) -> RoundResult:
        noise = np.random.default_rng().standard_normal(NUM_COORDINATES, np.float32) / 1000
        kept = select_top_k(noise, 0.5)
        delta = QuantizedDelta.from_values(noise[kept], kept, NUM_COORDINATES, TOP_K, GENESIS.fixed_point_exponent)
        return RoundResult(delta=encode_delta(delta), weight=4096 // num_workers, num_tokens=8)


def get_journal_path(folder: Path) -> Path:
    return folder.with_suffix(".journal")


async def make_worker(session: NodeSession, _: training_side.TrainingSetup) -> Worker:
    journal = get_journal_path(session.folder.path)
    acknowledged = os.open(journal / ACKNOWLEDGED, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    publish = session.node.publish

    async def publish_and_log(record: Record, delta: bytes) -> bool:
        unfinished = journal / "unfinished"
        unfinished.write_bytes(msgspec.msgpack.encode(Attempt(record.body, bytes(delta))))
        unfinished.rename(journal / f"{record.id.hex()}.attempt")
        is_published = await publish(record, delta)
        if is_published:
            os.write(acknowledged, record.id)
        return is_published

    trainer = NoiseTrainer()
    worker = Worker(
        node=session.node,
        loop=lambda worker: asyncio.to_thread(trainer.run, StepHook(trainer.learner, worker)),
        folder=session.folder.path,
    )
    worker.start_round = Gate(journal, worker).start_round
    session.node.publish = publish_and_log
    return worker


if __name__ == "__main__":
    pages.CACHED_PAGES = CACHED_PAGES
    training_side.plan_device = lambda training, genesis: training
    training_side.make_worker = make_worker
    main()
