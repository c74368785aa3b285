"""Measure the merged model on a worker's held-out data, and warn if its loss is clearly above the best so far.

The best loss is saved in the node's folder, so that a worker also notices a rise that happened while it was offline.

The loss of the run's initial weights is measured once per start. It identifies the held-out data, so that a saved best
loss is never compared with a loss on other data. It also gives the scale of a loss whose unit is unknown, as with
`attach`.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import msgspec

from spikemesh.errors import InvalidData, StoreError
from spikemesh.notices import Code, Notice
from spikemesh.run.monitor.statistics import LossPoint, downsample_losses
from spikemesh.swarm.codec.checksum import append_checksum, strip_checksum
from spikemesh.swarm.crdt import RecordSet
from spikemesh.swarm.node import Node
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.units import LossUnit, quote_path

FILE_NAME = "best_loss"

MARGIN = 0.1
"""A loss is clearly worse if it is higher by this fraction. The outer step usually overshoots by less.

A loss of unknown unit may approach zero, so its margin is a fraction of the initial weights' loss, if that is larger.
"""

MIN_MARGIN_NATS = 0.1
"""A smaller rise of a language model's loss, in nats per byte, never counts. Honest runs vary by up to 0.04."""

MIN_MARGIN_UNKNOWN_UNIT = 0.02
"""The same for a loss of unknown unit. A loss near zero can triple by chance."""

SAME_DATA_TOLERANCE = 1e-5
"""The relative difference between two measurements of the initial weights that rounding can explain."""

MIN_CHECK_PERIOD_S = 1.0
MAX_CHECK_TIME_FRACTION = 0.05
"""A worker that has finished spends at most this fraction of its time on measuring the merged model."""


Evaluate = Callable[[Vector], float | None]
"""Returns the held-out loss of the given weights, or None if there is none."""


class _BestLoss(msgspec.Struct, frozen=True, kw_only=True):
    """The lowest loss so far, and the state of the run that had it."""

    loss: float
    initial_loss: float
    rollback_id: int
    num_visible: int
    num_removed: int

    def is_comparable(self, records: RecordSet) -> bool:
        """Return whether new updates, and nothing else, have changed the model since this loss."""
        is_rolled_back = records.manifest.body.rollback_id != self.rollback_id
        is_retracted = _count_removed(records) != self.num_removed
        return records.num_visible > self.num_visible and not (is_rolled_back or is_retracted)


class _Rise(NamedTuple):
    best: _BestLoss
    loss: float


class LossMonitor:
    """Measures the merged model for one worker. Use it in the threads of the training loop, one call at a time.

    Args:
        on_loss: Receives each finite loss, with the records of the weights that have it.

    Attributes:
        losses: This session's measurements, oldest first.
    """

    def __init__(
        self,
        node: Node,
        folder: Path,
        loss_unit: LossUnit,
        on_loss: Callable[[float, RecordSet], None] = lambda *_: None,
    ) -> None:
        self._on_loss = on_loss
        self._node = node
        self._unit = loss_unit
        self._path = folder / FILE_NAME
        self._best: _BestLoss | None = None
        self._rise: _Rise | None = None
        self._initial_loss = math.nan
        self._measured_state: tuple[int, int, int] | None = None
        self._next_check_s = -math.inf
        self.losses: tuple[LossPoint, ...] = ()

    @property
    def is_check_due(self) -> bool:
        """Whether the merged model has changed since it was measured, and the last `check` is long enough ago."""
        has_changed = _get_state(self._node.ledger.records) != self._measured_state
        return has_changed and self._node.clock.monotonic_s() >= self._next_check_s

    def describe_rise(self) -> Notice | None:
        """Return a warning if the latest loss is clearly above the best. Any thread may call this."""
        rise = self._rise
        if rise is None or not rise.best.is_comparable(self._node.ledger.records):
            return None
        unit = self._unit
        folder = quote_path(self._path.parent.absolute())
        measure = " --measure" if unit.name else ""  # Only the user's script can measure a loss of unknown unit.
        return Notice.warning(
            Code.LOSS_RISEN,
            f"the merged model's loss on this worker's held-out data has risen from {unit.format(rise.best.loss)} to "
            f"{unit.format(rise.loss)}",
            hint=f"If the rise lasts, look at the updates with `spikemesh admin log {folder}{measure}`. The admin can "
            "return to the better model with `spikemesh admin rollback FOLDER TARGET`.",
            best_loss=rise.best.loss,
            loss=rise.loss,
        )

    def check(self, evaluate: Evaluate) -> None:
        """After training, measure the node's current model, unless it has been measured already."""
        ledger = self._node.ledger
        replica = ledger.replica
        if _get_state(replica.records) == self._measured_state:
            return
        start_s = self._node.clock.monotonic_s()
        self.measure(evaluate, ledger.materialize(replica.accumulator), replica.records)
        duration_s = self._node.clock.monotonic_s() - start_s
        self._next_check_s = start_s + max(MIN_CHECK_PERIOD_S, duration_s / MAX_CHECK_TIME_FRACTION)

    def measure(self, evaluate: Evaluate, theta: Vector, records: RecordSet) -> None:
        """Measure the merged weights `theta`, which are those of `records`, and compare their loss with the best."""
        loss = evaluate(theta)
        self._measured_state = _get_state(records)
        if loss is None or not math.isfinite(loss):
            return
        if not self.losses:
            initial_loss = evaluate(self._node.ledger.theta0)
            if initial_loss is None:
                return
            self._initial_loss = initial_loss
            self._best = self._load_best()
        self.losses = downsample_losses((*self.losses, LossPoint(records.num_visible, loss)))
        self._on_loss(loss, records)

        best = self._best
        if best is None or loss < best.loss or not best.is_comparable(records):
            self._save_best(loss, records)
            self._rise = None
        elif self._is_clearly_worse(loss, best.loss):
            self._rise = _Rise(best, loss)
        else:
            self._rise = None

    def _is_clearly_worse(self, loss: float, reference: float) -> bool:
        if self._unit.name:
            return loss > reference + max(MARGIN * reference, MIN_MARGIN_NATS)
        scale = abs(reference)
        if math.isfinite(self._initial_loss):
            scale = max(scale, abs(self._initial_loss))
        return loss > reference + max(MARGIN * scale, MIN_MARGIN_UNKNOWN_UNIT)

    def _load_best(self) -> _BestLoss | None:
        """Return the best loss of earlier sessions, unless it is missing, damaged or was measured on other data."""
        try:
            best = msgspec.msgpack.decode(strip_checksum(self._path.read_bytes()), type=_BestLoss)
        except (OSError, InvalidData, msgspec.DecodeError):
            return None
        is_same_data = math.isclose(best.initial_loss, self._initial_loss, rel_tol=SAME_DATA_TOLERANCE)
        return best if is_same_data else None

    def _save_best(self, loss: float, records: RecordSet) -> None:
        self._best = _BestLoss(
            loss=loss,
            initial_loss=self._initial_loss,
            rollback_id=records.manifest.body.rollback_id,
            num_visible=records.num_visible,
            num_removed=_count_removed(records),
        )
        with contextlib.suppress(StoreError):  # The file is only needed for a warning.
            write_file_atomic(self._path, append_checksum([msgspec.msgpack.encode(self._best)]))


def _get_state(records: RecordSet) -> tuple[int, int, int]:
    """Return numbers that change with the merged weights. Unlike the set's digest, they do not change with a seal."""
    return records.manifest.body.rollback_id, len(records), records.num_visible


def _count_removed(records: RecordSet) -> int:
    return len(records) - records.num_visible
