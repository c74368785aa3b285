"""Estimate for how long a fast card that trains `1b` waits for the host.

All work of the host is real and runs in real time: the trainer's loop, the step hook and its jobs, the copies into and
out of the staging buffers, and a node with its store, which merges four updates of another worker in each round. The
sum of all updates has changed almost every weight, as it has late in a run, which makes it slow to read.

`simulated_card.py` stands in for the GPU. The card *waits* whenever it computes neither a step nor a held-out loss, so
also while it copies. A slow host finishes fewer than four rebases between two publishings, because one rebase then
takes in several updates. The missing ones are added at the measured wait of the others.
"""

from __future__ import annotations

import asyncio
import math
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import mean
from typing import Any
from unittest import mock

import numpy as np
import torch
from torch import Tensor

from benchmarks.common.report import Report
from benchmarks.model.support.simulated_card import (
    BUS_BYTES_PER_S,
    WEIGHT_SCALE,
    SimulatedBuffer,
    SimulatedCard,
)
from spikemesh.diloco import staging
from spikemesh.diloco.hook import StepHook
from spikemesh.diloco.rounds import manager
from spikemesh.diloco.rounds.worker import Worker
from spikemesh.lm.data.stream import Position
from spikemesh.lm.presets import Preset, load_preset
from spikemesh.lm.train import DevicePlan, Trainer, tbptt
from spikemesh.lm.train.trainer import DeviceWeights
from spikemesh.lm.worker import run_loop
from spikemesh.swarm.clock import NICENESS
from spikemesh.swarm.codec import TOP_K, QuantizedDelta, StoredVector, encode_tiles
from spikemesh.swarm.node import Node
from spikemesh.utils.coordinates import TILE_COORDINATES, Vector, iter_tiles
from spikemesh.utils.files.scratch import Blob, Scratch
from spikemesh.utils.system.folders import get_temp_folder
from tests.support.lone_node import open_lone_node
from tests.support.sim.fixtures import GENESIS, make_update

STEP_S = 0.2
"""About the time of a step of `1b` on an RTX 4090."""
STEP_LAUNCHES = 2400
FORWARD_FRACTION = 1 / 3
"""A held-out loss takes this part of a step's time and launches."""
NUM_REBASES = 4
NUM_ROUNDS = 3
CHANGED_FRACTION = 0.99
MAX_WAITING_SHARE = 0.05


@dataclass
class Round:
    """What happened from the end of one round to the end of the next.

    Attributes:
        publishing_wait_s: The card's wait for the round's end, and while that round was published.
        stall_s: The part of that in which the loop was a quarter of a round ahead, and had nothing to do.
        rebase_wait_s: Its wait for all later rebases, and during them.
        other_wait_s: Its wait while no job was running.
        publishing_s: After how long the update was published, and the model had the new merged weights.
    """

    publishing_wait_s: float = 0.0
    stall_s: float = 0.0
    rebase_wait_s: float = 0.0
    other_wait_s: float = 0.0
    num_rebases: int = 0
    bus_bytes: int = 0
    publishing_s: float = math.nan


class SimulatedTrainer(Trainer):
    """Takes its steps on a `SimulatedCard`, and charges each wait of the card to the job that was running.

    Args:
        receive_update: Lets another worker's update arrive, without waiting for it.

    Attributes:
        rounds: The first is trained at no cost, so that there is something to publish. The second is a warm-up.
    """

    def __init__(
        self,
        preset: Preset,
        theta: Vector,
        card: SimulatedCard,
        receive_update: Callable[[], None],
        *,
        step_s: float,
        folder: Path,
    ) -> None:
        text = np.zeros(1 << 20, np.uint8)
        plan = DevicePlan(device="meta", micro_batch=preset.train.batch_size)
        super().__init__(*preset, theta, text, seed=0, held_out=text, plan=plan, scratch_folder=folder)
        self._accumulator.backward = self._compute_gradient  # type: ignore[method-assign, assignment]
        # The card's noise is equally large in all tensors. Top-k would pick only those with a small learning rate, and
        # an update that touches few chunks is merged faster than a real one.
        outer = self.learner.outer
        outer.lr_multipliers = [multiplier._replace(factor=1.0) for multiplier in outer.lr_multipliers]
        self._card = card
        self._receive_update = receive_update
        self._step_s = step_s
        self._job: object = None
        self._was_publishing = False
        self._round_start_s = 0.0
        self._idle_s = 0.0
        self.rounds = [Round()]

    def run(self, hook: StepHook, save_position: Callable[[Position], None] | None = None) -> None:
        self._hook = hook
        requests = self.learner.loss_requests
        wait = requests.wait

        def time_stall(job: Future[Any]) -> None:
            start_s = time.perf_counter()
            wait(job)
            if hook.is_publishing:
                self.rounds[-1].stall_s += time.perf_counter() - start_s

        requests.wait = time_stall  # type: ignore[method-assign]
        super().run(hook, save_position)

    def compute_loss(self, theta: Vector) -> float:
        self._card.compute(FORWARD_FRACTION * self._step_s, round(FORWARD_FRACTION * self._num_launches))
        return 1.0

    @property
    def _num_launches(self) -> int:
        return math.ceil(STEP_LAUNCHES * self._step_s / STEP_S)

    def _compute_gradient(self, *_: object) -> tuple[Tensor, Tensor, None]:
        inner_steps = self.train_config.inner_steps
        if len(self.rounds) > 1:
            if self.learner.round_steps % (inner_steps // NUM_REBASES) == inner_steps // NUM_REBASES // 2:
                self._receive_update()
            self._card.compute(self._step_s, self._num_launches)
        self._charge_wait()
        if self.learner.round_steps == inner_steps - 1:
            self._begin_round()
        return torch.ones(()), torch.ones(()), None

    def _charge_wait(self) -> None:
        """Add the wait since the end of the last step. If a job has ended in between, that has caused it."""
        now_s = time.perf_counter()
        idle_s = now_s - self._card.computing_s
        wait_s = idle_s - self._idle_s
        current = self.rounds[-1]
        hook = self._hook
        if hook.is_publishing or self._was_publishing:
            current.publishing_wait_s += wait_s
            current.publishing_s = now_s - self._round_start_s
        elif hook.job is not None or self._job is not None:
            current.rebase_wait_s += wait_s
        else:
            current.other_wait_s += wait_s
        if hook.job not in (None, self._job) and not hook.is_publishing:
            current.num_rebases += 1
        self._idle_s = idle_s
        self._job = hook.job
        self._was_publishing = hook.is_publishing

    def _begin_round(self) -> None:
        self.rounds[-1].bus_bytes = self._card.bus_bytes
        self._card.bus_bytes = 0
        if len(self.rounds) == 2 + NUM_ROUNDS:
            raise _Finished
        self.rounds.append(Round())
        self._round_start_s = time.perf_counter()


class _Finished(Exception):
    """Ends the loop without the wait for a last save."""


def _make_delta(size: int, fraction: float, folder: Path) -> Blob:
    """Encode an update that changes a random `fraction` of the weights. All full tiles are equal, which saves time."""
    rng = np.random.default_rng(2)

    def make_tile(length: int) -> QuantizedDelta:
        indices = np.flatnonzero(rng.random(length) < fraction)
        values = rng.normal(0, WEIGHT_SCALE, len(indices)).astype(np.float32)
        return QuantizedDelta.from_values(values, indices, length, TOP_K, GENESIS.fixed_point_exponent)

    lengths = [span.stop - span.start for span in iter_tiles(size)]
    tiles = {length: make_tile(length) for length in sorted(set(lengths))}
    return encode_tiles((tiles[length] for length in lengths), size, folder)


def _store_initial_weights(size: int, folder: Path) -> Vector:
    """Return random weights that are read from a file, like those of a real node."""
    tile = np.random.default_rng(0).normal(0, WEIGHT_SCALE, min(size, TILE_COORDINATES)).astype(np.float32)
    file = Scratch(tile.itemsize * size, folder)
    for span in iter_tiles(size):
        file.write(tile.itemsize * span.start, tile[: span.stop - span.start].data)
    return StoredVector(file.read, 0, tile.dtype, (size,))


async def _receive(node: Node, seq: int, delta: Blob) -> None:
    assert await node.publish(*make_update(1, seq, delta=delta, run_id=node.ledger.run_id))


async def _measure(preset: Preset, card: SimulatedCard, folder: Path, step_s: float) -> list[Round]:
    loop = asyncio.get_running_loop()
    size = preset.model.layout.num_parameters
    theta = _store_initial_weights(size, folder)
    delta = _make_delta(size, preset.outer.topk_fraction, folder)
    arrivals: list[Future[None]] = []
    with open_lone_node(folder, theta) as node, ThreadPoolExecutor(1) as thread:
        await _receive(node, 1, _make_delta(size, CHANGED_FRACTION, folder))

        def receive_update() -> None:
            arrivals.append(asyncio.run_coroutine_threadsafe(_receive(node, 2 + len(arrivals), delta), loop))

        build = partial(SimulatedTrainer, preset, theta, card, receive_update, step_s=step_s, folder=folder)
        trainer = await loop.run_in_executor(thread, build)
        worker = Worker(node=node, loop=partial(run_loop, trainer, thread, niceness=NICENESS), folder=folder)
        try:
            await worker.run()
        except _Finished:
            assert not worker.statistics().num_unpublished, "a withheld update would have skipped most of the work"
        await asyncio.gather(*map(asyncio.wrap_future, arrivals))
    return trainer.rounds[2:]


@contextmanager
def _use_card(card: SimulatedCard) -> Iterator[None]:
    def copy_weights(weights: DeviceWeights) -> None:
        for values in weights._parameters:
            card.move_in_memory(2 * values.nbytes)

    with (
        mock.patch.object(staging, "StagingBuffer", partial(SimulatedBuffer, card)),
        mock.patch.multiple(DeviceWeights, stash=copy_weights, unstash=copy_weights),
        mock.patch.object(tbptt, "clip_and_step", lambda *_: None),  # The step's time includes it.
        mock.patch.object(manager, "REBASE_COORDINATES_PER_S", math.inf),  # A rebase is due at once.
    ):
        yield


def measure_rounds(preset: Preset, *, step_s: float) -> list[Round]:
    """Train a model of this preset's size for `NUM_ROUNDS` measured rounds, with steps of `step_s` seconds."""
    card = SimulatedCard()
    with tempfile.TemporaryDirectory(dir=get_temp_folder()) as folder, _use_card(card):
        return asyncio.run(_measure(preset, card, Path(folder), step_s))


def estimate_rebase_wait_s(rounds: list[Round]) -> float:
    """Return the mean wait for one rebase. If there was none, its wait is unknown, and counts as infinite."""
    num_rebases = sum(round.num_rebases for round in rounds)
    return sum(round.rebase_wait_s for round in rounds) / num_rebases if num_rebases else math.inf


def estimate_waiting_share(rounds: list[Round], training_s: float, *, with_stall: bool = True) -> float:
    """Return the part of the time that the card waits, if the steps of a round take `training_s`."""
    wait_s = mean(round.publishing_wait_s + round.other_wait_s for round in rounds)
    if not with_stall:
        wait_s -= mean(round.stall_s for round in rounds)
    wait_s += NUM_REBASES * estimate_rebase_wait_s(rounds)
    return 1 - training_s / (training_s + wait_s)


def report_host_waits(report: Report) -> None:
    preset = load_preset("1b", {"train.warmup_steps": 1})
    inner_steps = preset.train.inner_steps
    report.begin("the waits of a simulated card")
    rounds = measure_rounds(preset, step_s=STEP_S)
    note = f"mean of {NUM_ROUNDS} rounds with {inner_steps} steps of {STEP_S} s; a real host and a simulated card"

    def record_mean(name: str, field: str, unit: str) -> None:
        report.record(name, mean(getattr(round, field) for round in rounds), unit, note=note)

    record_mean("publishing", "publishing_s", "s")
    record_mean("rebases", "num_rebases", "per round, after publishing")
    record_mean("bus", "bus_bytes", "bytes per round")
    record_mean("wait.publishing", "publishing_wait_s", "estimated s per round")
    record_mean("wait.publishing.stall", "stall_s", "estimated s per round")
    report.record("wait.rebase", estimate_rebase_wait_s(rounds), "estimated s per rebase", note=note)
    record_mean("wait.other", "other_wait_s", "estimated s per round")
    share = estimate_waiting_share(rounds, inner_steps * STEP_S)
    share_note = f"{note}; with {NUM_REBASES} rebases per round, and a bus of {BUS_BYTES_PER_S / 1e9:g} GB/s"
    report.at_most("wait.share", share, "estimated fraction", target=MAX_WAITING_SHARE, note=share_note)
    share = estimate_waiting_share(rounds, inner_steps * STEP_S, with_stall=False)
    report.record("wait.share.without_stall", share, "estimated fraction", note=share_note)
