"""The outer optimizer: DiLoCo (Douillard et al. 2023) with top-k sparsification and error feedback.

A worker trains locally for one *round* and then publishes the change in its weights. Unlike in DiLoCo, there is no
synchronous all-reduce. Each worker applies momentum to its own update. Every machine keeps the *merged weights*: the
initial weights plus all updates that the machine has received. `spikemesh.outer.step` has the equations.

The optimizer tracks two parameter vectors. The *base* weights are the latest merged weights. The *live* weights are the
weights in the model, and equal the base plus the unpublished *local update*. Updates from other workers are added to
both vectors, so they never overwrite local progress.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
from torch import Tensor, nn

from spikemesh.codec import WEIGHT_ONE, LazyTensor, QuantizedDelta, encode_delta
from spikemesh.errors import InvalidData, UpdateWithheld
from spikemesh.outer.config import OuterConfig
from spikemesh.outer.exclusive_rows import ExclusiveRowTracker
from spikemesh.outer.layout import Layout
from spikemesh.outer.step import NO_EMA, EmaCoefficients, OuterState, RowBoost, compute_contribution_weight

Floats = npt.NDArray[np.float32]
State = Mapping[str, npt.NDArray[Any]]
StateSpec = Mapping[str, tuple[tuple[int, ...], type[np.generic]]]
"""The required shape and dtype of each array in a saved state."""

STATE_VECTORS = ("live", "base", "momentum", "error")

MAX_LOSS_RATIO = 3.0
"""An update that multiplies the held-out loss by more than this factor is withheld.

The limit is loose because an honest update can overshoot early in a run. One worker that trains the `tiny` preset alone
reaches a factor of 1.8.
"""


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
    loss_change: float | None = None
    """The held-out loss with the weighted delta minus the loss without it, or None without an evaluator."""


class OuterOptimizer:
    """DiLoCo (Douillard et al. 2023) with top-k sparsification and error feedback, for one worker.

    The caller owns the model and trains it with any inner optimizer. This class is not thread-safe, so call it only
    from the training thread.

    Args:
        model: The model being trained. Its `Layout` must match the run's, and its current weights become the base.
        config: Hyperparameters for the momentum, the sparsity and the scaling of updates.
        fixed_point_exponent: Every value in an update is an integer multiple of `2 ** fixed_point_exponent`.
        lr_multipliers: The relative learning rate of each parameter tensor, by name. By default all are equal. Top-k
            selection ranks each change divided by this multiplier. Without that division, the changes to a tensor with
            a small learning rate would rarely be sent.
        embedding_tables: Names of the 2-D parameters that are embedding tables. With `config.exclusive_rows`, the
            update of a table row is scaled up if no other worker updates that row.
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
        embedding_tables: Collection[str] = (),
        max_change: float = math.inf,
        evaluate: Callable[[], float] | None = None,
    ) -> None:
        self.model, self.config, self.layout = model, config, Layout.from_model(model)
        self._lr_multipliers = (
            [] if lr_multipliers is None else [(t.num_coordinates, lr_multipliers[t.name]) for t in self.layout.tensors]
        )
        self._exponent, self._evaluate = fixed_point_exponent, evaluate
        self.max_change = max_change
        """The limit of the scale check. Set it before `compute_update` to make it follow a learning-rate schedule."""
        self._base = self.layout.flatten(model)
        self._state = OuterState.zero(self.layout.num_coordinates)
        self._row_tracker = ExclusiveRowTracker(self.layout.tensors, embedding_tables if config.exclusive_rows else ())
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
        """Make `theta` [A] both the base and the live weights, and clear the momentum and the unsent changes."""
        np.copyto(self._base, theta)
        self.layout.unflatten_(self.model, self._base)
        for values in (self._state.momentum, self._state.error, *self._row_tracker.state().values()):
            values.fill(0)
        self.num_tokens = 0

    def compute_update(
        self,
        num_authors: int,
        staleness: float = 0.0,
        is_alone: bool = False,
        *,
        round_midpoint: float | None = None,
        lr_decay: float = 1.0,
    ) -> Update:
        """Compress the local update for publishing, and reset the model to the base weights.

        The reset does not lose the update. Once published, the update becomes part of the merged weights, and the next
        `rebase` brings it back into the model.

        Args:
            num_authors: The expected number of workers in this round, including this one. The more workers there are,
                the smaller the update's `weight`.
            staleness: How many rounds this worker fell behind the others during this round. The larger the staleness,
                the smaller the update's `weight`.
            is_alone: Whether no other worker has published recently. This can be True even if `num_authors` is above 1.
                True turns off the effects of `config.update_ema_gain` and `config.exclusive_rows`.
            round_midpoint: The fraction of the run, in [0, 1], that had passed at the middle of this round. Only
                `config.update_ema_gain` needs this value, and None turns that option off.
            lr_decay: The learning rate at `round_midpoint` as a fraction of its peak, ignoring warmup.

        Raises:
            UpdateWithheld: If the update is not finite, far out of scale or clearly harmful. Call `reset` afterward.
        """
        weight = compute_contribution_weight(self.config, num_authors, staleness)
        num_active = 1 if is_alone else num_authors
        ema = NO_EMA
        if round_midpoint is not None:
            ema = EmaCoefficients.for_round(self.config, round_midpoint, lr_decay, num_active)
        boost = RowBoost.for_round(self.config, num_active, self._row_tracker.find_exclusive(self._base))
        local_update = self.layout.flatten(self.model)
        local_update -= self._base
        self._check_scale(local_update)
        delta = self._state.step(local_update, self.config, self._exponent, self._lr_multipliers, ema, boost)
        loss_change = self._check_loss(delta, weight, scratch=local_update)
        # A lone worker skips the tracking, because it would find every row exclusive (updated by no one else).
        if self.config.exclusive_rows and num_active > 1:
            weighted_values = delta.dequantize(self._exponent) * np.float32(weight / WEIGHT_ONE)
            self._row_tracker.record_update(self._base, delta.indices, weighted_values)
        num_tokens, self.num_tokens = self.num_tokens, 0
        return Update(
            delta=encode_delta(delta),
            weight=weight,
            num_tokens=num_tokens,
            num_sent=len(delta.indices),
            loss_change=loss_change,
        )

    def _check_scale(self, local_update: Floats) -> None:
        total, start = 0.0, 0
        for num_coordinates, multiplier in self._lr_multipliers or [(len(local_update), 1.0)]:
            part = local_update[start : (start := start + num_coordinates)]
            total += float(np.einsum("a,a", part, part, dtype=np.float64)) / (multiplier or 1.0) ** 2
        change = math.sqrt(total / len(local_update))
        if not math.isfinite(change):
            raise UpdateWithheld(
                "the weights are no longer finite. The likely cause is a learning rate that is too high, an overflow "
                "in fp16 or faulty hardware"
            )
        if change > self.max_change:
            raise UpdateWithheld(
                f"the weights changed by {change:.2g}, but the run's learning rate explains at most "
                f"{self.max_change:.2g}. The likely cause is an optimizer with a higher learning rate than the run's"
            )

    def _check_loss(self, delta: QuantizedDelta, weight: int, scratch: Floats) -> float | None:
        """Return the change of loss that the weighted delta causes, and reset the model to the base weights."""
        if self._evaluate is None:
            self.layout.unflatten_(self.model, self._base)
            return None
        np.copyto(scratch, self._base)
        scratch[delta.indices] += delta.dequantize(self._exponent) * np.float32(weight / WEIGHT_ONE)
        self.layout.unflatten_(self.model, scratch)
        after = self._evaluate()
        self.layout.unflatten_(self.model, self._base)
        before = self._evaluate()
        if not math.isfinite(before):
            return None  # The merged model is broken already, so there is nothing to compare with.
        if not after - before <= (MAX_LOSS_RATIO - 1) * abs(before):  # This is also true if `after` is NaN.
            raise UpdateWithheld(
                f"it would raise the held-out loss from {before:.3g} to {after:.3g} nats. The likely cause is a "
                "learning rate that is too high, or training data that differs greatly from the held-out data"
            )
        return after - before

    def state(self) -> dict[str, npt.NDArray[Any] | LazyTensor]:
        """Return the arrays that `load_state` needs to resume bit for bit.

        The arrays are not copies, so the caller must save them before the next training step.
        """
        live = self.to_lazy_vector(dict(self.model.named_parameters()))
        vectors = (live, self._base, self._state.momentum, self._state.error)
        num_tokens = np.array([self.num_tokens], np.int64)
        return {**dict(zip(STATE_VECTORS, vectors, strict=True)), **self._row_tracker.state(), "num_tokens": num_tokens}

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
        vector_spec = ((self.layout.num_coordinates,), np.float32)
        check_state(state, {**dict.fromkeys(STATE_VECTORS, vector_spec), "num_tokens": ((1,), np.int64)})
        tracker_state = self._row_tracker.state()
        check_state(state, {name: (values.shape, values.dtype.type) for name, values in tracker_state.items()})
        for name, values in tracker_state.items():
            np.copyto(values, state[name])
        self.layout.unflatten_(self.model, state["live"])
        for name, vector in (("base", self._base), ("momentum", self._state.momentum), ("error", self._state.error)):
            np.copyto(vector, state[name])
        self.num_tokens = int(state["num_tokens"][0])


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
