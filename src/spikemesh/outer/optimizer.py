"""The outer optimizer: asynchronous DiLoCo (Douillard et al. 2023) with top-k sparsification.

A worker trains locally for one *round* and then publishes the largest changes in its weights. Unlike in DiLoCo, there
is no synchronous all-reduce. Every node keeps the *merged weights*: the initial weights plus all updates that it has
received. `spikemesh.outer.step` has the equations.

The optimizer stores one parameter vector, the *base* weights, which are the latest merged weights. The *live* weights
are those in the model, and equal the base plus the unpublished *local update*. Updates from other workers are added to
both, so they never overwrite local progress.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
from torch import Tensor, nn

from spikemesh.codec import WEIGHT_ONE, LazyTensor, encode_delta
from spikemesh.errors import InvalidData, UpdateOutOfScale, UpdateWithheld
from spikemesh.outer.config import OuterConfig
from spikemesh.outer.layout import Layout
from spikemesh.outer.step import (
    MAX_SENT_VALUE,
    compress,
    compute_contribution_weight,
    compute_momentum,
    keep_remainder_,
)

Floats = npt.NDArray[np.float32]
State = Mapping[str, npt.NDArray[Any]]
StateSpec = Mapping[str, tuple[tuple[int, ...], type[np.generic]]]
"""The required shape and dtype of each array in a saved state."""

MAX_LOSS_RATIO = 3.0
"""An update that multiplies the held-out loss by more than this factor is withheld.

The limit is loose because an honest update can overshoot early in a run, and because the loss of one batch is noisy.
"""
HARMLESS_LOSS_RISE = 0.1
"""A smaller rise is never withheld. A loss near zero can triple by chance."""
ROUNDING_TOLERANCE = 1e-6
"""By how much rounding to float32 can change the weights, even if the learning rate is 0."""


@dataclass(frozen=True, kw_only=True)
class Update:
    """The compressed result of one round, ready to be published."""

    delta: bytes
    """The sparse, quantized weight change, encoded as bytes (see `spikemesh.codec.delta`)."""
    weight: int
    """The factor by which every machine multiplies `delta` when merging it. The integer `WEIGHT_ONE` means 1.0."""
    num_tokens: int
    """The number of tokens trained on in this round."""
    num_sent: int
    """The number of parameters that the delta changes."""
    is_clipped: bool = False
    """Whether some changes exceeded the range of the fixed-point values, and were sent only in part."""
    loss_change: float | None = None
    """The held-out loss with the weighted delta minus the loss without it, or None without an evaluator."""


class OuterOptimizer:
    """Asynchronous DiLoCo (Douillard et al. 2023) with top-k sparsification and error reset, for one worker.

    The caller owns the model and trains it with any inner optimizer. This class is not thread-safe, so call it only
    from the training thread.

    Args:
        model: The model being trained. Its `Layout` must match the run's, and its current weights become the base.
        config: The fraction of the parameters that each update sends.
        fixed_point_exponent: Every value in an update is an integer multiple of `2 ** fixed_point_exponent`.
        lr_multipliers: The relative learning rate of each parameter tensor, by name. By default all are equal. Top-k
            selection ranks each change divided by this multiplier. Without that division, the changes to a tensor with
            a small learning rate would rarely be sent.
        max_change: The largest plausible root-mean-square change of the parameters in one round, after dividing each
            by its learning-rate multiplier. A larger update is withheld.
        evaluate: Returns the model's current held-out loss. If given, a clearly harmful update is withheld.

    Example:
        outer = OuterOptimizer(model, OuterConfig())
        train_one_round(model)
        update = outer.compute_update(num_authors=4)  # Publish this.
        outer.rebase(merged_weights)  # Repeat whenever new merged weights are available.
    """

    def __init__(
        self,
        model: nn.Module,
        config: OuterConfig,
        *,
        fixed_point_exponent: int = -26,
        lr_multipliers: Mapping[str, float] | None = None,
        max_change: float = math.inf,
        evaluate: Callable[[], float] | None = None,
    ) -> None:
        self.model, self.config, self.layout = model, config, Layout.from_model(model)
        self._lr_multipliers = lr_multipliers or {}
        self._exponent, self._evaluate = fixed_point_exponent, evaluate
        self.max_change = max_change
        """The limit of the scale check. Set it before `compute_update` to make it follow a learning-rate schedule."""
        self._base = self.layout.flatten(model)
        self._num_rounds = 0  # Since the last reset.
        self._kept_change = 0.0  # The size of the local update at the start of this round, in units of `max_change`.
        self.num_tokens = 0
        """Tokens trained on since the last `compute_update`. The training loop increments it."""

    @property
    def base(self) -> Floats:
        """The latest merged weights [A]. Treat this array as read-only, and use `rebase` to change it."""
        return self._base

    def rebase(self, theta: Floats) -> None:
        """Make the merged weights `theta` [A] the new base, preserving the local update `live - base`."""
        base = self._base
        self.layout.update_(self.model, lambda span, live: theta[span] + (live - base[span]))
        np.copyto(base, theta)

    def reset(self, theta: Floats) -> None:
        """Make `theta` [A] both the base and the live weights, like a worker that has just joined."""
        np.copyto(self._base, theta)
        self.layout.unflatten_(self.model, self._base)
        self.num_tokens, self._num_rounds, self._kept_change = 0, 0, 0.0

    @contextmanager
    def use_merged_weights(self) -> Iterator[None]:
        """Load the merged weights into the model for the duration of a `with` block, to evaluate or save them."""
        live = self.layout.flatten(self.model)
        try:
            self.layout.unflatten_(self.model, self._base)
            yield
        finally:
            self.layout.unflatten_(self.model, live)

    def compute_update(self, num_authors: int, staleness: float = 0.0) -> Update:
        """End the round: move the largest changes out of the model and into an update for publishing.

        Once published, the update becomes part of the merged weights, and the next `rebase` brings it back into the
        model. The changes that were not sent stay in the model.

        Args:
            num_authors: The number of active workers, including this one. The more workers there are, the smaller the
                update's `weight`.
            staleness: How many rounds this worker fell behind the others during this round. The larger the staleness,
                the smaller the update's `weight`.

        Raises:
            UpdateWithheld: If the update is not finite, far out of scale or clearly harmful. Call `reset` afterward.
        """
        weight = compute_contribution_weight(self.config.topk_fraction, num_authors, staleness)
        local_update = self.layout.flatten(self.model)
        local_update -= self._base
        scores = self._divide_by_lr(local_update)
        self._check_scale(_root_mean_square(scores) - self._kept_change)
        delta = compress(local_update, scores, self.config.topk_fraction, self._exponent)
        del scores
        sent = delta.dequantize(self._exponent)
        is_clipped = max(local_update.max(), -local_update.min()) > math.ldexp(MAX_SENT_VALUE, self._exponent)
        loss_change = self._check_loss(delta.indices, sent * np.float32(weight / WEIGHT_ONE))
        self._num_rounds += 1
        momentum = compute_momentum(self.config.topk_fraction, num_authors, self._num_rounds)
        keep_remainder_(local_update, delta.indices, sent, momentum)
        self._kept_change = _root_mean_square(self._divide_by_lr(local_update))
        self.layout.update_(self.model, lambda span, _: self._base[span] + local_update[span])
        num_tokens, self.num_tokens = self.num_tokens, 0
        return Update(
            delta=encode_delta(delta),
            weight=weight,
            num_tokens=num_tokens,
            num_sent=len(delta.indices),
            is_clipped=is_clipped,
            loss_change=loss_change,
        )

    def _divide_by_lr(self, changes: Floats) -> Floats:
        """Return a copy of `changes` [A] in which each tensor is divided by its learning-rate multiplier."""
        result, start = changes.copy(), 0
        for tensor in self.layout.tensors:
            # A multiplier of 0 means a frozen tensor, which has no changes to rescale.
            multiplier = self._lr_multipliers.get(tensor.name) or 1.0
            result[start : (start := start + tensor.num_coordinates)] /= np.float32(multiplier)
        return result

    def _check_scale(self, change: float) -> None:
        """Check by how much the local update has grown in this round. The weights have moved at least that far."""
        if not math.isfinite(change):
            raise UpdateWithheld(
                "the weights are no longer finite. The likely cause is a learning rate that is too high, an overflow "
                "in fp16 or faulty hardware"
            )
        if change > self.max_change + ROUNDING_TOLERANCE:
            raise UpdateOutOfScale(
                f"the weights changed by {change:.2g}, but the run's learning rate explains at most "
                f"{self.max_change:.2g}. The likely cause is an optimizer with a higher learning rate than the run's"
            )

    def _check_loss(self, indices: npt.NDArray[np.integer], values: Floats) -> float | None:
        """Return how adding `values` at `indices` changes the merged model's loss. This overwrites the live weights."""
        if self._evaluate is None:
            return None
        updated = self._base.copy()
        updated[indices] += values
        self.layout.unflatten_(self.model, updated)
        del updated
        after = self._evaluate()
        self.layout.unflatten_(self.model, self._base)
        before = self._evaluate()
        if not math.isfinite(before):
            return None  # The merged model is broken already, so there is nothing to compare with.
        limit = max((MAX_LOSS_RATIO - 1) * abs(before), HARMLESS_LOSS_RISE)
        if not after - before <= limit:  # This is also true if `after` is NaN.
            raise UpdateWithheld(
                f"it would raise the held-out loss from {before:.3g} to {after:.3g}. The likely cause is a "
                "learning rate that is too high, or training data that differs greatly from the held-out data"
            )
        return after - before

    def state(self) -> dict[str, npt.NDArray[Any] | LazyTensor]:
        """Return the arrays that `load_state` needs to resume bit for bit.

        The arrays are not copies, so the caller must save them before the next training step.
        """
        return {
            "live": self.to_lazy_vector(dict(self.model.named_parameters())),
            "base": self._base,
            "counters": np.array([self.num_tokens, self._num_rounds], np.int64),
            "kept_change": np.array([self._kept_change], np.float64),
        }

    def to_lazy_vector(self, values: Mapping[str, Tensor]) -> LazyTensor:
        """Present `values`, which are shaped like the parameters, as one flat vector [A] for saving.

        The tensors are flattened one at a time while the file is written, so the whole vector is never in memory.
        """
        size = (self.layout.num_coordinates,)
        return LazyTensor(np.dtype(np.float32), size, partial(self.layout.iter_flat_tensors, self.model, values))

    def load_state(self, state: State) -> None:
        """Restore the optimizer and the model's weights from `state()`, ignoring unknown keys.

        Raises:
            InvalidData: If the state is damaged or belongs to a different model.
        """
        vector = ((self.layout.num_coordinates,), np.float32)
        check_state(
            state, {"live": vector, "base": vector, "counters": ((2,), np.int64), "kept_change": ((1,), np.float64)}
        )
        self.layout.unflatten_(self.model, state["live"])
        np.copyto(self._base, state["base"])
        self.num_tokens, self._num_rounds = state["counters"].tolist()
        self._kept_change = state["kept_change"].item()


def _root_mean_square(values: Floats) -> float:
    return math.sqrt(np.einsum("a,a", values, values, dtype=np.float64) / len(values))


def check_state(state: State, spec: StateSpec) -> None:
    """Raise `InvalidData` unless `state` has every array in `spec`, with the right shape and dtype.

    All values must also be finite, and integer arrays (which are counters) must not be negative.
    """
    expected = {name: (shape, np.dtype(dtype)) for name, (shape, dtype) in spec.items()}
    actual = {name: (values.shape, values.dtype) for name, values in state.items() if name in expected}
    if actual != expected:
        raise InvalidData(f"the saved training state may be from another run: expected {expected}, got {actual}")
    for name in expected:
        values = state[name]
        if not np.isfinite(values).all() or (values.dtype == np.int64 and values.min() < 0):
            raise InvalidData(f"the saved training state is damaged: {name} has non-finite values or negative counters")
