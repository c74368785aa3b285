"""The outer step, which turns one round of a worker's training into a compressed update.

The *merged weights* are the initial weights plus the published updates of all workers. The *local update* is one
worker's weights after a round of training minus the merged weights (DiLoCo's negative pseudo-gradient). The worker
sends only the k largest values, and carries the rest over to the next round in `error`:

    momentum = outer_momentum * momentum + local_update
    pending  = error_decay * error + momentum
    sent     = quantize(pending where |pending| / lr_multiplier is in the top k)
    error    = pending - sent

`lr_multiplier` is each tensor's relative learning rate. Without the division by it, the values of a tensor with a small
learning rate would rarely reach the top k.

The sender also chooses a *contribution weight*, roughly 1 / (number of workers), and publishes it next to `sent`. Every
machine, including the sender, then adds `contribution weight * sent` to its merged weights.

**Moving average.** If `update_ema_gain` is not 0, an exponential moving average (EMA) of past local updates replaces
momentum (decision 033). The first two equations become:

    ema     = 0.9 * ema + 0.1 * t**2 * local_update / lr_decay
    pending = error_decay * error + local_update + update_ema_gain * swarm_factor * lr_decay * ema

- `t` is the fraction of the run that has passed. The factor `t**2` gives early rounds little influence on the EMA. In
  experiments, the final loss was higher when early rounds counted fully.
- `lr_decay` is the current learning rate as a fraction of its peak. An update is divided by the `lr_decay` of its own
  round, and the EMA is multiplied by the current `lr_decay`. This rescales old updates to the current learning rate.
- `swarm_factor` is 0 for one worker, 1/3 for two, 2/3 for three, and 1 for four or more.

**Exclusive rows.** An embedding row is *exclusive* if no other worker updates it (decision 035). The small contribution
weight would make such a row learn too slowly, so the sender compensates with a factor `boost`. For these rows, `ema` is
0 and the last two equations become:

    sent  = quantize(boost * pending where |pending| / lr_multiplier is in the top k)
    error = pending - sent / boost

Outer momentum is from DiLoCo (Douillard et al. 2023). Top-k with error feedback is from Stich, Cordonnier and Jaggi
2018, and SparseLoCo (2025).

A *coordinate* is an index into the flat vector of all trainable parameters, whose length is A. An *author* is a worker
that publishes updates.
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
"""The largest magnitude that is sent, in units of `2 ** fixed_point_exponent`.

With the default exponent of -26, this limit corresponds to a weight change of about 1.7. The quantizer rejects values
slightly above the limit, so values are clipped to the limit before they are quantized. The part that is clipped off
stays in `error`.
"""


EMA_DECAY = 0.9
EMA_FULL_GAIN_AUTHORS = 4
"""The number of workers at which `swarm_factor` reaches 1."""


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

        `round_midpoint` is the fraction of the run that had passed at the middle of the round (`t` in the equations).
        """
        swarm_factor = min(1.0, (num_authors - 1) / (EMA_FULL_GAIN_AUTHORS - 1))
        input_scale = (1 - EMA_DECAY) * round_midpoint**2 / lr_decay if lr_decay else 0.0
        return cls(input_scale, config.update_ema_gain * swarm_factor * lr_decay)


NO_EMA = EmaCoefficients()

MAX_BOOST = 4.0
"""The upper limit of `boost`.

The quantizer encodes up to 64 neighboring values with one shared scale, which it fits to the largest value. For top-k
updates, its smallest level is about a quarter of that largest value, so any smaller value is rounded up to this level.
With a boost above 4, the unboosted neighbors of a boosted value would typically be that small, and would be inflated.
"""


@dataclass(frozen=True)
class RowBoost:
    """The coordinates of exclusive rows, and the factor by which they are scaled up before sending."""

    coordinates: npt.NDArray[np.int64]
    factor: float

    @classmethod
    def for_round(cls, config: OuterConfig, num_authors: int, coordinates: npt.NDArray[np.int64]) -> RowBoost:
        """Choose the factor that cancels the contribution weight for `num_authors` workers, up to `MAX_BOOST`."""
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
        """Update the buffers and return `sent`, the quantized update, not yet multiplied by the contribution weight.

        Args:
            local_update: The worker's weights minus the merged weights [A]. This array is overwritten, to avoid
                allocating another array as large as the model.
            config: The outer optimizer's hyperparameters.
            fixed_point_exponent: Every sent value is an integer multiple of `2 ** fixed_point_exponent`.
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
    """Compute the contribution weight, the coefficient by which every machine multiplies an update when merging it.

    The sender calls this function. The coefficient is `num_authors ** -weight_exponent / (1 + staleness)`.

    Args:
        config: Provides `weight_exponent`.
        num_authors: The number of workers that contribute to this round.
        staleness: How many rounds the sender fell behind the other workers while it trained this update.

    Returns:
        The coefficient as an integer in which `WEIGHT_ONE` means 1.0, clamped to 1..WEIGHT_ONE.
    """
    if num_authors < 1 or not staleness >= 0:
        raise ValueError(f"expected num_authors >= 1 and staleness >= 0, got {num_authors} and {staleness}")
    multiplier = math.pow(num_authors, -config.weight_exponent) / (1 + staleness)
    return max(1, min(WEIGHT_ONE, round(WEIGHT_ONE * multiplier)))
