"""Detect when the merged model's held-out loss rises, and note which updates preceded the rise."""

from __future__ import annotations

import contextlib
from collections import deque

from spikemesh.errors import BlobMissing, StoreCorrupt
from spikemesh.swarm.crdt import RecordSet
from spikemesh.swarm.node.events import EventBus, LossRegressed
from spikemesh.swarm.node.statistics import Regression

THRESHOLD_NATS = 0.1
"""The loss must rise by more than this between two rounds, in nats per byte, to count as a regression.

Normal fluctuations, in runs without malicious nodes, are smaller than this (see docs/findings.md).
"""
MAX_REGRESSIONS = 8
MAX_LISTED_UPDATES = 64


class RegressionDetector:
    """Compares the merged model's held-out loss at the start of each round with that of the previous round."""

    def __init__(self, events: EventBus, *, is_attached: bool = False) -> None:
        self._events = events
        self._is_attached = is_attached
        self._last_loss = float("inf")
        self._last_records: RecordSet | None = None
        self.regressions: deque[Regression] = deque(maxlen=MAX_REGRESSIONS)

    def record_loss(self, loss: float, records: RecordSet) -> None:
        """Log the loss, in nats per byte, of the model merged from `records`. Emit an event if it is a regression."""
        previous_loss = self._last_loss
        previous = self._last_records
        self._last_loss = loss
        self._last_records = records
        if previous is None or loss <= previous_loss + THRESHOLD_NATS:
            return
        if records.manifest.body.rollback_id != previous.manifest.body.rollback_id:
            return  # An earlier model is expected to be worse.
        new = []
        with contextlib.suppress(BlobMissing, StoreCorrupt):  # After a race, the pages of `previous` may be gone.
            new = [record.id.hex() for record in records.iter_gained(previous)]
        labels = tuple(new[:MAX_LISTED_UPDATES])
        self.regressions.append(
            Regression(loss_before_nats=previous_loss, loss_after_nats=loss, num_updates=len(new), updates=labels)
        )
        self._events.emit(
            LossRegressed(
                loss_before_nats=previous_loss,
                loss_after_nats=loss,
                num_updates=len(new),
                is_attached=self._is_attached,
            )
        )
