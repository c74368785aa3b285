"""Estimate the demo's running time from the time of a training step, and choose how many rounds to run.

The demo first trains a model with several volunteer processes (the *swarm*), in rounds of `inner_steps` steps. It then
trains two baselines: a single worker, and a *centralized* worker with four times the batch size.

The `*_COST` constants are amounts of CPU time, where 1.0 is the CPU time that one volunteer needs for all its training.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy.typing as npt

from spikemesh.crdt import Genesis
from spikemesh.report.schema import RunLength
from spikemesh.run.model_file import build_model

MAX_DURATION_S = 20 * 60.0
"""The time budget. A demo that would take longer trains fewer rounds, unless `--full` is given."""

MIN_ROUNDS = 5
"""The demo kills one volunteer and adds another partway through. With fewer rounds, there is no time for that."""

SWARM_COST = 4.4
"""The cost of the swarm: four volunteers that train throughout, plus 0.4 for the volunteer that joins late."""

BASELINES_COST = 5.0
"""The cost of both baselines together: 1 for the single worker and 4 for the centralized one."""

CENTRALIZED_COST, CENTRALIZED_THREADS = 4.0, 2
"""The cost of the centralized baseline alone, and the number of threads that it uses."""

OVERHEAD = 1.25
"""The factor by which cache contention, exchanging updates and disk I/O slow training down.

The factor was measured on two AVX2 cores.
"""

FIXED_S = 40.0
"""The time for starting processes, the final evaluation and the report."""

WARM_UP_STEPS, MEASURED_STEPS, MAX_MEASUREMENT_S = 2, 5, 30.0


@dataclass(frozen=True)
class Workload:
    """The preset's training length and the number of CPU cores available."""

    num_rounds: int
    inner_steps: int
    num_cores: int


def estimate_duration_s(step_s: float, num_rounds: int, workload: Workload) -> float:
    """Estimate the demo's total time if one training step takes `step_s` seconds on one core."""
    swarm = SWARM_COST / min(workload.num_cores, 4)
    baselines = max(BASELINES_COST / workload.num_cores, CENTRALIZED_COST / CENTRALIZED_THREADS)
    return FIXED_S + OVERHEAD * step_s * num_rounds * workload.inner_steps * (swarm + baselines)


def choose_length(step_s: float, workload: Workload, *, full: bool = False) -> RunLength:
    """Choose as many rounds as fit into `MAX_DURATION_S`, but at least `MIN_ROUNDS`. With `full`, keep all rounds."""
    full_s = estimate_duration_s(step_s, workload.num_rounds, workload)
    num_rounds = workload.num_rounds
    if full_s > MAX_DURATION_S and not full:
        per_round_s = (full_s - FIXED_S) / workload.num_rounds
        num_rounds = min(num_rounds, max(MIN_ROUNDS, int((MAX_DURATION_S - FIXED_S) / per_round_s)))
    expected_s = estimate_duration_s(step_s, num_rounds, workload)
    return RunLength(
        step_s=step_s, num_rounds=num_rounds, full_rounds=workload.num_rounds, expected_s=expected_s, full_s=full_s
    )


def measure_step_s(genesis: Genesis, initial_weights: Mapping[str, npt.NDArray[Any]]) -> float:
    """Return the median time in seconds of a few single-threaded training steps on random bytes."""
    import torch

    from spikemesh.train import AdamW, TrainConfig, train_step

    train_config, threads = TrainConfig.from_dict(genesis.train), torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        model = build_model(genesis, initial_weights)
        optimizer, rng = AdamW(model, train_config), torch.Generator().manual_seed(0)
        batch = torch.randint(256, (train_config.batch_size, train_config.seq_len + 1), generator=rng)
        begin_s, seconds = time.monotonic(), list[float]()
        while len(seconds) < WARM_UP_STEPS + MEASURED_STEPS:
            step_start_s = time.monotonic()
            train_step(model, optimizer, batch, train_config.learning_rate, train_config)
            seconds.append(time.monotonic() - step_start_s)
            if time.monotonic() - begin_s > MAX_MEASUREMENT_S:
                break
    finally:
        torch.set_num_threads(threads)
    return statistics.median(seconds[WARM_UP_STEPS:] or seconds[-1:])
