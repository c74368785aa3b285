"""The part of a running node that saves, rotates and pins its restore points.

A run can recover from these files if a sealer or the admin key forges or erases the model. There are two kinds:

- *Rotating* points are saved by the clock: the first of each of the last two hours, days and weeks is kept, as far as
  the disk budget allows.
- Pins are saved just before a change after which the node could not compute its current model again. The oldest and the
  newest pin do not expire.

A `Replica` is the node's state at one moment, with its updates and their sum. The ledger holds the current one.
"""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Sequence
from pathlib import Path

from spikemesh.errors import StoreError, TicketError
from spikemesh.notices import Code, Notice
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.run.restore.file import compute_max_sum_bytes, verify_point, write_point
from spikemesh.run.restore.points import (
    DAY_S,
    FOLDER_NAME,
    MAX_PINS,
    Budget,
    RestorePoint,
    find_expired,
    list_pins,
    list_points,
)
from spikemesh.swarm.crdt import Replica
from spikemesh.swarm.ledger.pins import Review
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.utils.files.atomic import remove_temp_files
from spikemesh.utils.files.capacity import check_space
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import remove_file
from spikemesh.utils.units import quote_path

POLL_S = 60.0

ROTATING_RECORDS_BYTES = 16 << 20
"""Only a pin holds more of the history than this, so that the hourly point does not grow with the run."""


class RestoreKeeper:
    """Keeps the restore points in a node's folder. Creating it makes the node's ledger pin its model when needed.

    Args:
        budget_bytes: The disk space for restore points. With 0, none is saved and none is deleted.
        last_stats: The node's statistics from when it last stopped, which show whether a point has gone missing.
    """

    def __init__(
        self, folder: Path, context: NodeContext, budget_bytes: int, last_stats: NodeStatistics | None = None
    ) -> None:
        self._folder = folder
        self._context = context
        self._ledger = context.ledger
        self._budget_bytes = budget_bytes
        self._max_sum_bytes = compute_max_sum_bytes(self._ledger.num_coordinates, self._ledger.sums.buffers.max_bytes)
        self._start_s = context.clock.boottime_s()
        self._started_empty = len(context.ledger.records) == 0
        self._last_numbers = () if last_stats is None else last_stats.restore_point_numbers
        self.damaged_numbers = () if last_stats is None else last_stats.damaged_restore_points
        self._lock = threading.Lock()  # The ledger pins in one thread while another rotates.
        with contextlib.suppress(OSError):
            remove_temp_files(folder / FOLDER_NAME)
        context.ledger.before_change = self._keep_old_model

    @property
    def _budget(self) -> Budget:
        is_guest = self._ledger.genesis.is_public and not self._context.is_member
        return Budget(self._budget_bytes, self._max_sum_bytes, is_guest)

    async def run(self) -> None:
        """Report damaged points, and then save one whenever it is due. Run until canceled."""
        context = self._context
        points = list_points(self._folder)
        missing = sorted(set(self._last_numbers) - {point.number for point in points})
        if missing:
            numbers = ", ".join(map(str, missing))
            self._report("find all restore points", f"{self._folder / FOLDER_NAME} no longer has number {numbers}")
        damaged = [point for point in points if not await context.offload(self._verify, point)]
        self.damaged_numbers = tuple(point.number for point in damaged)
        while True:
            await context.clock.sleep(POLL_S)
            await context.offload(self.rotate, self._ledger.replica)

    def _verify(self, point: RestorePoint) -> bool:
        """Report a point and return False if it is unusable."""
        try:
            verify_point(point.path, self._ledger.genesis)
        except (StoreError, TicketError) as error:
            if point.path.exists():  # It may have been released or rotated meanwhile.
                self._report("use a restore point", error.problem, path=str(point.path))
                return False
        return True

    def rotate(self, replica: Replica) -> None:
        """Save `replica` if a new period has begun and the model has changed, and delete the points that expire."""
        with self._lock:
            try:
                if self._is_due(replica):
                    self._save(replica, is_pinned=False)
            except StoreError as error:
                self._report("save a restore point", error.problem)

    def pin_current_model(self) -> None:
        """Save the model from memory, because its files are damaged."""
        with self._lock:
            self._pin(self._ledger.replica)

    def _is_worth_saving(self, replica: Replica) -> bool:
        # What a damaged node has regained so far must not push out the points from before the damage.
        is_partial = RunFolder(self._folder).is_catching_up
        return bool(self._budget.max_points and replica.records.num_visible) and not is_partial

    def _is_due(self, replica: Replica) -> bool:
        if not self._is_worth_saving(replica):
            return False
        rotating = [point for point in list_points(self._folder) if not point.is_pinned]
        if not rotating:
            return True
        newest = rotating[-1]
        clock = self._context.clock
        period_s = min(self._budget.periods_s)
        if clock.time_s() // period_s == newest.time_s // period_s:
            return False
        # A clock that has gone back is usually corrected soon. Rotating at both jumps would replace every point.
        if clock.time_s() < newest.time_s and clock.boottime_s() - self._start_s < DAY_S:
            return False
        try:
            return newest.read_summary().digest != replica.digest.hex()
        except StoreError:
            return True

    def _save(self, replica: Replica, *, is_pinned: bool) -> None:
        points = list_points(self._folder)
        number = 1 + max((point.number for point in points), default=0)
        new = RestorePoint(self._folder, number, math.floor(self._context.clock.time_s()), is_pinned)
        expired = find_expired([*points, new], self._budget.periods_s)
        if len(points) >= self._budget.max_points:  # With room to spare, they stay until the new point is written.
            _delete(expired)
        records_bytes = self._budget.max_records_bytes
        if not is_pinned:
            records_bytes = min(records_bytes, ROTATING_RECORDS_BYTES)
            # Filling the disk even for a moment can stop the node. Only a pin is worth that risk.
            with os_errors("reading", self._folder):
                check_space(self._folder, self._budget.max_sum_bytes + records_bytes)
        write_point(new.path, replica, records_bytes)
        _delete(expired)
        self._context.events.emit(
            Notice.debug(Code.RESTORE_POINT_SAVED, f"saved the restore point {new.path}", path=str(new.path))
        )

    def _keep_old_model(self, old: Replica, review: Review) -> None:
        """Save what the next manifest or decision could destroy. The ledger calls this just before it takes effect."""
        is_harmful = review.is_wrong_sum or review.discards_updates
        is_joining = self._started_empty and not self._context.has_started.is_set()
        if is_joining and not is_harmful:  # A new node takes every sum on trust, and has no model of its own to lose.
            return
        self.rotate(old)  # A rotating point may be due, if `run` has not polled yet.
        if review.needs_pin:
            with self._lock:
                self._pin(old)
        if is_harmful:
            self._report_replacement(is_wrong_sum=review.is_wrong_sum)

    def _report_replacement(self, *, is_wrong_sum: bool) -> None:
        """Say that a manifest has changed the model in a way that the node cannot undo."""
        pins = list_pins(self._folder)
        pin = str(pins[-1].path) if pins else ""
        title = self._context.ledger.genesis.sealer_title
        if is_wrong_sum:
            change = "a manifest has a model that is not the sum of its updates"
            hint = f"Ask the admin to remove its signer with `{title.format_removal()}`."
        else:
            change = f"updates were discarded, by the admin key or in a race between {title.plural}"
            hint = (
                "If the admin did not intend this, start a new run with "
                f"`spikemesh init NEW_FOLDER --from {quote_path(pin)}`, "
                f"or choose another restore point with `spikemesh status {quote_path(self._folder)}`."
            )
        if pin:
            text = f"{change}. This node's newest pinned restore point is {pin}"
        else:
            text = f"{change}. This node has no pinned restore point"
            hint = ""
        event = Notice.warning(Code.MODEL_REPLACED, text, hint=hint, is_wrong_sum=is_wrong_sum, pin=pin)
        self._context.events.emit(event)

    def _pin(self, old: Replica) -> None:
        if not self._is_worth_saving(old):
            return
        pins = list_pins(self._folder)
        if self._ledger.sum_check.wrong is not None and len(pins) >= MAX_PINS:
            return  # This model is known to be forged, and must not replace the pin from before the forgery.
        try:
            self._save(old, is_pinned=True)
        except StoreError as error:
            self._report("save the model before it was replaced", error.problem)
            points = list_points(self._folder)
            if points and not pins:  # Renaming needs no space, so the newest point stands in for the first pin.
                with contextlib.suppress(StoreError):
                    points[-1].set_pinned(True)

    def _report(self, action: str, reason: str, path: str = "") -> None:
        self._context.events.emit(Notice.failure(Code.RESTORE_POINT_FAILED, action, reason, path=path))


def _delete(points: Sequence[RestorePoint]) -> None:
    for point in points:
        with os_errors("deleting", point.path):
            remove_file(point.path, missing_ok=True)
