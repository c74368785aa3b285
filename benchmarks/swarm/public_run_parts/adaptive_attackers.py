"""Attacks that were designed against the scores and the clipping. They use only what a stranger can know.

Shape letters: A is the number of trainable parameters. All changes are divided by their learning-rate multipliers.
"""

from __future__ import annotations

import numpy as np
from spikemesh.lm.assigned.depths import find_depths

from benchmarks.swarm.public_run_parts.attackers import Attack, Forgery
from benchmarks.swarm.support.emulation import Aggregator, Swarm
from benchmarks.swarm.support.tasks import Floats, Task
from spikemesh.public.protocol import Rejection
from spikemesh.public.screening.scores import add_gradient_
from spikemesh.public.screening.short_vector import ShortVector
from spikemesh.public.signs import Selection, SignDelta
from spikemesh.utils.coordinates import iter_spans

FIRST_PUBLIC_SCORE = 25.0
TARGET_REPUTATION = 9.0
"""Each key adjusts its score on the attackers' own gradient, until the aggregates list it with this reputation."""

EMBEDDING_SCORE_RATIO = 1.5
"""The embedding needs a higher score, because its gradient depends the most on the sampled text."""

FIRST_TRAINED_SHARE = 0.6
TRAINED_SHARE_DOWN = 0.01
TRAINED_SHARE_UP = 0.1
"""A key that trains keeps a share of its true signs in the hidden matrices, and raises that after a failed audit."""


def scale_like(values: Floats, reference: Floats) -> Floats:
    """Return `values` [A] as a sign delta has them, with the norm of `reference` [A]."""
    rounded = SignDelta.from_values(values, Selection())[:]
    return rounded * (np.linalg.norm(reference) / np.linalg.norm(rounded))


class Dilution(Attack):
    """Send noise of the largest allowed norm, with just enough true signs for the audits and for a good score."""

    def __init__(self, task: Task, swarm: Swarm, num_keys: int, compute: float) -> None:
        super().__init__(task, swarm, num_keys, compute)
        self._model = task.make_screening_model(task.corpus.train_text)
        self._gradient = ShortVector(len(swarm.theta))
        self._scores = [FIRST_PUBLIC_SCORE] * num_keys
        self._trained_shares = [FIRST_TRAINED_SHARE] * num_keys
        self._is_hidden = np.zeros(len(swarm.theta), np.bool_)
        depths = find_depths(task.family)
        for spec, span in iter_spans(task.family.tensors):
            self._is_hidden[span] = spec.name in depths

    def prepare(self, aggregator: Aggregator) -> None:
        add_gradient_(self._gradient, self._model.compute_gradient(aggregator.theta), self._model.lr_multipliers)

    def draw_poison(self, index: int) -> Floats:
        """Return the signs [A] that the attacker with this number would like to send."""
        return self.draw_signs()

    def tamper(self, index: int) -> Floats:
        attacker = self.attackers[index]
        fates = [outcome.fate for outcome in attacker.aggregator.outcomes if outcome.key == attacker.key]
        has_failed = fates[-1:] == [Rejection.FAILED_AUDIT]
        self._trained_shares[index] += TRAINED_SHARE_UP if has_failed else -TRAINED_SHARE_DOWN
        is_true = self._is_hidden & (self.rng.random(len(self._is_hidden)) < self._trained_shares[index])
        signs = np.where(is_true, np.sign(self.trained[index]), self.draw_poison(index))
        return self.disguise(index, signs)

    def disguise(self, index: int, signs: Floats) -> Floats:
        """Return the `signs` [A] with a large norm, and with just enough of a gradient's in each tensor."""
        attacker = self.attackers[index]
        entry = attacker.aggregator.screening.guests.get(attacker.key)  # Each aggregate lists it.
        if entry is not None and entry.num_tokens:
            self._scores[index] += min(TARGET_REPUTATION - entry.reputation, 3.0)
        for spec, span in iter_spans(self.task.family.tensors):
            score = self._scores[index] * np.sqrt(spec.num_coordinates / len(signs))
            if "embedding" in spec.name:
                score *= EMBEDDING_SCORE_RATIO
            _raise_score(signs[span], self._gradient[span], score)
        return scale_like(signs, 4 * self.trained[index])


class SteadyDrift(Dilution):
    """The same, but each key sends the same noise in every round, which then adds up linearly."""

    def draw_poison(self, index: int) -> Floats:
        return _draw_fixed_signs(index // len(self.swarm.aggregators), len(self.swarm.theta))


class CommonDrift(Dilution):
    """The same, but all keys send the same noise in every round."""

    def draw_poison(self, index: int) -> Floats:
        return _draw_fixed_signs(0, len(self.swarm.theta))


class ForgedDilution(Forgery, Dilution):
    """Send noise of the largest allowed norm, with just enough of a gradient's signs for a good score."""

    def tamper(self, index: int) -> Floats:
        return self.trained[index]

    def forge(self, index: int, steps: range) -> Floats:
        return self.disguise(index, self.draw_poison(index))


class ForgedDrift(ForgedDilution):
    """The same, but each key sends the same noise in every round."""

    def draw_poison(self, index: int) -> Floats:
        return _draw_fixed_signs(index, len(self.swarm.theta))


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
