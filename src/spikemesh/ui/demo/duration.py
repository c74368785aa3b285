"""Estimate the demo's wall time from the time of a training step, and choose how many rounds to train."""

from __future__ import annotations

import statistics
import time
from dataclasses import dataclass

import torch

from spikemesh.lm.model import SpikingLM
from spikemesh.lm.train import AdamW, TrainConfig, train_step
from spikemesh.ui.demo.swarm import KILL_AT, LATE_AT, NUM_SHARDS, RESTART_AT
from spikemesh.utils.units import format_duration

BUDGET_S = 230.0
"""The limit on the estimated wall time. It is a little under four minutes, because the estimate is approximate."""

MIN_ROUNDS = 5
"""With fewer rounds, there is no time to kill one worker and to add another."""

OVERHEAD = 1.3
"""The factor by which cache contention, exchanging updates and disk I/O slow training down on two cores."""

FIXED_S = 25.0
"""The time for creating the run, starting the workers and evaluating the merged model."""

WARM_UP_STEPS = 2
MEASURED_STEPS = 9
MAX_MEASUREMENT_S = 10.0


@dataclass(frozen=True, kw_only=True)
class Workload:
    """The preset's training length, and the speed of this machine. `step_s` is the time of one step on one core."""

    full_rounds: int
    inner_steps: int
    step_s: float
    num_cores: int

    def estimate_s(self, num_rounds: int) -> float:
        """Estimate the wall time without the baselines. The killed worker finishes last, by its downtime."""
        workers_per_core = max(1.0, (NUM_SHARDS + 1 - LATE_AT) / self.num_cores)
        round_s = OVERHEAD * self.step_s * self.inner_steps
        return FIXED_S + num_rounds * round_s * (workers_per_core + RESTART_AT - KILL_AT)

    def choose_rounds(self) -> int:
        """Return as many of the rounds as fit into `BUDGET_S`, but at least `MIN_ROUNDS`."""
        num_fitting = int((BUDGET_S - FIXED_S) / (self.estimate_s(1) - FIXED_S))
        return min(self.full_rounds, max(MIN_ROUNDS, num_fitting))

    def describe(self, num_rounds: int) -> str:
        """Describe the expected duration, for printing before training starts."""
        step = f"A training step takes {1000 * self.step_s:.0f} ms on this machine"
        expected, full = (format_duration(self.estimate_s(count)) for count in (num_rounds, self.full_rounds))
        if num_rounds == self.full_rounds:
            return f"{step}, so the demo will take about {expected}."
        return (
            f"{step}, so the demo trains {num_rounds} of {self.full_rounds} rounds, in about {expected}. "
            f"With --full, it would take about {full}."
        )


def measure_step_s(model: SpikingLM, config: TrainConfig) -> float:
    """Train `model` for a few single-threaded steps on random bytes, and return their median time in seconds."""
    optimizer = AdamW(model, config)
    rng = torch.Generator().manual_seed(0)
    threads = torch.get_num_threads()
    batch = torch.randint(256, (config.batch_size, config.seq_len + 1), generator=rng)
    seconds = list[float]()
    torch.set_num_threads(1)
    try:
        while len(seconds) < WARM_UP_STEPS + MEASURED_STEPS and sum(seconds) < MAX_MEASUREMENT_S:
            start_s = time.perf_counter()
            train_step(model, optimizer, batch, config.learning_rate, config)
            seconds.append(time.perf_counter() - start_s)
    finally:
        torch.set_num_threads(threads)
    return statistics.median(seconds[WARM_UP_STEPS:] or seconds[-1:])
