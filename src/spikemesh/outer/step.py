"""The outer step: momentum, top-k sparsification, quantization and error feedback on flat float32 vectors.

The *local update* is the worker's weights minus the merged weights (the negative pseudo-gradient). In each round:

    momentum = outer_momentum * momentum + local_update
    pending  = error_decay * error + momentum
    sent     = quantize(pending where |pending| / lr_multiplier is in the top k)
    error    = pending - sent

All of this runs on the sender, because receivers only add up what is published. Momentum is linear, so the sum of the
workers' momenta equals the momentum of their sum. Dividing by each tensor's learning-rate multiplier ensures that
slowly learning tensors are sent as often as the others.

With `update_ema_gain`, an exponential moving average (EMA) of past updates replaces momentum (decision 033). Let `t` be
the fraction of the run that has passed, and `lr_decay` the learning-rate decay factor at that time:

    ema     = 0.9 * ema + 0.1 * t**2 * local_update / lr_decay
    pending = error_decay * error + local_update + gain * lr_decay * ema

Embedding rows that only this worker updates (decision 035) have no EMA, and are scaled up by a factor `boost`:

    sent  = quantize(boost * pending)
    error = pending - sent / boost

Outer momentum is from DiLoCo (Douillard et al. 2023). Top-k with error feedback is from Stich, Cordonnier and Jaggi
2018, and SparseLoCo (2025).

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from spikemesh.codec import DENSE, TOP_K, WEIGHT_ONE, QuantizedDelta, select_top_k
from spikemesh.outer.config import OuterConfig

Floats = npt.NDArray[np.float32]

MAX_SENT_VALUE = 110.0 * (1 << 20)
"""Sent values are clipped to this many fixed-point steps, just below the format's limit of `(127 * 15) << 16`."""


EMA_DECAY = 0.9
EMA_FULL_GAIN_AUTHORS = 4
"""The EMA gain rises linearly from zero with one worker to its full value with this many."""


@dataclass(frozen=True)
class EmaCoefficients:
    """The coefficients of the update EMA for one round."""

    input_scale: float = 0.0
    """Multiplies the local update before it is added to the EMA."""
    output_scale: float = 0.0
    """Multiplies the EMA before it is added to the published update."""

    @classmethod
    def for_round(
        cls, config: OuterConfig, round_midpoint: float, lr_decay: float, num_authors: int
    ) -> EmaCoefficients:
        """Compute the coefficients. The arguments are described in `OuterOptimizer.compute_update`."""
        swarm_factor = min(1.0, (num_authors - 1) / (EMA_FULL_GAIN_AUTHORS - 1))
        input_scale = (1 - EMA_DECAY) * round_midpoint**2 / lr_decay if lr_decay else 0.0
        return cls(input_scale, config.update_ema_gain * swarm_factor * lr_decay)


NO_EMA = EmaCoefficients()

MAX_BOOST = 4.0
"""The largest factor for exclusive rows.

Neighboring values share a quantization scale, and the smallest top-k level is a quarter of the largest. A larger factor
would push the neighbors below that level.
"""


@dataclass(frozen=True)
class RowBoost:
    """The coordinates of exclusive rows, and the factor by which they are scaled up before sending."""

    coordinates: npt.NDArray[np.int64]
    factor: float

    @classmethod
    def for_round(cls, config: OuterConfig, num_authors: int, coordinates: npt.NDArray[np.int64]) -> RowBoost:
        """Choose the factor that cancels the weight of an update among `num_authors`, up to `MAX_BOOST`."""
        return cls(coordinates, min(MAX_BOOST, WEIGHT_ONE / compute_contribution_weight(config, num_authors, 0.0)))


NO_BOOST = RowBoost(np.empty(0, np.int64), 1.0)


@dataclass(eq=False)
class OuterState:
    """The buffers that a worker keeps between rounds."""

    momentum: Floats
    """The outer momentum [A], or the update EMA if that is enabled."""
    error: Floats
    """The error-feedback buffer [A], which holds what has not been sent yet."""

    @classmethod
    def zero(cls, num_coordinates: int) -> OuterState:
        return cls(np.zeros(num_coordinates, np.float32), np.zeros(num_coordinates, np.float32))

    def step(
        self,
        local_update: Floats,
        config: OuterConfig,
        fixed_point_exponent: int,
        lr_multipliers: Iterable[tuple[int, float]] = (),
        ema: EmaCoefficients = NO_EMA,
        boost: RowBoost = NO_BOOST,
    ) -> QuantizedDelta:
        """Update the buffers and return the delta to publish, before its contribution weight is applied.

        Args:
            local_update: Live weights minus base weights [A]. It is overwritten, to avoid allocating another array as
                large as the model.
            config: The outer optimizer's hyperparameters.
            fixed_point_exponent: Base-2 logarithm of the run's fixed-point step.
            lr_multipliers: One `(number of parameters, learning-rate multiplier)` pair per tensor, in layout order. If
                empty, all multipliers are 1.
            ema: This round's EMA coefficients.
            boost: The exclusive rows and their scale factor.
        """
        pending = self.error
        pending *= np.float32(config.error_decay)
        if config.update_ema_gain:
            pending += local_update
            self.momentum *= np.float32(EMA_DECAY)
            self.momentum += np.multiply(local_update, np.float32(ema.input_scale), out=local_update)
            self.momentum[boost.coordinates] = 0
            pending += np.multiply(self.momentum, np.float32(ema.output_scale), out=local_update)
        else:
            self.momentum *= np.float32(config.outer_momentum)
            self.momentum += local_update
            pending += self.momentum
        codebook = DENSE if config.topk_fraction == 1 else TOP_K
        scores, start = local_update, 0
        np.copyto(scores, pending)
        for num_coordinates, multiplier in lr_multipliers:
            if multiplier:  # A frozen tensor has no update, so there is nothing to rescale.
                scores[start : start + num_coordinates] /= np.float32(multiplier)
            start += num_coordinates
        indices = select_top_k(scores, config.topk_fraction)
        limit = np.float32(np.ldexp(MAX_SENT_VALUE, fixed_point_exponent))
        pending[boost.coordinates] *= np.float32(boost.factor)
        values = np.clip(pending[indices], -limit, limit)
        delta = QuantizedDelta.from_values(values, indices, len(pending), codebook, fixed_point_exponent)
        pending[indices] -= delta.dequantize(fixed_point_exponent)
        pending[boost.coordinates] /= np.float32(boost.factor)
        return delta


def compute_contribution_weight(config: OuterConfig, num_authors: int, staleness: float) -> int:
    """Compute the weight of an update, `num_authors ** -weight_exponent / (1 + staleness)`.

    Args:
        config: Provides `weight_exponent`.
        num_authors: The number of workers that contribute to this round.
        staleness: The number of rounds by other workers that the update was computed without. Each worker discounts its
            own late updates.

    Returns:
        The weight in units of `1 / WEIGHT_ONE`, clamped to 1..WEIGHT_ONE.
    """
    if num_authors < 1 or not staleness >= 0:
        raise ValueError(f"expected num_authors >= 1 and staleness >= 0, got {num_authors} and {staleness}")
    weight = math.pow(num_authors, -config.weight_exponent) / (1 + staleness)
    return max(1, min(WEIGHT_ONE, round(WEIGHT_ONE * weight)))
