"""Emulate guests and their sealers in one process, on a virtual clock whose unit is one training step.

The emulation uses the real trainer, codec, `Aggregator` and record set, and the real estimates of the progress and of
the number of workers. Nothing is signed, and pools are summed in floating point.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from benchmarks.swarm.support.emulation import FIXED_POINT_EXPONENT, SPEEDS, Floats, WeightedDelta, Worker
from spikemesh.diloco.outer.result import RoundResult
from spikemesh.diloco.rounds.participation import Activity, classify_guests, count_activity, estimate_participation
from spikemesh.diloco.rounds.progress import ProgressEstimate
from spikemesh.lm.train import TrainConfig
from spikemesh.swarm.codec import WEIGHT_ONE, Rejection, open_delta
from spikemesh.swarm.crdt import Genesis, Record, RecordSet, Update
from spikemesh.swarm.pooling.aggregator import Aggregator, ClosedBatch, Submitted
from spikemesh.swarm.pooling.limits import MAX_ESTABLISHED_UPDATES, MAX_NEW_KEYS
from spikemesh.swarm.pooling.model import PoolingModel
from spikemesh.utils.coordinates import TensorSpec
from spikemesh.utils.files.scratch import Blob

RUN_ID = bytes(32)


class Timing(NamedTuple):
    """The sealers of a swarm, and how long things take.

    Attributes:
        interval: The steps between two pools of one sealer.
        latency: The steps from closing a batch until every node has its pool.
        step_s: The seconds that one step stands for, which decide how fast keys can become established.
    """

    num_sealers: int
    interval: float
    latency: float
    step_s: float


class Outcome(NamedTuple):
    """What has become of one update of the guest with the number `guest`, at the fraction `progress` of the budget."""

    guest: int
    progress: float
    rejection: Rejection | None


@dataclass
class Guest:
    """A key that trains.

    Attributes:
        on_update: Receives the result of each round, and submits it or something else.
        merged: The records whose sum the worker has as its merged weights.
    """

    number: int
    worker: Worker
    on_update: Callable[[int, RoundResult], None]
    estimate: ProgressEstimate
    merged: RecordSet
    round_starts: tuple[Activity, Activity] = ({}, {})
    is_stopped: bool = False


@dataclass
class Sealer:
    key: bytes
    aggregator: Aggregator
    batch: list[Submitted] = field(default_factory=list)
    num_pools: int = 0


class PooledSwarm:
    """A public run without members. The guest with the number `n` submits to the sealer `n % num_sealers`.

    Attributes:
        theta: The merged weights [A], which all nodes have at the same time.
        last_pool: The encoded delta of the newest pool.
        outcomes: One item for each update that a sealer has judged.
    """

    def __init__(self, theta: Floats, config: TrainConfig, model: PoolingModel, timing: Timing) -> None:
        self.theta = theta.copy()
        self.last_pool: Blob | None = None
        self.outcomes: list[Outcome] = []
        self._config = config
        self._timing = timing
        self._records = _make_empty_records()
        self._seqs: dict[int, int] = {}
        self._clock = _Clock()
        self._sealers = []
        for index in range(timing.num_sealers):
            rng = np.random.default_rng(index)
            aggregator = Aggregator(
                model, num_coordinates=len(theta), fixed_point_exponent=FIXED_POINT_EXPONENT, rng=rng
            )
            sealer = Sealer(bytes([255 - index]) * 32, aggregator)
            self._sealers.append(sealer)
            self._clock.schedule(timing.interval * index / timing.num_sealers, partial(self._close_batch, sealer))

    def add_guests(self, workers: Sequence[Worker], on_update: Callable[[int, RoundResult], None]) -> list[Guest]:
        """Add a guest for each worker, with the speeds and staggered starts of `emulation.stagger`."""
        guests = []
        for number, worker in enumerate(workers):
            estimate = ProgressEstimate(self._config.round_tokens)
            estimate.num_workers = len(workers)
            guest = Guest(number, worker, on_update, estimate, self._records)
            guests.append(guest)
            start = self._config.inner_steps * (number * 0.618 % 1)  # Any range of numbers is spread over a round.
            self._clock.schedule(start, partial(self._take_step, guest, len(workers) - 1))
        return guests

    def run(self) -> None:
        """Train until the budget is spent. Raise an error if the sealers use so little that this takes very long."""
        while self._records.num_tokens < self._config.budget_tokens:
            if self._clock.time > 2 * self._config.num_steps:
                raise RuntimeError("the sealers use hardly any updates")
            self._clock.run_next()

    def submit(self, guest: int, delta: Blob, weight: int) -> None:
        """Put an update into the batch of the guest's sealer, if the limits of a real sealer leave room for it."""
        key = guest.to_bytes(32)
        sealer = self._sealers[guest % len(self._sealers)]
        seq = self._seqs.get(guest, 0) + 1
        self._seqs[guest] = seq
        established = {key for key, entry in sealer.aggregator.guests.items() if entry.is_established}
        signers = [submitted.update.signer for submitted in sealer.batch]
        if key in established:
            has_room = signers.count(key) < MAX_ESTABLISHED_UPDATES
        else:
            has_room = key not in signers and len(set(signers) - established) < MAX_NEW_KEYS
        if has_room:
            update = _make_update(key, seq, weight=weight, num_tokens=self._config.round_tokens)
            sealer.batch.append(Submitted(update, partial(open_delta, delta, num_coordinates=len(self.theta))))
        else:
            self._note(key, Rejection.NEW_KEY_LIMIT)

    def _note(self, key: bytes, rejection: Rejection | None) -> None:
        progress = self._records.num_tokens / self._config.budget_tokens
        self.outcomes.append(Outcome(int.from_bytes(key), progress, rejection))

    def _take_step(self, guest: Guest, num_peers: int) -> None:
        if guest.is_stopped:
            return
        config = self._config
        records = self._records
        learner = guest.worker.learner
        if guest.merged is not records:
            learner.outer.rebase(self.theta)
            guest.merged = records
        learner.update_model()
        guest.worker.train(1, guest.estimate.update(records.num_tokens + learner.round_tokens, config.budget_tokens))
        guest.estimate.count_step(config.batch_size * config.seq_len)
        self._clock.schedule(1 / SPEEDS[guest.number % len(SPEEDS)], partial(self._end_step, guest, num_peers))

    def _end_step(self, guest: Guest, num_peers: int) -> None:
        learner = guest.worker.learner
        if learner.is_round_over:
            activity = count_activity(self._records)
            participation = estimate_participation(
                guest.round_starts,
                activity,
                guest.number.to_bytes(32),
                num_training_peers=0,
                guests=classify_guests(self._records),
                num_training_guests=num_peers,
            )
            guest.round_starts = guest.round_starts[1], activity
            guest.estimate.num_workers = participation.num_workers
            guest.on_update(guest.number, learner.compute_update(learner.end_round(participation, is_guest=True)))
        self._take_step(guest, num_peers)

    def _close_batch(self, sealer: Sealer) -> None:
        self._clock.schedule(self._timing.interval, partial(self._close_batch, sealer))
        if not sealer.batch:
            return
        closed = sealer.aggregator.close_batch(
            sealer.batch,
            self.theta,
            active_workers=self._records.active_workers,
            now_s=self._clock.time * self._timing.step_s,
            max_tokens=self._config.budget_tokens - self._records.num_tokens,
        )
        for submitted, rejection in zip(sealer.batch, closed.rejections, strict=True):
            self._note(submitted.update.signer, rejection)
        sealer.batch = []
        if closed.entries:
            self._clock.schedule(self._timing.latency, partial(self._publish, sealer, closed))

    def _publish(self, author: Sealer, closed: ClosedBatch) -> None:
        author.num_pools += 1
        num_tokens = sum(entry.num_tokens for entry in closed.entries)
        fields = {"pool": closed.entries, "clock": self._records.next_clock}
        update = _make_update(author.key, author.num_pools, weight=WEIGHT_ONE, num_tokens=num_tokens, **fields)
        record = Record(len(self._records).to_bytes(32), update, wire=b"")
        self._records = RecordSet(
            self._records.roster, self._records.manifest, {**self._records.tail, record.id: record}
        )

        result = RoundResult(delta=closed.delta, weight=WEIGHT_ONE, num_tokens=num_tokens)
        WeightedDelta.decode(result, len(self.theta)).add_to(self.theta)
        self.last_pool = closed.delta
        open_pool = partial(open_delta, closed.delta, num_coordinates=len(self.theta))
        for sealer in self._sealers:
            sealer.aggregator.observe(update, open_pool, is_own=sealer is author)


class _Clock:
    """Calls functions in the order of their virtual times."""

    def __init__(self) -> None:
        self.time = 0.0
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = itertools.count()

    def schedule(self, delay: float, function: Callable[[], None]) -> None:
        heapq.heappush(self._events, (self.time + delay, next(self._numbers), function))

    def run_next(self) -> None:
        self.time, _, function = heapq.heappop(self._events)
        function()


def _make_update(signer: bytes, seq: int, **fields: Any) -> Update:
    return Update(run_id=RUN_ID, signer=signer, delta_hash=b"", delta_bytes=0, seq=seq, round=seq, **fields)


def _make_empty_records() -> RecordSet:
    nobody = b"\x80" * 32
    genesis = Genesis(
        name="emulation",
        admin=nobody,
        founder=nobody,
        default_invite=nobody,
        is_public=True,
        model={},
        train={},
        outer={},
        tensors=(TensorSpec("theta", (1,), 1, masked=False),),
        init_hash=b"",
        init_bytes=0,
    )
    return RecordSet.initial(genesis, RUN_ID)
