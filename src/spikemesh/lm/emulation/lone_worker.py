"""Find the tokens with which one worker reaches a swarm's loss, at a learning rate that suits that worker.

A loss in the middle of training says little, because the learning rate has not decayed yet. The worker therefore trains
whole runs of several lengths, between which the tokens are interpolated. The swarm's learning rate may not suit it,
which would flatter the swarm. It therefore tries others at one of these lengths, and searches again with the best.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cache, partial
from typing import Literal, NamedTuple

RATE_FACTOR = 2.0
MAX_RATE_CHANGES = 3
"""The worker's learning rate is multiplied or divided by that factor while the loss falls, but at most this often."""


class LoneSteps(NamedTuple):
    """The steps with which one worker reaches a loss. Outside of the measured lengths, this is a bound.

    Attributes:
        measured_steps: The length of a measured run that is as long or slightly shorter.
    """

    num_steps: float
    measured_steps: int
    relation: Literal["about", "at most", "at least"] = "about"


class LoneWorker(NamedTuple):
    """The quickest worker that was found, and all learning rates that were tried, in ascending order."""

    steps: LoneSteps
    learning_rate: float
    tried_rates: list[float]


def tune_lone_worker(
    measure: Callable[[float, int], float], loss: float, learning_rate: float, budget_steps: int
) -> LoneWorker:
    """Find the shortest run that ends with `loss`, starting from the swarm's `learning_rate`.

    Args:
        measure: Returns the final loss of a run with this learning rate and number of steps, or NaN if it diverges.
    """
    tried_rates = set[float]()

    @cache
    def measure_once(rate: float, num_steps: int) -> float:
        tried_rates.add(rate)
        measured = measure(rate, num_steps)
        return math.inf if math.isnan(measured) else measured

    max_steps = 2 * budget_steps
    untuned = find_lone_steps(partial(measure_once, learning_rate), loss, max(1, budget_steps // 2), max_steps)
    num_steps = untuned.measured_steps
    best_rate = learning_rate
    for factor in (RATE_FACTOR, 1 / RATE_FACTOR):
        for _ in range(MAX_RATE_CHANGES):
            if measure_once(factor * best_rate, num_steps) >= measure_once(best_rate, num_steps):
                break
            best_rate *= factor
    if best_rate != learning_rate:
        tuned = find_lone_steps(partial(measure_once, best_rate), loss, num_steps, max_steps)
        if tuned.num_steps <= untuned.num_steps:  # Otherwise that rate is better only in a run that is too short.
            return LoneWorker(tuned, best_rate, sorted(tried_rates))
    return LoneWorker(untuned, learning_rate, sorted(tried_rates))


def find_lone_steps(measure: Callable[[int], float], loss: float, num_steps: int, max_steps: int) -> LoneSteps:
    """Find the length of a run that ends with `loss`, by doubling or halving `num_steps` between 1 and `max_steps`.

    Args:
        measure: Returns the final loss of a run with that many steps.
    """
    current_loss = measure(num_steps)
    is_too_short = current_loss > loss
    while True:
        next_steps = 2 * num_steps if is_too_short else num_steps // 2
        if not 1 <= next_steps <= max_steps:
            return LoneSteps(num_steps, num_steps, "at least" if is_too_short else "at most")
        next_loss = measure(next_steps)
        if (next_loss > loss) != is_too_short:
            # Over such a short range, the loss is about linear in the logarithm of the steps.
            share = 1.0 if math.isinf(current_loss) else (current_loss - loss) / (current_loss - next_loss)
            return LoneSteps(num_steps * math.pow(next_steps / num_steps, share), min(num_steps, next_steps))
        num_steps = next_steps
        current_loss = next_loss
