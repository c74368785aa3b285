"""Attacks that were designed against the rules of screening. They use only what a stranger can know.

Shape letters: A is the number of trainable parameters. All changes are divided by their learning-rate multipliers.
"""

from __future__ import annotations

import numpy as np

from benchmarks.swarm.public_run_parts.attackers import Attack, scale_like
from benchmarks.swarm.support.emulation import Sealer, Swarm
from benchmarks.swarm.support.tasks import Floats, Task
from spikemesh.swarm.pooling.screening import average_gradients
from spikemesh.utils.coordinates import Vector

FIRST_PUBLIC_SCORE = 25.0
TARGET_REPUTATION = 9.0
"""Each key adjusts its score on the attackers' own gradient, until the pools list it with this reputation."""

POISON_RATIO = 3.0
"""Poisoned values are this many times as large as the others, which is about what clipping allows."""


class Dilution(Attack):
    """Send noise of the largest allowed norm, with just enough of a gradient's signs for a good score."""

    def __init__(self, task: Task, swarm: Swarm, num_keys: int) -> None:
        super().__init__(task, swarm, num_keys)
        self._average: Vector | None = None
        self._scores = [FIRST_PUBLIC_SCORE] * num_keys

    def prepare(self, sealer: Sealer) -> None:
        self.theta = sealer.theta
        newest = self.model.compute_gradient(self.theta)
        self._average = average_gradients(self._average, newest, self.model.lr_multipliers, None)
        self._gradient = self._average[:]
        self._steepest = np.argsort(-np.abs(self._gradient))

    def make_payload(self) -> Floats:
        """Return the changes [A] that the gradient's signs disguise."""
        return self.draw_signs()

    def forge(self, index: int) -> Floats:
        attacker = self.attackers[index]
        entry = attacker.sealer.aggregator.guests[attacker.key]  # Pools publish it.
        self._scores[index] += min(TARGET_REPUTATION - entry.reputation, 3.0)
        values = scale_like(self.make_payload(), 2 * self.trained[index])
        # Turn the steepest uphill values around, until the score is high enough.
        slopes = values * self._gradient
        missing_descent = self._scores[index] * np.linalg.norm(slopes) + slopes.sum()
        uphill = self._steepest[slopes[self._steepest] > 0]
        count = np.searchsorted(np.cumsum(2 * slopes[uphill]), missing_descent)
        values[uphill[:count]] *= -1
        return values


class SilencedNeurons(Dilution):
    """Dilute, and steadily raise all thresholds and leak logits, and shrink the convolutions and the copy head.

    These tensors hold under 2 % of the parameters, so they hardly affect an update's norm, score or cosines.
    """

    def __init__(self, task: Task, swarm: Swarm, num_keys: int) -> None:
        super().__init__(task, swarm, num_keys)
        self._is_raised = self._select("threshold", "leak_logit")
        self._is_shrunk = self._select("conv", "copy_head")

    def prepare(self, sealer: Sealer) -> None:
        super().prepare(sealer)
        is_poisoned = self._is_raised | self._is_shrunk
        self._steepest = self._steepest[~is_poisoned[self._steepest]]  # The matrices alone earn the score.

    def make_payload(self) -> Floats:
        values = self.draw_signs()
        values[self._is_raised] = POISON_RATIO
        values[self._is_shrunk] = -POISON_RATIO * np.sign(self.theta[self._is_shrunk])
        return values

    def _select(self, *words: str) -> np.ndarray:
        """Return the mask [A] of the tensors that have one of the `words` in their name."""
        tensors = self.task.tensors
        is_selected = [any(word in spec.name for word in words) for spec in tensors]
        return np.repeat(is_selected, [spec.num_coordinates for spec in tensors])


ADAPTIVE_ATTACKS: dict[str, type[Attack]] = {"dilution": Dilution, "silenced_neurons": SilencedNeurons}
