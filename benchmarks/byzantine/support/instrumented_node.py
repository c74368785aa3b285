"""Run the `spikemesh` command with a patched behavior, and append measurements to a file of JSON lines.

    python -m benchmarks.byzantine.support.instrumented_node BEHAVIOR FILE join ...

The behavior `honest` only measures, and `admin` does not even that. They change nothing that the node does.
"""

from __future__ import annotations

import dataclasses
import json
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from spikemesh.ui import cli

Emit = Callable[[str, float], None]

LR_FACTOR = 500
POISON_LR_FACTOR = -20
"""At a factor of -1, honest training repairs the damage within two rounds, even without a rollback."""
CLAIMED_LOSS_CHANGE = -0.01


def wrap(owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function or method by `wrapper`, which receives the original as its first argument."""
    original = getattr(owner, name)
    setattr(owner, name, lambda *args, **kwargs: wrapper(original, *args, **kwargs))


def measure_training(emit: Emit) -> None:
    """Record how close each update comes to the limits of the self-check."""
    from spikemesh.diloco.outer.optimizer import OuterOptimizer

    def check_scale(original: Callable[..., None], self: OuterOptimizer, change: float, max_change: float) -> None:
        emit("scale_ratio", change / max_change)
        original(self, change, max_change)

    def check_loss(
        original: Callable[..., Any], self: OuterOptimizer, result: object, evaluate: Callable[[object], float]
    ) -> Any:
        losses = []

        def evaluate_and_record(theta: object) -> float:
            losses.append(evaluate(theta))
            return losses[-1]

        try:
            return original(self, result, evaluate_and_record)
        finally:
            if losses:
                emit("loss_ratio", losses[1] / losses[0])

    wrap(OuterOptimizer, "_check_scale", check_scale)
    wrap(OuterOptimizer, "check_loss", check_loss)


def scale_learning_rate(factor: float) -> None:
    """Change the learning rate that the inner optimizer receives, as a bug in a training loop would."""
    from spikemesh.lm.train import TrainingStep

    wrap(TrainingStep, "run", lambda original, step, batch, lr: original(step, batch, factor * lr))


def use_wrong_learning_rate(emit: Emit) -> None:
    measure_training(emit)
    scale_learning_rate(LR_FACTOR)


def poison(emit: Emit) -> None:
    """Train by gradient ascent, skip the self-check, and claim that each update lowers the loss."""
    from spikemesh.diloco.outer.optimizer import OuterOptimizer

    def compute_update(original: Callable[..., Any], self: OuterOptimizer, *args: Any, **kwargs: Any) -> Any:
        self.check_loss = lambda *_: CLAIMED_LOSS_CHANGE
        self._check_scale = lambda *_: None
        update = original(self, *args, **kwargs)
        emit("weight", update.weight)
        return dataclasses.replace(update, loss_change=CLAIMED_LOSS_CHANGE)

    scale_learning_rate(POISON_LR_FACTOR)
    wrap(OuterOptimizer, "compute_update", compute_update)


BEHAVIORS: dict[str, Callable[[Emit], None]] = {
    "admin": lambda emit: None,
    "honest": measure_training,
    "wrong_lr": use_wrong_learning_rate,
    "poisoner": poison,
}


def append_measurement(path: Path, key: str, value: float) -> None:
    with path.open("a") as file:
        print(json.dumps([key, value]), file=file)


if __name__ == "__main__":
    BEHAVIORS[sys.argv.pop(1)](partial(append_measurement, Path(sys.argv.pop(1))))
    cli.main()
