"""The store: one folder with everything that a node must keep across restarts. One process at a time can open it.

Each blob is a file of its own. Records and small byte strings under a key (*values*), such as the manifest, are in the
state file. The store interprets none of them. Its main caller, `Ledger`, writes blobs first and then commits what
refers to them, so a crash leaves at most unused blobs.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterable, Mapping
from pathlib import Path

from spikemesh.errors import StoreError
from spikemesh.swarm.store.blobs import BlobStore
from spikemesh.swarm.store.index import FILE_NAME as INDEX_NAME
from spikemesh.swarm.store.index import DiskKeyTable
from spikemesh.swarm.store.state import FILE_NAME, State, read_state, write_state
from spikemesh.utils.files.atomic import make_folder, remove_temp_files
from spikemesh.utils.files.lock import folder_lock
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import get_max_path_chars, sync_path

CORRUPT_FOLDER_NAME = "corrupt"
"""The subfolder to which damaged files are moved. Nothing reads or deletes them."""

MAX_INNER_PATH_CHARS = 120
"""How much longer than the folder's path that of a file in it can be. The longest is a temporary blob being deleted."""


class Store:
    """A node's storage. Create it with `Store.open`.

    All methods are thread-safe, and every write is durable when the method returns. A failed call changes nothing. For
    example, a call that raised `StoreFull` can be repeated once disk space has been freed.

    Attributes:
        folder: The node's folder.
        blobs: The deltas, the initial weights, and the parts of the history and of the sum that a manifest lists.
        pieces: Parts of an unfinished download of the initial weights.
        outbox: The blobs that the node offers to sealers without keeping them in its ledger.
        history_keys: The index that finds a record in the history without reading all of it.
    """

    def __init__(
        self,
        folder: Path,
        blobs: BlobStore,
        pieces: BlobStore,
        outbox: BlobStore,
        state: State,
        resources: contextlib.ExitStack,
    ) -> None:
        self.folder = folder
        self.blobs = blobs
        self.pieces = pieces
        self.outbox = outbox
        self.history_keys = DiskKeyTable(folder / INDEX_NAME)
        resources.callback(self.history_keys.close)
        self._state = state
        self._lock = threading.Lock()
        self._is_open = True
        self._resources = resources

    @classmethod
    def open(cls, folder: Path, *, create: bool = True) -> Store:
        """Lock and open the store in `folder`, and delete the temporary files that a crash left there.

        Args:
            folder: The node's folder.
            create: Whether to create the store if the folder has never had one.

        Raises:
            StoreBusy: If another process has the store open.
            StateDamaged: If the state file is damaged, or is missing and is not created.
            StoreError: If the store cannot be used.
        """
        _check_path_length(folder)
        with os_errors("opening", folder):
            # The state file is written first, so a folder that has only blobs has lost it.
            is_new = create and not (folder / "blobs").exists() and not (folder / FILE_NAME).exists()
            if not create and not folder.is_dir():
                raise StoreError(f"{folder} holds no spikemesh node. Check the path, or join a run there first.")
            make_folder(folder)
            if is_new:  # An earlier process may have created the folder and died before syncing it.
                with contextlib.suppress(PermissionError):  # The parent folder may not be readable.
                    sync_path(folder.parent)
        with contextlib.ExitStack() as resources:
            resources.enter_context(folder_lock(folder, names_host=True))
            with os_errors("opening", folder):
                remove_temp_files(folder)
                if is_new and not (folder / FILE_NAME).exists():  # Another process may have had the lock meanwhile.
                    write_state(folder, State())
                state = read_state(folder)
                blobs = BlobStore(folder / "blobs", folder / CORRUPT_FOLDER_NAME)
                pieces = BlobStore(folder / "pieces", folder / CORRUPT_FOLDER_NAME)
                outbox = BlobStore(folder / "outbox", folder / CORRUPT_FOLDER_NAME)
                sync_path(folder)  # A killed process may have replaced the state file without syncing that.
            return cls(folder, blobs, pieces, outbox, state, resources.pop_all())

    def close(self) -> None:
        """Unlock the folder. Calling this again has no effect."""
        with self._lock:
            self._is_open = False
        self._resources.close()

    def __enter__(self) -> Store:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    # --- Records

    def add_records(self, records: Iterable[bytes]) -> None:
        """Append encoded records in one transaction, skipping those that are already stored.

        The caller must first put each record's delta in `blobs`, so that a crash cannot leave a record without one.
        """
        with self._lock:
            self._write([*self._state.records, *records], {})

    def replace_records(self, records: Iterable[bytes], values: Mapping[str, bytes]) -> None:
        """Replace all records with `records` and store `values`, in one transaction."""
        with self._lock:
            self._write(records, values)

    def records(self) -> list[bytes]:
        """Return all encoded records in order of arrival."""
        return list(self._state.records)

    # --- Key-value pairs

    def get_value(self, key: str) -> bytes | None:
        """Return the value stored under `key`, or None."""
        return self._state.values.get(key)

    def set_value(self, key: str, value: bytes) -> None:
        """Store `value` under `key`, replacing any previous value."""
        with self._lock:
            self._write(self._state.records, {key: value})

    def _write(self, records: Iterable[bytes], changed_values: Mapping[str, bytes]) -> None:
        if not self._is_open:  # Another process may own the folder by now.
            raise ValueError(f"the store {self.folder} is closed")
        distinct_records = tuple(dict.fromkeys(records))
        state = State(distinct_records, {**self._state.values, **changed_values})
        write_state(self.folder, state)
        self._state = state


def _check_path_length(folder: Path) -> None:
    """Refuse a folder in which the first blob would fail with a misleading "path not found"."""
    limit = get_max_path_chars()
    if limit is not None and len(str(folder.absolute())) + MAX_INNER_PATH_CHARS > limit:
        raise StoreError(
            f"The path of {folder.absolute()} is too long for Windows. Choose a folder whose path has at most "
            f"{limit - MAX_INNER_PATH_CHARS} characters, or turn on LongPathsEnabled in the registry."
        )
