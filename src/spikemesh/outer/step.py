"""The outer step: momentum, top-k sparsification, quantization and error feedback on flat float32 vectors.

The *merged weights* are the initial weights plus the published updates of all workers. The *local update* is one
worker's weights after a round of training minus the merged weights (DiLoCo's negative pseudo-gradient). In each round:

    momentum = outer_momentum * momentum + local_update
    pending  = error_decay * error + momentum
    sent     = quantize(pending where |pending| / lr_multiplier is in the top k)
    error    = pending - sent

All of this runs on the sender, because receivers only add up what is published. Momentum is linear, so applying it on
each worker is equivalent to applying it once to the sum of their updates. `lr_multiplier` is each tensor's relative
learning rate. Without the division by it, a tensor with a small learning rate would rarely reach the top k.

With `update_ema_gain`, an exponential moving average (EMA) of past updates replaces momentum (decision 033). Let `t` be
the fraction of the run that has passed, and `lr_decay` the learning-rate decay factor at that time:

    ema     = 0.9 * ema + 0.1 * t**2 * local_update / lr_decay
    pending = error_decay * error + local_update + update_ema_gain * lr_decay * ema

Receivers scale each update down according to the number of workers (`compute_contribution_weight`). That would slow the
learning of *exclusive rows*, the embedding rows that only this worker updates (decision 035). These rows are therefore
scaled up by a factor `boost` before they are sent, and they have no EMA:

    sent  = quantize(boost * pending)
    error = pending - sent / boost

Outer momentum is from DiLoCo (Douillard et al. 2023). Top-k with error feedback is from Stich, Cordonnier and Jaggi
2018, and SparseLoCo (2025).

A *coordinate* is an index into the flat vector of all trainable parameters, whose length is A.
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
"""The largest magnitude that is sent, in units of `2 ** fixed_point_exponent`. Larger values are clipped.

It is just below `(127 * 15) << 16`, the largest value that the encoding can represent.
"""


EMA_DECAY = 0.9
EMA_FULL_GAIN_AUTHORS = 4
"""The number of workers at which the EMA has its full gain. The gain rises linearly from 0 for a single worker."""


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
        """Compute the coefficients for a round with `num_authors` workers.

        `round_midpoint` is `t` in the equations of the module docstring, taken at the middle of the round.
        """
        swarm_factor = min(1.0, (num_authors - 1) / (EMA_FULL_GAIN_AUTHORS - 1))
        input_scale = (1 - EMA_DECAY) * round_midpoint**2 / lr_decay if lr_decay else 0.0
        return cls(input_scale, config.update_ema_gain * swarm_factor * lr_decay)


NO_EMA = EmaCoefficients()

MAX_BOOST = 4.0
"""The largest factor for exclusive rows.

Neighboring values share one quantization scale, which follows the largest of them. The smallest magnitude that can be
encoded is a quarter of the largest. With a larger factor, the unboosted neighbors of a boosted value would be too small
to encode accurately.
"""


@dataclass(frozen=True)
class RowBoost:
    """The coordinates of exclusive rows, and the factor by which they are scaled up before sending."""

    coordinates: npt.NDArray[np.int64]
    factor: float

    @classmethod
    def for_round(cls, config: OuterConfig, num_authors: int, coordinates: npt.NDArray[np.int64]) -> RowBoost:
        """Choose the factor that cancels the down-scaling for `num_authors` workers, but at most `MAX_BOOST`."""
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
        """Update the buffers and return the quantized update to publish. It is not yet scaled by the worker count.

        Args:
            local_update: The worker's weights minus the merged weights [A]. This array is overwritten, to avoid
                allocating another array as large as the model.
            config: The outer optimizer's hyperparameters.
            fixed_point_exponent: Updates are summed as integer multiples of `2 ** fixed_point_exponent`.
            lr_multipliers: One `(number of parameters, learning-rate multiplier)` pair per tensor, in the order of the
                flat vector. If empty, all multipliers are 1.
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
            if multiplier:  # A multiplier of 0 means a frozen tensor, which has no update to rescale.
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
    """Compute the coefficient by which receivers multiply an update.

    The coefficient is `num_authors ** -weight_exponent / (1 + staleness)`.

    Args:
        config: Provides `weight_exponent`.
        num_authors: The number of workers that contribute to this round.
        staleness: How many rounds behind the other workers the update is. The sender measures this itself.

    Returns:
        The coefficient as an integer in which `WEIGHT_ONE` means 1.0, clamped to 1..WEIGHT_ONE.
    """
    if num_authors < 1 or not staleness >= 0:
        raise ValueError(f"expected num_authors >= 1 and staleness >= 0, got {num_authors} and {staleness}")
    multiplier = math.pow(num_authors, -config.weight_exponent) / (1 + staleness)
    return max(1, min(WEIGHT_ONE, round(WEIGHT_ONE * multiplier)))
