"""Let the sealer of an attached model screen its guests' updates with the user's `sample_loss`.

The node needs gradients and losses in a background thread, but only the user's thread may touch the model. Each
measurement therefore waits in the learner's `LossRequests` until the loop has finished its current step.

Shape letters: A is the number of trainable parameters, and S the number of batches in a sample.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from functools import partial
from typing import TypeVar

import numpy as np
import numpy.typing as npt

from spikemesh.diloco.attached.description import find_lr_multipliers
from spikemesh.diloco.attached.model import AttachedModel
from spikemesh.diloco.attached.weights import AttachedWeights
from spikemesh.diloco.learner import Learner
from spikemesh.diloco.outer.config import OuterConfig
from spikemesh.diloco.outer.step import Floats, compute_update_weight
from spikemesh.errors import SpikemeshError
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.swarm.crdt import Genesis
from spikemesh.swarm.pooling.model import PoolingModel
from spikemesh.utils.coordinates import LrMultiplier, Vector

T = TypeVar("T")
Losses = npt.NDArray[np.float64]

NUM_BATCHES = 8
"""A sample has this many of the user's batches. A sealer estimates the noise of a loss from their differences."""

SEED_BITS = 31
"""Every library accepts a seed of this size."""

MAX_WAIT_S = 120.0
"""The longest that a measurement waits for the end of a step. A script may pause between two steps for hours."""


class AttachedScreener:
    """The `PoolingModel` of an attached model. Create it in the user's thread, before the node starts."""

    def __init__(self, model: AttachedModel) -> None:
        self._model = model
        self._lr_factors = find_lr_multipliers(model)
        self._learner: Learner | None = None

    # --- In the user's thread

    def start(self, learner: Learner, weights: AttachedWeights, *, is_needed: bool) -> None:
        """Begin to measure. If `is_needed`, try `sample_loss` now, so that a mistake in it shows before training."""
        if is_needed:
            self._model.compute_gradient(_draw_seeds()[:1])
        self._weights = weights
        self._learner = learner

    def stop(self) -> None:
        """Do not call `sample_loss` again, because the loop has failed or its model has been replaced."""
        self._learner = None

    def _read_gradient(self, seeds: list[int]) -> Floats:
        return self._weights.flatten(self._model.compute_gradient(seeds))

    def _read_losses(self, seeds: list[int]) -> Losses:
        return np.array(self._model.compute_losses(seeds), np.float64)

    def _measure_now(self, theta: Vector, measure: Callable[[], T]) -> T | None:
        learner = self._learner
        # After an interrupted swap of the weights, another one would restore the wrong weights.
        if learner is None or not learner.is_intact:
            return None
        assert learner.mirror is not None
        with learner.mirror.lend(theta):
            return measure()

    # --- In the node's threads

    def make_pooling_model(self, genesis: Genesis, config: NodeConfig, is_sealer: bool) -> PoolingModel:
        """Serve as `ModelFunctions.make_pooling_model`, for a run whose tensors match those of the model."""
        multipliers = []
        start = 0
        for spec, factor in zip(genesis.tensors, self._lr_factors, strict=True):
            stop = start + spec.num_coordinates
            multipliers.append(LrMultiplier(slice(start, stop), factor))
            start = stop
        topk_fraction = OuterConfig.from_run(genesis.outer).topk_fraction
        return PoolingModel(
            compute_gradient=self.compute_gradient,
            compare_losses=self.compare_losses,
            compute_weight=partial(compute_update_weight, topk_fraction),
            topk_fraction=topk_fraction,
            lr_multipliers=multipliers,
        )

    def compute_gradient(self, theta: Vector) -> Vector:
        """Return the gradient [A] at the weights `theta` [A], on new batches."""
        gradient = self._measure(theta, partial(self._read_gradient, _draw_seeds()))
        if not np.isfinite(gradient).all():
            raise SpikemeshError("the gradient of `sample_loss` is not finite at the merged weights.")
        return gradient

    def compare_losses(self, before: Vector, after: Vector) -> tuple[Losses, Losses]:
        """Return the losses [S] of two weights [A] on the same new batches."""
        read_losses = partial(self._read_losses, _draw_seeds())
        return self._measure(before, read_losses), self._measure(after, read_losses)

    def _measure(self, theta: Vector, measure: Callable[[], T]) -> T:
        """Wait until the user's thread has called `measure` with the weights `theta` in the model."""
        learner = self._learner
        result = None
        if learner is not None:
            result = learner.loss_requests.run(partial(self._measure_now, theta, measure), MAX_WAIT_S)
        if result is None:
            raise SpikemeshError(
                "the training loop is not taking steps, and only it can call `sample_loss`.",
                hint="Keep the script of a sealer training for as long as guests should contribute.",
            )
        return result


def _draw_seeds() -> list[int]:
    return [secrets.randbits(SEED_BITS) for _ in range(NUM_BATCHES)]
