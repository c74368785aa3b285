"""Find and repair damage to the files of a node's folder that are outside the store.

The small files that a node cannot do without have a second copy with a checksum, their *backup*. A starting node calls
`restore_files`, which moves each damaged file to `corrupt/` and restores it from an intact backup. Once the node has
loaded its files, `save_backups` writes the backups that are missing, including those that were damaged.

Damage to the store, which holds the updates, is handled by `restore.set_aside` instead.

`Recovery` starts a running node again after an error, so that these repairs apply.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from spikemesh.errors import (
    GpuLost,
    InsufficientMemory,
    InvalidData,
    NonFiniteGradient,
    StoreError,
    StoreFull,
    first_expected_error,
)
from spikemesh.notices import Code, Notice
from spikemesh.run import pause
from spikemesh.run.backups import FOLDER_NAME as BACKUP_FOLDER_NAME
from spikemesh.run.backups import get_backup_path, read_backup, read_original, write_with_backup
from spikemesh.run.folder import (
    ACCEPTED,
    DATASET,
    GENESIS,
    INVITE,
    NODE_ID,
    OPTIMIZER,
    ORIGIN,
    PEERS,
    PORT,
    TICKET_RELAYS,
    TRAFFIC,
    RunFolder,
)
from spikemesh.swarm.codec.checksum import verify_file
from spikemesh.swarm.events import describe_damaged_file
from spikemesh.swarm.store.store import CORRUPT_FOLDER_NAME
from spikemesh.utils.files.atomic import move_into, remove_temp_files
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.units import format_duration

FILES_WITH_BACKUPS = (GENESIS, NODE_ID, INVITE, DATASET, ORIGIN, TICKET_RELAYS, PEERS, PORT, ACCEPTED, TRAFFIC)
RESTORED = "It is restored from its other copy"

MIN_REPAIR_PERIOD_S = 600.0
"""If files fail again within this time, the restart has not repaired them."""

TRAINING_RETRY_S = 300.0


class Restart(NamedTuple):
    """The event that announces a restart, and for how long the node then only syncs and seals."""

    notice: Notice
    training_delay_s: float


class Recovery:
    """Decides which errors a running node outlasts by starting again.

    Args:
        is_supervised: Whether a new process replaces this one once a lost GPU works again.
    """

    def __init__(self, *, is_supervised: bool = False) -> None:
        self._is_supervised = is_supervised
        self._last_repair_s = -math.inf

    def plan_restart(self, failure: Exception, now_s: float) -> Restart | None:
        """Return how the node restarts, or None if it must exit."""
        error = first_expected_error(failure)
        if isinstance(error, InsufficientMemory | NonFiniteGradient):
            # Another program may free its memory, and the admin may roll the run back.
            text = f"training has failed, and starts again in {format_duration(TRAINING_RETRY_S)}: {error.problem}"
            return Restart(Notice.warning(Code.NODE_RESTARTING, text, hint=error.hint), TRAINING_RETRY_S)

        if isinstance(error, GpuLost) and self._is_supervised:
            text = f"training starts again when the GPU is back: {error.problem}"
            hint = "If that takes more than a few minutes, restart the computer."
            return Restart(Notice.warning(Code.GPU_LOST, text, hint=hint), training_delay_s=math.inf)

        if not isinstance(error, StoreError) or isinstance(error, StoreFull):
            return None
        if now_s < self._last_repair_s + MIN_REPAIR_PERIOD_S:
            return None
        self._last_repair_s = now_s
        text = f"restarting to repair the node's folder, after this error: {error.problem}"
        return Restart(Notice.warning(Code.NODE_RESTARTING, text), training_delay_s=0.0)


def find_damaged_files(folder: RunFolder) -> Iterator[Notice]:
    """Yield an event for each damaged file, without changing anything."""
    for name in FILES_WITH_BACKUPS:
        path = folder.path / name
        backup = read_backup(path)
        if backup is None and path.is_file():
            yield describe_damaged_file(get_backup_path(path), RESTORED)
        elif backup is not None and read_original(path) != backup:
            yield describe_damaged_file(path, RESTORED)

    for path in (folder.progress_path, folder.frozen_path):
        try:
            if path.exists():
                verify_file(path)
        except InvalidData:
            yield describe_damaged_file(path, "Training writes it again, from the values in your model")

    path = folder.path / pause.FILE_NAME
    data = read_original(path)
    try:
        if data is not None:
            msgspec.json.decode(data, type=pause.Pause)
    except (msgspec.DecodeError, UnicodeDecodeError):
        yield describe_damaged_file(path, "Training is no longer paused")


def restore_files(folder: RunFolder) -> list[Notice]:
    """Set each damaged file aside, and restore it if it has a backup. The caller must hold the folder's lock."""
    for subfolder in (folder.frozen_path.parent, folder.path / OPTIMIZER, folder.path / BACKUP_FOLDER_NAME):
        with contextlib.suppress(OSError):
            remove_temp_files(subfolder)  # A kill may have left one that is as large as the model.
    damaged = list(find_damaged_files(folder))
    for damage in damaged:
        path = Path(damage.fields["path"])
        if path.exists():
            with os_errors("moving", path):
                move_into(folder.path / CORRUPT_FOLDER_NAME, path)
        backup = read_backup(path)
        if backup is not None:
            write_with_backup(path, backup)
    return damaged


def save_backups(folder: RunFolder) -> None:
    """Write the backups that are missing. Call this only after the node has loaded the files without an error."""
    for name in FILES_WITH_BACKUPS:
        path = folder.path / name
        data = read_original(path)
        if data is not None and read_backup(path) is None:
            write_with_backup(path, data)
