"""The outer optimizer: asynchronous DiLoCo (Douillard et al. 2023) with top-k sparsification.

A worker trains locally for one round and then publishes the largest changes in its weights. Unlike in DiLoCo, there is
no synchronous all-reduce. `spikemesh.diloco.outer.step` has the equations.

The *live weights* are those that the worker trains. Their difference from the merged weights is the *local update*.
Updates from other workers are added to both, so they never overwrite local progress. The `Learner` calls `rebase` for
that, and `compute_update` and `check_loss` at the end of a round. These two are also the *self-check*, which withholds
an update that is not finite, far too large or clearly harmful.

Every operation works on one *tile* (a contiguous slice) of the parameters at a time, and the merged weights of a node
are kept in a temporary file or computed on demand. The optimizer's own memory then does not grow with the model.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol, TypeVar

import numpy as np
import numpy.typing as npt

from spikemesh.diloco.outer.config import OuterConfig
from spikemesh.diloco.outer.file_vector import FileVector
from spikemesh.diloco.outer.result import RoundResult
from spikemesh.diloco.outer.step import compute_momentum, compute_update_weight, keep_remainder_
from spikemesh.errors import InvalidData, UpdateWithheld
from spikemesh.swarm.codec import (
    DENSE,
    MAX_SENT_VALUE,
    TOP_K,
    WEIGHT_ONE,
    LazyTensor,
    QuantizedDelta,
    StoredVector,
    TiledTopK,
    WeightsWithDelta,
    compress,
    encode_tiles,
    open_delta,
    sum_squares,
)
from spikemesh.utils.coordinates import (
    ChangeFinder,
    LrMultiplier,
    Vector,
    divide_by_lr,
    is_finite,
    iter_tiles,
    iter_tiles_of,
    multiply_by_lr,
)
from spikemesh.utils.files.scratch import MAX_COPY_BYTES, Scratch

Floats = npt.NDArray[np.float32]
State = Mapping[str, Vector]
Sent = TypeVar("Sent")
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


class MutableVector(Vector, Protocol):
    """A `Vector` whose slices can be assigned, such as a NumPy array or a `ParameterVector`."""

    def __setitem__(self, span: slice, values: Floats, /) -> None: ...


class OuterOptimizer:
    """Asynchronous DiLoCo (Douillard et al. 2023) with top-k sparsification and error reset, for one worker.

    The caller owns the live weights and trains them with any inner optimizer. They must not change during a call.

    Args:
        live: The float32 weights [A] that are being trained. They are changed in place.
        config: The fraction of the parameters that each update sends.
        fixed_point_exponent: Every value in an update is an integer multiple of `2 ** fixed_point_exponent`.
        lr_multipliers: The relative learning rates. By default all are 1. Top-k selection ranks each change divided by
            its multiplier. Otherwise the changes to a tensor with a small learning rate would rarely be sent.
        max_change_advice: A sentence that tells the user how to raise the limit of the self-check, if that is possible.
        merged: The merged weights [A], as for `rebase`. By default, a copy of the live weights.
        scratch_folder: Where large temporary files go.

    Attributes:
        merged: The latest merged weights [A]. Treat them as read-only. `rebase` and `reset` may change them in place.
        num_rounds: The number of rounds that have ended since the last reset.

    Example:
        outer = OuterOptimizer(ParameterVector(model), OuterConfig())
        train_one_round(model)
        result = outer.compute_update(num_workers=4)  # Publish this.
        outer.rebase(merged_weights)  # Repeat whenever new merged weights are available.
    """

    def __init__(
        self,
        live: MutableVector,
        config: OuterConfig,
        *,
        fixed_point_exponent: int = -26,
        lr_multipliers: Sequence[LrMultiplier] = (),
        max_change_advice: str = "",
        merged: Vector | None = None,
        scratch_folder: Path | None = None,
    ) -> None:
        self.live = live
        self.config = config
        self.num_coordinates = live.shape[0]
        self.lr_multipliers = lr_multipliers
        self.fixed_point_exponent = fixed_point_exponent
        self._max_change_advice = max_change_advice
        self.scratch_folder = scratch_folder
        self.merged: Vector
        self._merged_file: FileVector | None = None
        self._changes = ChangeFinder()
        self._keep_merged(live[:] if merged is None else merged)
        self.num_rounds = 0
        self._kept_change = 0.0  # The RMS of the local update after the last round, measured like `max_change`.

    def rebase(self, theta: Vector) -> None:
        """Switch to the merged weights `theta` [A], preserving the local update `live - merged`.

        Only the tiles that have changed are read and written, as far as `theta` tells which those are.
        """
        self._check_shape(theta)
        file = self._get_merged_file(theta)
        old = self.merged
        spans = self._changes.find_changed_tiles(theta)
        for span, merged in zip(spans, _read_ahead(theta, spans), strict=True):
            local_update = self.live[span] - old[span]
            self.live[span] = merged + local_update
            if file is not None:
                file[span] = merged
            else:  # If the next tile fails, the local update is still right.
                self.merged = _Spliced(theta, old, span.stop)
        self._set_merged(theta, file)

    def reset(self, theta: Vector) -> None:
        """Make `theta` [A] both the merged and the live weights, like a worker that has just joined."""
        self._check_shape(theta)
        self._keep_merged(theta)
        self._overwrite_live(self.merged)
        self.num_rounds = 0
        self._kept_change = 0.0

    def _keep_merged(self, theta: Vector) -> None:
        file = self._get_merged_file(theta)
        if file is not None:
            file.copy_(theta)
        self._set_merged(theta, file)

    def _set_merged(self, theta: Vector, file: FileVector | None) -> None:
        """Make `theta` the merged weights. If there is a `file`, it has them already."""
        if file is not None:
            self.merged = file.values
        else:
            self.merged = theta.copy() if isinstance(theta, np.ndarray) else theta
        self._changes.remember(theta)

    def _get_merged_file(self, theta: Vector) -> FileVector | None:
        """Return the place for merged weights that each read would otherwise compute again, unless they are huge."""
        if isinstance(theta, np.ndarray) or theta.dtype.itemsize * self.num_coordinates > MAX_COPY_BYTES:
            return None
        self._merged_file = self._merged_file or FileVector(self.num_coordinates, self.scratch_folder)
        return self._merged_file

    def _check_shape(self, theta: Vector) -> None:
        if theta.shape != self.live.shape:
            raise ValueError(f"expected {self.num_coordinates} coordinates, got shape {theta.shape}")

    def _overwrite_live(self, theta: Vector) -> None:
        for span in iter_tiles(self.num_coordinates):
            self.live[span] = theta[span]

    @contextmanager
    def use_weights(self, theta: Vector) -> Iterator[None]:
        """Replace the live weights by `theta` [A] within a `with` block. Large ones wait on disk meanwhile."""
        self._check_shape(theta)
        dtype = self.live.dtype
        stash = Scratch(dtype.itemsize * self.num_coordinates, self.scratch_folder)
        for span in iter_tiles(self.num_coordinates):
            stash.write(dtype.itemsize * span.start, self.live[span].data)
        try:
            self._overwrite_live(theta)
            yield
        finally:
            self._overwrite_live(StoredVector(stash.read, 0, dtype, (self.num_coordinates,)))

    def compute_update(
        self,
        num_workers: int,
        staleness: float = 0.0,
        *,
        is_dense: bool = False,
        max_change: float = math.inf,
        num_tokens: int = 0,
        buffers: bytes = b"",
    ) -> RoundResult:
        """End the round: move the largest changes out of the live weights and into an update for publishing.

        Once published, the update becomes part of the merged weights, and the next `rebase` brings it back. The
        changes that were not sent stay in the live weights.

        Args:
            num_workers: The number of active workers, including this one. The more workers there are, the smaller the
                update's `weight`.
            staleness: How many rounds this worker fell behind the others during this round. A large staleness
                lowers the update's `weight`.
            is_dense: Whether to send all changes, instead of the config's fraction.
            max_change: The largest plausible root-mean-square change of the parameters in this round, after dividing
                each by its learning-rate multiplier. A larger update is withheld.
            num_tokens: The number of tokens in this round.
            buffers: The encoded values of the buffers that the update carries.

        Raises:
            UpdateWithheld: If the update is not finite or far out of scale. Call `reset` afterward.
        """
        fraction = 1.0 if is_dense else self.config.topk_fraction
        size = self.num_coordinates
        weight = compute_update_weight(fraction, num_workers, staleness)

        # The first pass over the weights measures the changes, and finds the threshold for the largest ones.
        top_k = TiledTopK(fraction)
        sum_of_squares = 0.0
        largest_change = 0.0
        for span, local_update in self._iter_local_update():
            scores = divide_by_lr(local_update, span, self.lr_multipliers)
            top_k.count(scores)
            sum_of_squares += sum_squares(scores)
            largest_change = max(largest_change, local_update.max(), -local_update.min())
        del local_update, scores  # The second pass would otherwise hold two more tiles.
        self._check_scale(math.sqrt(sum_of_squares / size) - self._kept_change, max_change)

        # The second pass takes those out of the live weights, and encodes them.
        self.num_rounds += 1
        momentum = compute_momentum(fraction, num_workers, self.num_rounds)
        tiles = self._extract_tiles(top_k, fraction, momentum)
        encoded = encode_tiles(tiles, size, self.scratch_folder, buffers)
        return RoundResult(
            delta=encoded,
            weight=weight,
            num_tokens=num_tokens,
            is_clipped=bool(largest_change > math.ldexp(MAX_SENT_VALUE, self.fixed_point_exponent)),
        )

    def end_round(self, max_change: float = math.inf) -> None:
        """End a round whose changes the caller compresses itself, with `extract`.

        Args:
            max_change: As for `compute_update`, which needs neither of these two methods.

        Raises:
            UpdateWithheld: If the changes are not finite or far out of scale. Call `reset` afterward.
        """
        sum_of_squares = 0.0
        for span, local_update in self._iter_local_update():
            sum_of_squares += sum_squares(divide_by_lr(local_update, span, self.lr_multipliers, in_place=True))
        change = math.sqrt(sum_of_squares / self.num_coordinates)
        self._check_scale(change - self._kept_change, max_change)
        self._kept_change = change  # That is an upper bound, because `extract` only makes the local update smaller.
        self.num_rounds += 1

    def extract(self, take: Callable[[Floats], Sent], coordinates: slice) -> Iterator[Sent]:
        """Move changes at these `coordinates` out of the live weights, one tile at a time. Yield what each tile sends.

        Args:
            take: Receives a tile of the local update, divided by the learning-rate multipliers. It overwrites that
                array with the part that stays in the live weights, and returns the part that is sent.

        Raises:
            UpdateWithheld: If the changes are not finite. Call `reset` afterward.
        """
        is_whole = coordinates == slice(0, self.num_coordinates)
        sum_of_squares = 0.0
        for span in iter_tiles_of(coordinates):
            # A guest's GPU waits for this loop, so one array goes through all steps.
            merged = self.merged[span]
            values = self.live[span] - merged
            divide_by_lr(values, span, self.lr_multipliers, in_place=True)
            self._check_scale(sum_squares(values), max_change=math.inf)
            sent = take(values)
            if is_whole:
                sum_of_squares += sum_squares(values)
            multiply_by_lr(values, span, self.lr_multipliers, in_place=True)
            values += merged
            self.live[span] = values
            yield sent
        if is_whole:  # Otherwise the bound from `end_round` remains.
            self._kept_change = math.sqrt(sum_of_squares / self.num_coordinates)

    def _iter_local_update(self) -> Iterator[tuple[slice, Floats]]:
        """Yield each tile's slice, and a new array with `live - merged` for it."""
        for span in iter_tiles(self.num_coordinates):
            yield span, self.live[span] - self.merged[span]

    def _extract_tiles(self, top_k: TiledTopK, fraction: float, momentum: float) -> Iterator[QuantizedDelta]:
        """Yield what each tile sends, and leave the rest of its local update in the live weights."""
        codebook = DENSE if fraction == 1 else TOP_K
        sum_of_squares = 0.0
        for span, local_update in self._iter_local_update():
            indices = top_k.select(divide_by_lr(local_update, span, self.lr_multipliers))
            sent = compress(local_update, indices, codebook, self.fixed_point_exponent)
            keep_remainder_(local_update, sent.indices, sent.dequantize(self.fixed_point_exponent), momentum)
            sum_of_squares += sum_squares(divide_by_lr(local_update, span, self.lr_multipliers))
            self.live[span] = self.merged[span] + local_update
            yield sent
        self._kept_change = math.sqrt(sum_of_squares / self.num_coordinates)

    def _check_scale(self, change: float, max_change: float) -> None:
        """Check by how much the local update has grown in this round. The weights have moved at least that far."""
        if not math.isfinite(change):
            raise UpdateWithheld(
                "the weights are no longer finite. The likely cause is a learning rate that is too high, an overflow "
                "in fp16 or faulty hardware"
            )
        if change > max_change + ROUNDING_TOLERANCE:
            advice = f". {self._max_change_advice}" if self._max_change_advice else ""
            raise UpdateWithheld(
                f"the weights changed by {change:.2g}, but the run's learning rate explains at most "
                f"{max_change:.2g}. The likely cause is an optimizer with a higher learning rate than the run's"
                + advice
            )

    def check_loss(self, result: RoundResult, evaluate: Callable[[Vector], float | None]) -> float | None:
        """Return how merging an update changes the merged model's loss, or None if that cannot be measured.

        Args:
            result: The result of `compute_update`, before the next `rebase`.
            evaluate: Returns the held-out loss of the given weights [A], or None.

        Raises:
            UpdateWithheld: If the update is clearly harmful. Call `reset` afterward.
        """
        before = evaluate(self.merged)
        delta = open_delta(result.delta, num_coordinates=self.num_coordinates, max_buffer_bytes=len(result.delta))
        after = evaluate(WeightsWithDelta(self.merged, delta, self.fixed_point_exponent, result.weight / WEIGHT_ONE))
        if before is None or after is None:
            return None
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
        """Return the local update and the counters. The node stores the merged weights.

        The arrays are not copies, so the caller must save them before the next training step.
        """
        dtype = np.dtype(np.float32)
        shape = (self.num_coordinates,)
        return {
            "local_update": LazyTensor(dtype, shape, lambda: (tile for _, tile in self._iter_local_update())),
            "num_rounds": np.array([self.num_rounds], np.int64),
            "kept_change": np.array([self._kept_change], np.float64),
        }

    def load_state(self, state: State) -> None:
        """Restore `state()` on top of the current merged weights, ignoring unknown keys.

        The live weights become exactly what `rebase` onto these weights would have made them in the saved optimizer.

        Raises:
            InvalidData: If the state is damaged or belongs to a different model.
        """
        spec: StateSpec = {
            "local_update": (self.live.shape, np.float32),
            "num_rounds": ((1,), np.int64),
            "kept_change": ((1,), np.float64),
        }
        check_state(state, spec)
        for span in iter_tiles(self.num_coordinates):
            self.live[span] = self.merged[span] + state["local_update"][span]
        self.num_rounds = state["num_rounds"][:].item()
        self._kept_change = state["kept_change"][:].item()


@dataclass(frozen=True)
class _Spliced:
    """The values of `head` [A] before the coordinate `cut`, and from there on those of `tail` [A]."""

    head: Vector
    tail: Vector
    cut: int

    dtype = np.dtype(np.float32)

    @property
    def shape(self) -> tuple[int, ...]:
        return self.head.shape

    def __getitem__(self, span: slice, /) -> Floats:
        start, stop, _ = span.indices(self.shape[0])
        cut = max(start, min(self.cut, stop))
        return np.concatenate([self.head[start:cut], self.tail[cut:stop]])


def _read_ahead(theta: Vector, spans: Sequence[slice]) -> Iterator[Floats]:
    """Yield these tiles of `theta` [A]. Computing one takes as long as using it, so a thread prepares the next."""
    if not spans:
        return
    first, *others = spans
    tile = theta[first]
    with ThreadPoolExecutor(1, thread_name_prefix="reading") as thread:
        for span in others:
            next_tile = thread.submit(theta.__getitem__, span)
            yield tile
            tile = next_tile.result()
    yield tile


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
        has_negative_counter = values.dtype == np.int64 and values[:].min() < 0
        if has_negative_counter or not is_finite(values):
            raise InvalidData(f"the saved training state is damaged: {name} has non-finite values or negative counters")
