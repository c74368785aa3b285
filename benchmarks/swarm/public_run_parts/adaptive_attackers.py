"""Attacks that were designed against the rules of screening. They use only what a stranger can know.

Shape letters: A is the number of trainable parameters. All changes are divided by their learning-rate multipliers.
"""

from __future__ import annotations

import numpy as np

from benchmarks.swarm.public_run_parts.attackers import Attack
from benchmarks.swarm.support.emulation import Aggregator, Swarm
from benchmarks.swarm.support.tasks import Floats, Task
from spikemesh.public.screening.scores import add_gradient_
from spikemesh.public.signs import GROUP_SIZE, Selection, SignDelta

FIRST_PUBLIC_SCORE = 25.0
TARGET_REPUTATION = 9.0
"""Each key adjusts its score on the attackers' own gradient, until the aggregates list it with this reputation."""

SENT_FRACTION = 0.85
"""A key that repeats itself sends a random part of its groups of this size, so that it does not count as a copy."""

EMBEDDING_SCORE_RATIO = 1.5
"""The embedding needs a higher score, because its gradient depends the most on the sampled text."""


def scale_like(values: Floats, reference: Floats) -> Floats:
    """Return `values` [A] as a sign delta has them, with the norm of `reference` [A]."""
    rounded = SignDelta.from_values(values, Selection())[:]
    return rounded * (np.linalg.norm(reference) / np.linalg.norm(rounded))


class Dilution(Attack):
    """Send noise of the largest allowed norm, with just enough of a gradient's signs for a good score."""

    def __init__(self, task: Task, swarm: Swarm, num_keys: int) -> None:
        super().__init__(task, swarm, num_keys)
        self.model = task.make_screening_model(task.corpus.train_text)
        self._gradient = np.zeros_like(swarm.theta)
        self._scores = [FIRST_PUBLIC_SCORE] * num_keys

    def prepare(self, aggregator: Aggregator) -> None:
        self.theta = aggregator.theta
        newest = self.model.compute_gradient(self.theta)
        add_gradient_(self._gradient, newest, self.model.lr_multipliers)

    def forge(self, index: int) -> Floats:
        attacker = self.attackers[index]
        entry = attacker.aggregator.screening.guests[attacker.key]  # Each aggregate lists it.
        self._scores[index] += min(TARGET_REPUTATION - entry.reputation, 3.0)
        values = scale_like(self.draw_signs(), 2 * self.trained[index])
        _raise_score(values, self._gradient, self._scores[index])
        return values


class SteadyDrift(Dilution):
    """Send the same noise in every round, with just enough of a gradient's signs for a good score in each tensor.

    Fresh noise adds up with the square root of the rounds, but repeated noise adds up linearly. The keys of one
    aggregator have independent directions, so they are no lookalikes. All aggregators get the same ones, because they
    do not compare.
    """

    def __init__(self, task: Task, swarm: Swarm, num_keys: int) -> None:
        super().__init__(task, swarm, num_keys)
        self._directions = [self.draw_signs() for _ in range(0, num_keys, len(swarm.aggregators))]
        self._scores = [2 * FIRST_PUBLIC_SCORE] * num_keys
        self._tensor_starts = np.cumsum([spec.num_coordinates for spec in task.family.tensors[:-1]])

    def forge(self, index: int) -> Floats:
        attacker = self.attackers[index]
        entry = attacker.aggregator.screening.guests[attacker.key]  # Each aggregate lists it.
        self._scores[index] += TARGET_REPUTATION - entry.reputation
        size = len(self.theta)
        is_group_sent = self.rng.random(Selection().count_groups(size)) < SENT_FRACTION
        changes = self._directions[index // len(self.swarm.aggregators)] * np.repeat(is_group_sent, GROUP_SIZE)[:size]

        views = [np.split(vector, self._tensor_starts) for vector in (changes, self._gradient)]
        for spec, values, gradient in zip(self.task.family.tensors, *views, strict=True):
            score = self._scores[index] * np.sqrt(len(values) / size)
            if "embedding" in spec.name:
                score *= EMBEDDING_SCORE_RATIO
            _raise_score(values, gradient, score)
        return scale_like(changes, 4 * self.trained[index])


def _raise_score(values: Floats, gradient: Floats, score: float) -> None:
    """Turn the steepest uphill `values` around in place, until they have this `score` on the `gradient`."""
    slopes = values * gradient
    missing_descent = score * np.linalg.norm(slopes) + slopes.sum()
    steepest = np.argsort(-np.abs(gradient))
    uphill = steepest[slopes[steepest] > 0]
    count = np.searchsorted(np.cumsum(2 * slopes[uphill]), missing_descent)
    values[uphill[:count]] *= -1


ADAPTIVE_ATTACKS: dict[str, type[Attack]] = {"dilution": Dilution, "steady_drift": SteadyDrift}
