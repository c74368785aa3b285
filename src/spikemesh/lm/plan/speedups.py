"""The measured speedups of swarms, and the number of rounds that a swarm needs.

A swarm's *speedup* is the time that one tuned worker needs to reach the swarm's loss, over the swarm's time. It is less
than the number of workers, because workers that start a round from the same weights learn partly the same things.
`estimate_speedup` interpolates between the measured swarms, and never goes beyond the best of them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Literal

import msgspec
import numpy as np

MIN_ROUNDS = 200
MIN_ROUNDS_PER_WORKER = 3
"""A rule of thumb from the table below. Workers build on each other's progress only from one round to the next."""

MEASURED_MODELS = "small models of about 0.2 to 0.4 M parameters"
MAX_MEASURED_PARAMETERS = 400_000
SHORT_ROUND_BATCHES = 11
"""The most batches in a round of the `MEASURED_SPEEDUPS`."""


class Speedup(msgspec.Struct, frozen=True):
    """One result of `python -m benchmarks speedup`, with its first seed."""

    worker: Literal["guest", "member"]
    num_workers: int
    num_rounds: int
    model: Literal["spiking", "transformer"]
    speedup: float


MEASURED_SPEEDUPS = (
    Speedup("member", 16, 20, "spiking", 6.9),
    Speedup("guest", 16, 20, "spiking", 5.1),
    Speedup("guest", 64, 20, "spiking", 8.7),
    Speedup("guest", 1, 240, "spiking", 1.1),
    Speedup("guest", 1, 240, "transformer", 1.1),
    Speedup("guest", 4, 240, "spiking", 4.0),
    Speedup("guest", 4, 240, "transformer", 3.5),
    Speedup("guest", 32, 240, "spiking", 16.1),
    Speedup("guest", 32, 240, "transformer", 14.0),
)
MEASURED_DELAY = 0.14
"""The spiking model's aggregates arrived this many rounds after their updates."""

LATE_SPEEDUPS = (
    Speedup("guest", 64, 20, "spiking", 3.8),
    Speedup("guest", 32, 240, "spiking", 11.0),
)
LATE_DELAY = 1.0
"""Two of those swarms, one for each length of a run, were also measured with this delay."""

LONG_SPEEDUP = Speedup("guest", 16, 60, "spiking", 5.3)
LONG_LONE_SPEEDUP = 0.85
LONG_ROUND_BATCHES = 64
"""That swarm and a lone guest had rounds like those of a GPU, and the learning rate that is best for one worker.

The worker that they are compared with could use Muon, as the owner of a GPU would.
"""


def estimate_speedup(num_guests: int, num_rounds: int, delay: float, round_batches: float = 1.0) -> float:
    """Estimate the speedup that these guests would have with the small spiking model, at a `delay` in rounds."""
    short = _estimate_in_short_rounds(num_guests, num_rounds, delay)
    gain = short - _estimate_in_short_rounds(1, num_rounds, delay)

    # Long rounds shrink the gain over one guest, by as much as they did for the measured swarm.
    swarm, lone = (
        _estimate_in_short_rounds(count, LONG_SPEEDUP.num_rounds, MEASURED_DELAY)
        for count in (LONG_SPEEDUP.num_workers, 1)
    )
    long = LONG_LONE_SPEEDUP + gain * (LONG_SPEEDUP.speedup - LONG_LONE_SPEEDUP) / (swarm - lone)
    return _interpolate({SHORT_ROUND_BATCHES: short, LONG_ROUND_BATCHES: long}, max(1.0, round_batches))


def _estimate_in_short_rounds(num_guests: int, num_rounds: int, delay: float) -> float:
    speedups = {late.num_rounds: _estimate_in_measured_run(late, num_guests, delay) for late in LATE_SPEEDUPS}
    return _interpolate(speedups, num_rounds)


def _estimate_in_measured_run(late: Speedup, num_guests: int, delay: float) -> float:
    """Estimate the speedup in a run that is as long as that of `late`."""
    speedups = {1: 1.0}
    for result in MEASURED_SPEEDUPS:
        if (result.worker, result.model, result.num_rounds) == (late.worker, late.model, late.num_rounds):
            speedups[result.num_workers] = result.speedup
    speedup = _interpolate(speedups, num_guests)

    # A longer delay shrinks the gain over one worker, by the same factor for each further part of a round.
    late_factor = (late.speedup - 1) / (speedups[late.num_workers] - 1)
    lateness = max(0.0, delay - MEASURED_DELAY) / (LATE_DELAY - MEASURED_DELAY)
    return 1 + (speedup - 1) * math.pow(late_factor, lateness)


def _interpolate(speedups: Mapping[int, float], count: float) -> float:
    """Interpolate on logarithmic scales. Beyond the measured counts, the nearest speedup holds."""
    counts = sorted(speedups)
    log_speedups = [math.log(speedups[known]) for known in counts]
    return math.exp(np.interp(math.log(count), np.log(counts), log_speedups))


def count_measured_workers(num_rounds: int) -> int:
    """Return the largest swarm that the estimate for a run of `num_rounds` is based on."""
    is_long = num_rounds >= max(late.num_rounds for late in LATE_SPEEDUPS)
    return (min if is_long else max)(late.num_workers for late in LATE_SPEEDUPS)


def count_needed_rounds(num_workers: int) -> int:
    """Return the number of rounds below which much of these workers' training is wasted."""
    if num_workers == 1:
        return 1
    return max(MIN_ROUNDS, MIN_ROUNDS_PER_WORKER * num_workers)


def count_useful_workers(num_updates: int) -> int:
    """Return the largest swarm that gets enough rounds out of a budget which lasts for `num_updates` in all."""
    return max(1, min(num_updates // MIN_ROUNDS, math.isqrt(num_updates // MIN_ROUNDS_PER_WORKER)))
