"""Emulate a swarm of members or guests in one process, on a virtual clock.

The emulation calls the product's trainer, outer optimizer, codecs and `Screening`, and its estimates of the progress
and of the number of workers. It replaces only the network and the timers. Nothing is signed, and updates are summed in
floating point, which is accurate enough for comparing losses. A worker with the speed 1 trains a batch in the time 1.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Protocol

import numpy as np

from spikemesh.diloco.outer import ParameterVector
from spikemesh.diloco.outer.result import RoundResult
from spikemesh.diloco.outer.step import Floats
from spikemesh.diloco.rounds.progress import ProgressEstimate
from spikemesh.lm.emulation.nodes import (
    EPSILON,
    FIXED_POINT_EXPONENT,
    Aggregator,
    EmulatedNode,
    Outcome,
    Published,
    Volunteer,
)
from spikemesh.lm.family import Family
from spikemesh.lm.train import TrainConfig, Trainer
from spikemesh.public.fragments import split_model
from spikemesh.public.screening.model import ScreeningModel
from spikemesh.public.screening.screening import Screening

SPEEDS = (1.0, 0.93, 1.06, 0.97)


MAX_SLOWDOWN = 4
"""A run that takes this many times as long as its workers need for the budget has stalled."""


class Task(Protocol):
    """A model with its dataset, and how to train it. `theta0` is a new copy of the initial weights [A]."""

    @property
    def family(self) -> Family: ...
    @property
    def train_config(self) -> TrainConfig: ...
    @property
    def theta0(self) -> Floats: ...
    def make_guest_worker(self, index: int, num_guests: int) -> Trainer: ...
    def make_lone_worker(self) -> Trainer: ...


class Stalled(RuntimeError):
    """The aggregators use so few updates that the run would never end."""


def make_members(workers: Sequence[Trainer], inner_steps: int) -> list[Volunteer]:
    """Give the workers slightly different speeds, and spread their starts over one round."""
    members = []
    for index, worker in enumerate(workers):
        batch_duration = 1 / SPEEDS[index % len(SPEEDS)]
        start = inner_steps * index / len(workers)
        members.append(Volunteer(key=make_key(index), worker=worker, batch_duration=batch_duration, time=start))
    return members


def make_guest(task: Task, index: int, aggregator: Aggregator, num_guests: int) -> Volunteer:
    """Create the guest with this number, which reads random parts of the text, as a real one does."""
    return Volunteer(key=make_key(index), worker=task.make_guest_worker(index, num_guests), aggregator=aggregator)


def make_aggregators(task: Task, model: ScreeningModel, count: int, num_fragments: int = 1) -> list[Aggregator]:
    """Create aggregators whose rounds take `inner_steps`. Real ones do not coordinate, so these are staggered."""
    round_steps = task.train_config.inner_steps
    fragments = split_model(task.family.tensors, num_fragments)
    aggregators = []
    for index in range(count):
        screening = Screening(model, fragments=fragments, fixed_point_exponent=FIXED_POINT_EXPONENT)
        first_end = (round_steps - round_steps * index // count) / num_fragments
        key = b"sealer %d" % index  # Guests rank these keys by a hash, so other bytes would change the results.
        aggregator = Aggregator(
            key=key,
            screening=screening,
            fragments=fragments,
            theta=task.theta0,
            round_steps=round_steps,
            time=first_end,
        )
        aggregators.append(aggregator)
    return aggregators


def make_key(index: int) -> bytes:
    return index.to_bytes(32)


class Swarm:
    """Volunteers and aggregators that train one model.

    Args:
        theta0: The initial weights [A].
        latency: The mean time from the end of a round until another node has merged its update or its aggregate.

    Attributes:
        theta: The sum [A] of the initial weights and of all published updates.
        newest: The last update that was published.
    """

    def __init__(
        self, theta0: Floats, volunteers: Sequence[Volunteer], aggregators: Sequence[Aggregator] = (), *, latency: float
    ) -> None:
        self.volunteers = volunteers
        self.aggregators = aggregators
        self.theta = theta0.copy()
        self.newest: Published | None = None
        self._latency = latency
        self._rng = np.random.default_rng(0)

    @property
    def end_time(self) -> float:
        """When all nodes have the final model."""
        assert self.newest is not None
        return self.newest.time + self._latency

    @property
    def outcomes(self) -> list[Outcome]:
        return [outcome for aggregator in self.aggregators for outcome in aggregator.outcomes]

    def run(self, config: TrainConfig) -> None:
        """Train until every volunteer has seen that the budget is spent, or raise `Stalled`."""
        members = [volunteer for volunteer in self.volunteers if volunteer.aggregator is None]
        estimates = {volunteer: ProgressEstimate(config.round_tokens) for volunteer in self.volunteers}
        for member in members:
            estimates[member].num_workers = len(members)
        num_batches = 0

        while estimates:
            volunteer = min(estimates, key=lambda volunteer: volunteer.time + volunteer.step_duration)
            self._close_cohorts(volunteer.time + volunteer.step_duration, config.budget_tokens)
            volunteer.receive()
            if volunteer.num_tokens >= config.budget_tokens or volunteer.time >= volunteer.stop_time:
                del estimates[volunteer]
                continue
            num_batches += volunteer.worker.learner.batches_per_step
            if num_batches > MAX_SLOWDOWN * config.num_steps:
                raise Stalled("the aggregators use hardly any updates")

            estimate = estimates[volunteer]
            known_tokens = volunteer.num_tokens + volunteer.worker.learner.round_tokens
            estimate.count_step(volunteer.take_step(estimate.update(known_tokens, config.budget_tokens)))
            for index in volunteer.list_due():
                result, estimate.num_workers = volunteer.send(index, num_peers=len(members) - 1)
                self._hand_over(volunteer, result)

    def _close_cohorts(self, before: float, budget_tokens: int) -> None:
        """Close the cohorts that are due before the time `before`."""
        while self.aggregators:
            aggregator = min(self.aggregators, key=lambda aggregator: aggregator.time)
            if aggregator.time >= before - EPSILON:
                return
            if aggregator.open_index == 0:
                aggregator.num_earlier_outcomes = len(aggregator.outcomes)
            if aggregate := aggregator.close_cohort(len(self.aggregators), budget_tokens):
                self._publish(aggregate)
            if aggregator.open_index != 0:
                continue
            # A volunteer with `on_update` is an attacker, which does not give up.
            honest = [guest for guest in self.volunteers if guest.on_update is None]
            latest = aggregator.outcomes[aggregator.num_earlier_outcomes :]
            for guest in honest:
                if outcomes := [outcome for outcome in latest if outcome.key == guest.key]:
                    guest.react(outcomes, self.aggregators)

    def _hand_over(self, volunteer: Volunteer, result: RoundResult) -> None:
        if volunteer.aggregator is None:
            self._publish(volunteer.publish(result))
        elif volunteer.on_update is not None:
            volunteer.on_update(volunteer, result)
        else:
            volunteer.aggregator.submit(
                volunteer.key, result.fragment, result.delta, result.num_tokens, volunteer.delay
            )

    def _publish(self, published: Published) -> None:
        published.add_to(self.theta)
        self.newest = published
        present = [volunteer for volunteer in self.volunteers if volunteer.time < volunteer.stop_time]
        for node in (*present, *self.aggregators):
            node.inbox.append((self._draw_arrival(published, node), published))

    def _draw_arrival(self, published: Published, node: EmulatedNode) -> float:
        if node.key == published.update.signer:
            return published.time
        if not isinstance(node, Volunteer) or node.aggregator is None:
            return published.time + self._latency
        # A guest sends and merges only between two steps. A real round has many more of those than an emulated one, so
        # the latency is rounded to whole steps at random, which keeps its mean.
        sent_time = min(node.time, published.time)
        return max(published.time, sent_time + self._latency - self._rng.uniform(0, node.step_duration))


def train_alone(task: Task) -> Floats:
    """Train one model on the whole budget, without rounds or compression. Return its weights [A]."""
    worker = task.make_lone_worker()
    config = task.train_config
    num_steps = math.ceil(config.budget_tokens / (config.batch_size * config.seq_len))
    for step in range(num_steps):
        worker.learner.count_step(worker.train_step(step / num_steps).num_tokens)
    return ParameterVector(worker.model)[:]
