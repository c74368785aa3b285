"""The measured speedups of swarms, and the number of rounds that a swarm needs.

A swarm's *speedup* is the time that one tuned worker needs to reach the swarm's loss, over the swarm's time. It is less
than the number of workers, because workers that start a round from the same weights learn partly the same things.
Nothing here predicts the speedup of a swarm that has not been measured.
"""

from __future__ import annotations

import math
from typing import Literal

import msgspec

MIN_ROUNDS = 200
MIN_ROUNDS_PER_WORKER = 3
"""A rule of thumb from the table below. Workers build on each other's progress only from one round to the next."""

MEASURED_MODELS = "small models of about 0.2 to 0.4 M parameters"


class Speedup(msgspec.Struct, frozen=True):
    """One result of `python -m benchmarks speedup`."""

    worker: Literal["guest", "member"]
    num_workers: int
    num_rounds: int
    model: Literal["spiking", "transformer"]
    speedup: float


MEASURED_SPEEDUPS = (
    Speedup("member", 16, 20, "spiking", 6.8),
    Speedup("guest", 16, 20, "spiking", 3.5),
    Speedup("guest", 64, 20, "spiking", 5.7),
    Speedup("guest", 1, 240, "spiking", 1.2),
    Speedup("guest", 1, 240, "transformer", 1.1),
    Speedup("guest", 4, 240, "spiking", 3.4),
    Speedup("guest", 4, 240, "transformer", 3.3),
    Speedup("guest", 32, 240, "spiking", 14.5),
    Speedup("guest", 32, 240, "transformer", 12.0),
)
"""The guests' aggregates arrived a quarter of a round after their round had ended."""

LATE_SPEEDUP = Speedup("guest", 64, 20, "spiking", 3.0)
"""Here they arrived after a whole round, as they would in a large swarm."""


def count_needed_rounds(num_workers: int) -> int:
    """Return the number of rounds below which much of these workers' training is wasted."""
    if num_workers == 1:
        return 1
    return max(MIN_ROUNDS, MIN_ROUNDS_PER_WORKER * num_workers)


def count_useful_workers(num_updates: int) -> int:
    """Return the largest swarm that gets enough rounds out of a budget which lasts for `num_updates` in all."""
    return max(1, min(num_updates // MIN_ROUNDS, math.isqrt(num_updates // MIN_ROUNDS_PER_WORKER)))
