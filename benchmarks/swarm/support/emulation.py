"""Emulate a swarm in one process on a virtual clock, and train the synchronous baselines that it is compared with.

The swarm uses the real outer optimizer, codec, and estimates of the progress and the number of volunteers. Updates are
summed in floating point, which is accurate enough for comparing losses.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple, Protocol

import numpy as np
import numpy.typing as npt
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from benchmarks.common.datasets import InMemoryDataset
from benchmarks.model.support.baselines import Shape, Transformer
from spikemesh.diloco.learner import Learner, LocalModel, RoundSummary
from spikemesh.diloco.outer import OuterConfig, OuterOptimizer, ParameterVector
from spikemesh.diloco.outer.result import RoundResult
from spikemesh.diloco.round_length import RoundLength
from spikemesh.diloco.rounds.participation import Activity, estimate_participation
from spikemesh.diloco.rounds.progress import ProgressEstimate
from spikemesh.lm.create import add_tokenizer
from spikemesh.lm.data import Text, TokenizedText, sample_batch, take_eval_sequences
from spikemesh.lm.model import ModelConfig, SpikingLM, initialize
from spikemesh.lm.tokenizer import Tokenizer
from spikemesh.lm.train import TrainConfig, Trainer, held_out_loss
from spikemesh.lm.train.device import DevicePlan
from spikemesh.lm.train.evaluation import EVAL_BYTES
from spikemesh.swarm.codec import DENSE, TOP_K, WEIGHT_ONE, compress, encode_delta
from spikemesh.utils.coordinates import Vector, divide_by_lr
from tests.support.deltas import decode_delta, select_top_k

Floats = npt.NDArray[np.float32]

FIXED_POINT_EXPONENT = -26
SPEEDS = (1.0, 0.93, 1.06, 0.97)
MAX_MICRO_BATCH = 16
TRANSFORMER_LR = 6e-3


class Worker(Protocol):
    """The part of `Trainer` that the emulation uses."""

    model: nn.Module
    learner: Learner

    def train(self, num_steps: int, progress: float) -> object: ...


class TransformerWorker(LocalModel):
    """Trains a plain transformer on bytes with `torch.optim.AdamW`, as a user's own training loop would."""

    def __init__(self, model: Transformer, config: TrainConfig, outer: OuterConfig, text: Text, seed: int) -> None:
        self.learner = Learner(self, OuterOptimizer(ParameterVector(model), outer), RoundLength(config.inner_steps))
        self.model = model
        groups = [
            {"params": [values for values in model.parameters() if values.ndim == 2], "weight_decay": 0.1},
            {"params": [values for values in model.parameters() if values.ndim != 2], "weight_decay": 0.0},
        ]
        self.optimizer = torch.optim.AdamW(groups, lr=TRANSFORMER_LR, betas=(0.9, config.beta2))
        self._config = config
        tokenized = TokenizedText(text, Tokenizer())
        self._batches = (
            sample_batch(tokenized, seed=seed, step=step, batch_size=config.batch_size, seq_len=config.seq_len)
            for step in range(config.num_steps)
        )

    def train(self, num_steps: int, progress: float) -> None:
        for index in range(num_steps):
            self._step(progress + index / self._config.num_steps)

    def summarize_round(self, num_steps: int, num_workers: int) -> RoundSummary:
        return RoundSummary()

    def compute_loss(self, theta: Vector) -> None:
        """Return no loss. The emulation measures the merged weights itself."""

    def reset(self) -> None:
        self.optimizer.state.clear()

    def _step(self, progress: float) -> None:
        """Take one step, with linear warmup and cosine decay."""
        warmup = min(1.0, progress / 0.05 + 1e-3)
        cosine = 0.5 * (1 + math.cos(math.pi * progress))
        for group in self.optimizer.param_groups:
            group["lr"] = TRANSFORMER_LR * warmup * (0.02 + 0.98 * cosine)
        loss = _compute_transformer_loss(self.model, next(self._batches))
        self.optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()


def _compute_transformer_loss(model: nn.Module, sequences: npt.NDArray[np.int64]) -> Tensor:
    tokens = torch.from_numpy(sequences)
    return F.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten())


def initialize_on_text(config: ModelConfig, text: Text, seq_len: int) -> SpikingLM:
    """Learn a tokenizer from `text` as `spikemesh init` does, and return a model that is calibrated on that text."""
    config = add_tokenizer(config, text)
    tokenized = TokenizedText(text, config.tokenizer)
    sample = sample_batch(tokenized, seed=7, step=1_000_000, batch_size=16, seq_len=seq_len)
    return initialize(config, sample[:, :-1], seed=0)


@dataclass(frozen=True)
class Task:
    """A model with its initial weights, and how to train it. `compute_loss` overwrites the model's weights."""

    model: SpikingLM | Transformer
    corpus: InMemoryDataset
    train_config: TrainConfig
    outer_config: OuterConfig
    seed: int = 0
    in_background: bool = False
    """Whether the spiking model's workers have a mirror, which `Delays` need."""

    def with_run_model(self, config: ModelConfig, theta: Floats) -> Task:
        """Return a copy with the model of a real run, whose `init` has learned a tokenizer of its own."""
        return replace(self, model=SpikingLM.from_flat(config, theta))

    def make_workers(self, count: int) -> list[Worker]:
        """Create workers that each train on their own shard of the corpus."""
        return [self.make_worker(self.corpus.get_shard(i, count), i, self.train_config) for i in range(count)]

    def make_worker(self, text: Text, index: int, config: TrainConfig) -> Worker:
        seed = 1000 * self.seed + index
        if isinstance(self.model, Transformer):
            model = Transformer(Shape(), seed=self.seed)
            return TransformerWorker(model, config, self.outer_config, text, seed)
        plan = DevicePlan(micro_batch=min(config.batch_size, MAX_MICRO_BATCH))
        theta = ParameterVector(self.model)[:]
        return Trainer(
            self.model.config,
            config,
            self.outer_config,
            theta,
            text,
            seed=seed,
            plan=plan,
            in_background=self.in_background,
        )

    def compute_loss(self, theta: Floats) -> float:
        """Return the held-out loss of the parameters `theta` [A], in nats per byte."""
        ParameterVector(self.model).copy_(theta)
        if isinstance(self.model, SpikingLM):
            return held_out_loss(self.model, self.corpus.held_out_text)
        text = TokenizedText(self.corpus.held_out_text, Tokenizer())
        seq_len = self.train_config.seq_len
        rows = take_eval_sequences(text, num_sequences=EVAL_BYTES // seq_len, seq_len=seq_len)
        with torch.no_grad():
            batches = np.array_split(rows, math.ceil(len(rows) / MAX_MICRO_BATCH))
            return sum(_compute_transformer_loss(self.model, batch).item() * len(batch) for batch in batches) / len(
                rows
            )


class Snapshot(NamedTuple):
    """The state of a run after a change to the merged weights."""

    time: float
    theta: Floats
    """The merged weights [A]. Later changes overwrite this array."""
    sent_bytes: int
    """The total size of all updates so far."""


class WeightedDelta(NamedTuple):
    """An update, decoded and multiplied by its weight."""

    indices: npt.NDArray[np.integer]
    values: Floats

    @classmethod
    def decode(cls, update: RoundResult, num_parameters: int) -> WeightedDelta:
        delta = decode_delta(update.delta, num_coordinates=num_parameters)
        return cls(delta.indices, delta.dequantize(FIXED_POINT_EXPONENT) * np.float32(update.weight / WEIGHT_ONE))

    def add_to(self, theta: Floats) -> None:
        theta[self.indices] += self.values


class Delays(NamedTuple):
    """The steps that a worker takes while a job runs in the background.

    Attributes:
        publishing: From the end of a round until the update is sent, and the model has the outer step's result.
        rebase: From taking the merged weights until the model has them.
    """

    publishing: int = 0
    rebase: int = 0


NO_DELAYS = Delays()


@dataclass
class Volunteer:
    """A worker on a virtual clock.

    Attributes:
        step_duration: The time that one step takes.
        time: When the next step starts.
        num_steps: The steps that it has taken.
        job_steps: The steps until the running job ends. No other job starts before that.
        is_publishing: Whether that job publishes a round.
    """

    worker: Worker
    step_duration: float
    time: float = 0.0
    num_steps: int = 0
    delays: Delays = NO_DELAYS
    job_steps: int = 0
    is_publishing: bool = False
    inbox: list[tuple[float, bytes, WeightedDelta]] = field(default_factory=list)
    """The arrival time, signer and delta of each update that has not been applied yet."""
    activity: Counter[bytes | int] = field(default_factory=Counter)
    round_starts: tuple[Activity, Activity] = ({}, {})

    def run_jobs(self) -> None:
        """Before a step, finish the job whose time is up, and start a rebase if updates have arrived."""
        if self.job_steps:
            self.job_steps -= 1
            return
        if self.is_publishing:
            self.is_publishing = False
            self._receive()
        self.worker.learner.update_model()
        if not self._receive():
            return
        if self.delays.rebase:
            self.job_steps = self.delays.rebase - 1
        else:
            self.worker.learner.update_model()

    def _receive(self) -> bool:
        """Rebase the outer optimizer on the updates that have arrived. Return whether there were any."""
        arrived = [item for item in self.inbox if item[0] <= self.time]
        if arrived:
            self.inbox = [item for item in self.inbox if item[0] > self.time]
            theta = self.worker.learner.outer.merged.copy()
            for _, signer, delta in arrived:
                delta.add_to(theta)
                self.activity[signer] += 1
            self.worker.learner.outer.rebase(theta)
        return bool(arrived)

    def count_foreign_updates(self, key: bytes) -> int:
        """Return how many updates of others this volunteer has received. Its own have the signer `key`."""
        return self.activity.total() - self.activity[key]

    def end_round(self, key: bytes, num_peers: int) -> RoundResult:
        participation = estimate_participation(self.round_starts, self.activity, key, num_peers)
        self.round_starts = self.round_starts[1], dict(self.activity)
        self.is_publishing = True
        self.job_steps = self.delays.publishing
        learner = self.worker.learner
        return learner.compute_update(learner.end_round(participation))


def stagger(workers: Sequence[Worker], inner_steps: int, delays: Delays = NO_DELAYS) -> list[Volunteer]:
    """Give the workers slightly different speeds, and spread their starts over one round. A step takes about 1."""
    return [
        Volunteer(worker, 1 / SPEEDS[i % len(SPEEDS)], time=inner_steps * i / len(workers), delays=delays)
        for i, worker in enumerate(workers)
    ]


def run_swarm(volunteers: Sequence[Volunteer], config: TrainConfig, latency: float) -> Iterator[Snapshot]:
    """Train asynchronously until every volunteer has seen that the budget is spent. Yield a snapshot after each update.

    To extend a finished run, call this again with the same volunteers and a larger budget.

    Args:
        volunteers: The swarm.
        config: Provides the budget and the length of the rounds.
        latency: The time that an update takes to reach the other volunteers.
    """
    theta = volunteers[0].worker.learner.outer.merged.copy()
    for _, _, delta in volunteers[0].inbox:
        delta.add_to(theta)
    sent_bytes = 0
    step_tokens = config.batch_size * config.seq_len
    unfinished = {str(index).encode(): volunteer for index, volunteer in enumerate(volunteers)}
    estimates = {key: ProgressEstimate(config.round_tokens) for key in unfinished}
    for estimate in estimates.values():
        estimate.num_workers = len(volunteers)

    while unfinished:
        key, volunteer = min(unfinished.items(), key=lambda item: item[1].time + item[1].step_duration)
        volunteer.run_jobs()
        num_foreign = volunteer.count_foreign_updates(key)
        if num_foreign + volunteer.num_steps // config.inner_steps >= config.num_updates:
            del unfinished[key]
            continue

        known_tokens = num_foreign * config.round_tokens + volunteer.num_steps * step_tokens
        volunteer.worker.train(1, estimates[key].update(known_tokens, config.budget_tokens))
        estimates[key].count_step(step_tokens)
        volunteer.num_steps += 1
        volunteer.time += volunteer.step_duration
        if volunteer.num_steps % config.inner_steps:
            continue

        update = volunteer.end_round(key, num_peers=len(volunteers) - 1)
        delta = WeightedDelta.decode(update, len(theta))
        delta.add_to(theta)
        arrival_time = volunteer.time + volunteer.delays.publishing * volunteer.step_duration + latency
        for other in volunteers:
            other.inbox.append((volunteer.time if other is volunteer else arrival_time, key, delta))
        sent_bytes += len(update.delta)
        yield Snapshot(volunteer.time, theta, sent_bytes)


def run_centralized(task: Task, num_volunteers: int) -> Floats:
    """Train one model with plain AdamW on batches as large as those of all volunteers together."""
    config = task.train_config.replace(batch_size=task.train_config.batch_size * num_volunteers, swarm_beta1=0.0)
    worker = task.make_worker(task.corpus.train_text, 0, config)
    worker.train(config.num_steps, 0.0)
    return ParameterVector(worker.model)[:]


def _iter_local_updates(workers: Sequence[Worker], config: TrainConfig, theta: Floats) -> Iterator[list[Floats]]:
    """For each round, train all workers from `theta` [A] and yield their changes. The caller updates `theta`."""
    num_steps = config.num_steps // len(workers)
    for first_step in range(0, num_steps, config.inner_steps):
        for worker in workers:
            worker.learner.outer.reset(theta)
            for step in range(first_step, first_step + config.inner_steps):
                worker.train(1, step / num_steps)
        yield [ParameterVector(worker.model)[:] - theta for worker in workers]


def run_diloco(workers: Sequence[Worker], config: TrainConfig, outer_lr: float, momentum: float) -> Snapshot:
    """Train with synchronous, uncompressed DiLoCo (Douillard et al. 2023), whose outer step is Nesterov's."""
    theta = workers[0].learner.outer.merged.copy()
    velocity = np.zeros_like(theta)
    for local_updates in _iter_local_updates(workers, config, theta):
        mean = np.mean(local_updates, axis=0)
        velocity = momentum * velocity + mean
        theta += outer_lr * (mean + momentum * velocity)
    return Snapshot(config.num_steps // len(workers), theta, theta.nbytes * config.num_updates)


def run_sparseloco(workers: Sequence[Worker], config: TrainConfig, outer_lr: float, error_decay: float) -> Snapshot:
    """Train with the synchronous error feedback of SparseLoCo (Sarfi et al. 2025).

    It gets our 4-bit codec and our ranking of changes, so that only the outer step differs.
    """
    outer = workers[0].learner.outer
    fraction = outer.config.topk_fraction
    theta = outer.merged.copy()
    sent_bytes = 0
    errors = [np.zeros_like(theta) for _ in workers]
    for local_updates in _iter_local_updates(workers, config, theta):
        for error, local_update in zip(errors, local_updates, strict=True):
            error *= error_decay
            error += local_update
            indices = select_top_k(divide_by_lr(error, slice(0, len(error)), outer.lr_multipliers), fraction)
            delta = compress(error, indices, DENSE if fraction == 1 else TOP_K, FIXED_POINT_EXPONENT)
            sent = delta.dequantize(FIXED_POINT_EXPONENT)
            error[delta.indices] -= sent
            theta[delta.indices] += outer_lr / len(workers) * sent
            sent_bytes += len(encode_delta(delta))
    return Snapshot(config.num_steps // len(workers), theta, sent_bytes)
