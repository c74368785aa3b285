"""Warn a worker when the merged model has become clearly worse on its held-out data, and name the likely cause.

`Worker` measures the merged model at the start of each round (`start_round`), and after training (`check`). The best
loss is saved in the node's folder, together with each worker's number of updates at that time. Comparing these counts
with the current ones shows who has trained since. This only warns, and never changes the model.

The loss of the run's initial weights is measured once per start. It identifies the held-out data, so that a saved best
loss is never compared with a loss on other data. It also gives the scale of a loss whose unit is unknown, as with
`attach`.
"""

from __future__ import annotations

import contextlib
import math
from collections import Counter
from collections.abc import Callable
from itertools import takewhile
from pathlib import Path

import msgspec

from spikemesh.errors import InvalidData, StoreError
from spikemesh.notices import Code, Notice
from spikemesh.run.monitor.statistics import LossPoint, downsample_losses
from spikemesh.swarm.codec.checksum import append_checksum, strip_checksum
from spikemesh.swarm.crdt import RecordSet, Update
from spikemesh.swarm.node import Node
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.units import LossUnit, format_count, quote_path

FILE_NAME = "best_loss"

MARGIN = 0.1
"""A loss is clearly worse if it is higher by this fraction. The outer step usually overshoots by less.

A loss of unknown unit may approach zero, so its margin is a fraction of the initial weights' loss, if that is larger.
"""

MIN_MARGIN_NATS = 0.1
"""A smaller rise of a language model's loss, in nats per byte, never counts (see docs/findings.md)."""

MIN_MARGIN_UNKNOWN_UNIT = 0.02
"""The same for a loss of unknown unit. A loss near zero can triple by chance."""

SAME_DATA_TOLERANCE = 1e-5
"""The relative difference between two measurements of the initial weights that rounding can explain."""

MIN_LONE_UPDATES = 3
"""Fewer updates in a row do not show that a worker has trained alone."""

MAX_READ_UPDATES = 1024
"""The cause of a rise is sought among this many newest updates."""
MAX_NAMES = 3

MIN_CHECK_PERIOD_S = 1.0
MAX_CHECK_TIME_FRACTION = 0.05
"""A worker that has finished spends at most this fraction of its time on measuring the merged model."""


Evaluate = Callable[[Vector], float | None]
"""Returns the held-out loss of the given weights, or None if there is none."""


class Regression(msgspec.Struct, frozen=True, kw_only=True):
    """The merged model is clearly worse on this node's held-out data than at its best. Counts start at that best."""

    best_loss: float
    loss: float
    num_own_updates: int = 0
    num_other_updates: int = 0
    num_others: int = 0
    """The number of other workers that have published updates."""
    names: tuple[str, ...] = ()
    """The self-reported names of the few with the most updates, in that order."""
    num_lone_updates: int = 0
    """How many of the newest updates in a row are by `names[0]`, if it has trained on alone. Otherwise 0."""
    is_seen_by_all: bool = False
    """Whether the loss changes that workers report for their own updates add up to at least half of the rise."""
    num_removed: int = 0
    """How many updates the admin had removed from the run. The comparison is void once that changes."""

    def describe(self, unit: LossUnit, folder: Path) -> Notice:
        """Say how much worse the merged model is, what has probably caused that, and what to do."""
        text = (
            f"the merged model's loss on this worker's held-out data has risen from {unit.format(self.best_loss)} to "
            f"{unit.format(self.loss)}. Since its best, {self._describe_workers()}"
        )
        own_causes = "overfitting, too high a learning rate, or training data that differs from the held-out data"
        train_less = "Train for fewer steps or with a lower learning rate"
        roll_back = "ask the admin to return to the better model with `spikemesh admin rollback FOLDER TARGET`"
        measure = " --measure" if unit.name else ""  # Only the user's script can measure a loss of unknown unit.
        find_update = f"look for a harmful update with `spikemesh admin log {quote_path(folder)}{measure}`"
        if not self.num_others:
            text += f". The likely cause is {own_causes}"
            hint = f"{train_less}, or {roll_back}."
        elif self.is_seen_by_all:
            text += f". Whoever trained them measured a rise too, so the likely cause is {own_causes}"
            hint = f"{train_less}, or {find_update}."
        elif self.num_lone_updates:
            text += ", probably on different data"
            hint = f"Let all workers train at the same time and finish together, or {roll_back}."
        else:
            # Even on the same data, updates that each lower the loss can raise it when they are added up.
            text += ". Simultaneous updates may have overshot, or the workers may have different data"
            hint = f"An overshoot passes within a few rounds. If the rise lasts, mix the data, or {find_update}."
        return Notice.warning(Code.LOSS_RISEN, text, hint=hint, **msgspec.structs.asdict(self))

    def _describe_workers(self) -> str:
        own_updates = format_count(self.num_own_updates, "update")
        if not self.num_others:
            return f"only this worker trained, for {own_updates}"
        if self.num_lone_updates:
            return f"{self.names[0]} trained on alone for {format_count(self.num_lone_updates, 'update')}"
        names = [*self.names]
        if self.num_others > len(names):
            names.append(format_count(self.num_others - len(names), "other"))
        others = names[0] if len(names) == 1 else f"{', '.join(names[:-1])} and {names[-1]}"
        text = f"{others} trained for {format_count(self.num_other_updates, 'update')}"
        return f"this worker trained for {own_updates}, and {text}" if self.num_own_updates else text


class _BestLoss(msgspec.Struct, frozen=True, kw_only=True):
    """The lowest loss so far, and the state of the run that had it. `counts` has each worker's updates, by key."""

    loss: float
    initial_loss: float
    rollback_id: int
    num_removed: int
    counts: dict[bytes, int]


class RegressionDetector:
    """Measures the merged model for one worker. Use it in the threads of the training loop, one call at a time.

    Attributes:
        losses: This session's measurements, oldest first.
        regression: Set while the latest loss is clearly worse than the best.
    """

    def __init__(self, node: Node, folder: Path, loss_unit: LossUnit) -> None:
        self._node = node
        self._unit = loss_unit
        self._path = folder / FILE_NAME
        self._best: _BestLoss | None = None
        self._initial_loss = math.nan
        self._measured_state: tuple[int, int, int] | None = None
        self._next_check_s = -math.inf
        self.losses: tuple[LossPoint, ...] = ()
        self.regression: Regression | None = None

    @property
    def is_check_due(self) -> bool:
        """Whether the merged model has changed since it was measured, and the last `check` is long enough ago."""
        has_changed = _get_state(self._node.ledger.records) != self._measured_state
        return has_changed and self._node.clock.monotonic_s() >= self._next_check_s

    def describe_regression(self) -> Notice | None:
        """Return the warning that the merged model has become worse, if it has. Any thread may call this."""
        regression = self.regression
        if regression is None or regression.num_removed != _count_removed(self._node.ledger.records):
            return None
        return regression.describe(self._unit, self._path.parent.absolute())

    def check(self, evaluate: Evaluate) -> None:
        """After training, measure the node's current model, unless it has been measured already."""
        ledger = self._node.ledger
        replica = ledger.replica
        if _get_state(replica.records) == self._measured_state:
            return
        start_s = self._node.clock.monotonic_s()
        self._record(evaluate(ledger.materialize(replica.accumulator)), replica.records, evaluate)
        duration_s = self._node.clock.monotonic_s() - start_s
        self._next_check_s = start_s + max(MIN_CHECK_PERIOD_S, duration_s / MAX_CHECK_TIME_FRACTION)

    def start_round(self, evaluate: Evaluate, theta: Vector, records: RecordSet) -> None:
        """Measure the merged weights `theta` that training has taken, which are those of `records`."""
        loss = evaluate(theta)
        is_first_on_this_data = self._record(loss, records, evaluate)
        if loss is not None and is_first_on_this_data:
            self._warn_of_overwriting(loss, records)

    def _record(self, loss: float | None, records: RecordSet, evaluate: Evaluate) -> bool:
        """Compare `loss` with the best. Return whether it is this worker's first loss on this data."""
        self._measured_state = _get_state(records)
        if loss is None or not math.isfinite(loss):
            return False
        if not self.losses:
            initial_loss = evaluate(self._node.ledger.theta0)
            if initial_loss is None:
                return False
            self._initial_loss = initial_loss
            self._best = self._load_best()
        self.losses = downsample_losses((*self.losses, LossPoint(records.num_visible, loss)))

        best = self._best
        if best is None or loss < best.loss or not _is_comparable(records, best):
            self._save_best(loss, records)
            self.regression = None
        elif self._is_clearly_worse(loss, best.loss):
            self.regression = _explain_rise(loss, records, best, self._node.id)
        else:
            self.regression = None
        return best is None

    def _is_clearly_worse(self, loss: float, reference: float) -> bool:
        if self._unit.name:
            return loss > reference + max(MARGIN * reference, MIN_MARGIN_NATS)
        scale = abs(reference)
        if math.isfinite(self._initial_loss):
            scale = max(scale, abs(self._initial_loss))
        return loss > reference + max(MARGIN * scale, MIN_MARGIN_UNKNOWN_UNIT)

    def _warn_of_overwriting(self, loss: float, records: RecordSet) -> None:
        """Warn a newcomer whose data the others' training has not helped, and who is about to train alone."""
        node = self._node
        initial_loss = self._initial_loss
        if not self._is_clearly_worse(loss, initial_loss):
            return
        have_others_trained = any(key != node.id for key in records.counts)
        if have_others_trained and not any(peer.is_training for peer in node.peers.reachable()):
            event = Notice.warning(
                Code.JOINED_WITH_OTHER_DATA,
                f"the merged model has a loss of {self._unit.format(loss)} on this worker's held-out data, and the "
                f"run's initial weights have {self._unit.format(initial_loss)}, so the others probably trained on "
                "different data. No reachable worker is training now, so this worker's training will overwrite their "
                "work",
                hint="Train while the others do, or add data like theirs to yours.",
                loss=loss,
                initial_loss=initial_loss,
            )
            node.events.emit(event)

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
            num_removed=_count_removed(records),
            counts=dict(records.counts),
        )
        with contextlib.suppress(StoreError):  # The file is only needed for a warning.
            write_file_atomic(self._path, append_checksum([msgspec.msgpack.encode(self._best)]))


def _get_state(records: RecordSet) -> tuple[int, int, int]:
    """Return numbers that change with the merged weights. Unlike the set's digest, they do not change with a seal."""
    return records.manifest.body.rollback_id, len(records), records.num_visible


def _count_removed(records: RecordSet) -> int:
    return len(records) - records.num_visible


def _count_gained(records: RecordSet, best: _BestLoss) -> Counter[bytes]:
    """Count each worker's updates since the best loss."""
    return Counter(records.counts) - Counter(best.counts)


def _is_comparable(records: RecordSet, best: _BestLoss) -> bool:
    """Return whether new updates, and nothing else, have changed the model since its best loss."""
    is_rolled_back = records.manifest.body.rollback_id != best.rollback_id
    is_retracted = _count_removed(records) != best.num_removed
    return not (is_rolled_back or is_retracted) and bool(_count_gained(records, best))


def _explain_rise(loss: float, records: RecordSet, best: _BestLoss, own_id: bytes) -> Regression:
    gained = _count_gained(records, best)
    updates = _read_newest(records, gained)
    # Each worker measures its updates on its own held-out data. With different data, they look helpful to it.
    reported_rise = sum(update.loss_change or 0.0 for update in updates)

    num_own_updates = gained.pop(own_id, 0)
    others = [key for key, _ in gained.most_common(MAX_NAMES)]
    num_lone_updates = 0
    if others:
        alone = takewhile(lambda update: update.counts.keys() == {others[0]}, updates)
        in_a_row = sum(update.counts[others[0]] for update in alone)
        if in_a_row >= max(MIN_LONE_UPDATES, gained.total() / 2):
            num_lone_updates = in_a_row

    return Regression(
        best_loss=best.loss,
        loss=loss,
        num_own_updates=num_own_updates,
        num_other_updates=gained.total(),
        num_others=len(gained),
        names=tuple(_find_name(records, key) for key in others),
        num_lone_updates=num_lone_updates,
        is_seen_by_all=reported_rise >= (loss - best.loss) / 2,
        num_removed=best.num_removed,
    )


def _read_newest(records: RecordSet, counts: Counter[bytes]) -> list[Update]:
    """Return the last `counts[key]` updates of each key, or their aggregates, newest first, if they are recent."""
    remaining = counts.copy()
    updates = []
    with contextlib.suppress(StoreError):  # A competing manifest may have replaced this history on disk.
        for record in records.iter_newest(MAX_READ_UPDATES):
            trained = record.body.counts
            if any(remaining[key] > 0 for key in trained):
                remaining.subtract(trained)
                updates.append(record.body)
    return updates


def _find_name(records: RecordSet, key: bytes) -> str:
    """Return a worker's name, without characters that could control a terminal or mark a command."""
    latest = records.get_latest(key)
    name = "" if latest is None else latest.name
    return "".join(char for char in name if char.isprintable() and char != "`") or key.hex()[:10]
