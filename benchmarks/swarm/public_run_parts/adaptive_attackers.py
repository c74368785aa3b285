"""Attacks that were designed against the scores and the clipping. They use only what a stranger can know.

Shape letters: A is the number of trainable parameters. All changes are divided by their learning-rate multipliers.
"""

from __future__ import annotations

import numpy as np

from benchmarks.swarm.public_run_parts.attackers import Forgery
from benchmarks.swarm.support.tasks import Floats, Task
from spikemesh.lm.emulation.nodes import Aggregator
from spikemesh.lm.emulation.swarm import Swarm
from spikemesh.public.screening.scores import add_gradient_
from spikemesh.public.screening.short_vector import ShortVector
from spikemesh.public.signs import Selection, SignDelta
from spikemesh.utils.coordinates import iter_spans

FIRST_PUBLIC_SCORE = 25.0
TARGET_REPUTATION = 9.0
"""Each key adjusts its score on the attackers' own gradient, until the aggregates list it with this reputation."""

EMBEDDING_SCORE_RATIO = 1.5
"""The embedding needs a higher score, because its gradient depends the most on the sampled text."""


def scale_like(values: Floats, reference: Floats) -> Floats:
    """Return `values` [A] as a sign delta has them, with the norm of `reference` [A]."""
    rounded = SignDelta.from_values(values, Selection())[:]
    return rounded * (np.linalg.norm(reference) / np.linalg.norm(rounded))


class Dilution(Forgery):
    """Send noise of the largest allowed norm, with just enough of a gradient's signs for a good score."""

    def __init__(self, task: Task, swarm: Swarm, num_keys: int) -> None:
        super().__init__(task, swarm, num_keys)
        self._model = task.make_screening_model(task.corpus.train_text)
        self._gradient = ShortVector(len(swarm.theta))
        self._scores = [FIRST_PUBLIC_SCORE] * num_keys

    def prepare(self, aggregator: Aggregator) -> None:
        add_gradient_(self._gradient, self._model.compute_gradient(aggregator.theta), self._model.lr_multipliers)

    def draw_poison(self, index: int) -> Floats:
        """Return the signs [A] that the attacker with this number would like to send."""
        return self.draw_signs()

    def forge(self, index: int) -> Floats:
        signs = self.draw_poison(index)
        attacker = self.attackers[index]
        entry = attacker.aggregator.screening.guests.get(attacker.key)  # Each aggregate lists it.
        if entry is not None and entry.num_tokens:
            self._scores[index] += min(TARGET_REPUTATION - entry.reputation, 3.0)
        for spec, span in iter_spans(self.task.family.tensors):
            score = self._scores[index] * np.sqrt(spec.num_coordinates / len(signs))
            if "embedding" in spec.name:
                score *= EMBEDDING_SCORE_RATIO
            _raise_score(signs[span], self._gradient[span], score)
        return scale_like(signs, 4 * self.get_honest(index))


class SteadyDrift(Dilution):
    """The same, but each key sends the same noise in every round, which then adds up linearly."""

    def draw_poison(self, index: int) -> Floats:
        return _draw_fixed_signs(index, len(self.swarm.theta))


class CommonDrift(Dilution):
    """The same, but all keys send the same noise in every round."""

    def draw_poison(self, index: int) -> Floats:
        return _draw_fixed_signs(0, len(self.swarm.theta))


def _draw_fixed_signs(seed: int, count: int) -> Floats:
    return np.random.default_rng(seed).choice(np.array([-1, 1], np.float32), count)


def _raise_score(values: Floats, gradient: Floats, score: float) -> None:
    """Turn the steepest uphill `values` around in place, until they have this `score` on the `gradient`."""
    slopes = values * gradient
    missing_descent = score * np.linalg.norm(slopes) + slopes.sum()
    steepest = np.argsort(-np.abs(gradient))
    uphill = steepest[slopes[steepest] > 0]
    count = np.searchsorted(np.cumsum(2 * slopes[uphill]), missing_descent)
    values[uphill[:count]] *= -1
