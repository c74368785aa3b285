"""Run the `spikemesh` command with a patched behavior, and append measurements to a file of JSON lines.

    python -m benchmarks.byzantine.support.instrumented_node BEHAVIOR FILE join ...

The behaviors `admin` and `honest` only measure. They change nothing that the node does.
"""

from __future__ import annotations

import dataclasses
import itertools
import json
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from spikemesh.ui import cli

Emit = Callable[[str, float], None]

LR_FACTOR = 500
POISON_LR_FACTOR = -20
"""At a factor of -1, honest training repairs the damage within two rounds, even without a rollback."""
CLAIMED_LOSS_CHANGE = -0.01
ASCENT_SCALES = (1, 1 / 8, 1 / 64, 1 / 512)
"""The attacking guest scales its updates by these factors in turn, so that some stay below the admin's tolerance."""


def wrap(owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function or method by `wrapper`, which receives the original as its first argument."""
    original = getattr(owner, name)
    setattr(owner, name, lambda *args, **kwargs: wrapper(original, *args, **kwargs))


def measure_cpu_time(emit: Emit, owner: object, name: str, key: str) -> None:
    def timed(original: Callable[..., Any], *args: Any) -> Any:
        start_s = time.thread_time()
        result = original(*args)
        emit(key, time.thread_time() - start_s)
        return result

    wrap(owner, name, timed)


def measure_validation(emit: Emit) -> None:
    from spikemesh.swarm.roles.guest_validator import GuestValidator

    measure_cpu_time(emit, GuestValidator, "_measure", "validation_s")


def measure_training(emit: Emit) -> None:
    """Record each round's CPU time, and how close each update comes to the limits of the self-check."""
    from spikemesh.diloco.outer.optimizer import OuterOptimizer
    from spikemesh.diloco.rounds.worker import Worker

    round_starts_s: list[float] = []

    def start_round(original: Callable[..., None], *args: Any) -> None:
        original(*args)
        round_starts_s.append(time.thread_time())

    def end_round(original: Callable[..., None], *args: Any) -> None:
        emit("round_s", time.thread_time() - round_starts_s[-1])
        original(*args)

    def check_scale(original: Callable[..., None], self: OuterOptimizer, change: float, max_change: float) -> None:
        emit("scale_ratio", change / max_change)
        original(self, change, max_change)

    def compute_update(original: Callable[..., Any], *args: Any, evaluate: Callable[[], float], **options: Any) -> Any:
        losses = []

        def evaluate_and_record() -> float:
            losses.append(evaluate())
            return losses[-1]

        try:
            return original(*args, evaluate=evaluate_and_record, **options)
        finally:
            if losses:
                emit("loss_ratio", losses[1] / losses[0])

    wrap(Worker, "start_round", start_round)
    wrap(Worker, "end_round", end_round)
    wrap(OuterOptimizer, "_check_scale", check_scale)
    wrap(OuterOptimizer, "compute_update", compute_update)


def scale_learning_rate(factor: float) -> None:
    """Change the learning rate that the inner optimizer receives, as a bug in a training loop would."""
    from spikemesh.lm.train.tbptt import TBPTTRunner

    wrap(TBPTTRunner, "train_step", lambda original, *args: original(*args[:-1], factor * args[-1]))


def use_wrong_learning_rate(emit: Emit) -> None:
    measure_training(emit)
    scale_learning_rate(LR_FACTOR)


def attack(emit: Emit, scales: Sequence[float], lr_factor: float = -1) -> None:
    """Train by gradient ascent, skip the self-check, and claim that each update lowers the loss."""
    from spikemesh.diloco.outer.optimizer import OuterOptimizer

    scale_cycle = itertools.cycle(scales)

    def compute_update(original: Callable[..., Any], self: OuterOptimizer, *args: Any, **kwargs: Any) -> Any:
        kwargs["evaluate"] = None
        self._check_scale = lambda *_: None
        update = original(self, *args, **kwargs)
        weight = max(1, round(update.weight * next(scale_cycle)))
        emit("weight", weight)
        return dataclasses.replace(update, weight=weight, loss_change=CLAIMED_LOSS_CHANGE)

    scale_learning_rate(lr_factor)
    wrap(OuterOptimizer, "compute_update", compute_update)


BEHAVIORS: dict[str, Callable[[Emit], None]] = {
    "admin": measure_validation,
    "honest": measure_training,
    "wrong_lr": use_wrong_learning_rate,
    "poisoner": partial(attack, scales=(1,), lr_factor=POISON_LR_FACTOR),
    "ascent": partial(attack, scales=ASCENT_SCALES),
}


def append_measurement(path: Path, key: str, value: float) -> None:
    with path.open("a") as file:
        print(json.dumps([key, value]), file=file)


if __name__ == "__main__":
    BEHAVIORS[sys.argv.pop(1)](partial(append_measurement, Path(sys.argv.pop(1))))
    cli.main()
