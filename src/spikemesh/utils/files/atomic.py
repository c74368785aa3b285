"""Atomic, durable file writes: write a temporary file, fsync it, rename it, and fsync the folder."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

from spikemesh.utils.files.lock import is_unused, mark_in_use
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import (
    TEMP_SUFFIX,
    evict_from_cache,
    open_file,
    remove_file,
    rename,
    swap_paths,
    sync_file,
    sync_path,
    temp_path,
)

MIN_ABANDONED_AGE_S = 60.0
"""`remove_abandoned` keeps temporary files younger than this, because their writers may not have locked them yet."""

EVICT_BYTES = 64 << 20
"""A file that should not stay in the OS's cache is evicted from it each time that this many bytes were written."""

Data = bytes | memoryview | Iterable[bytes | memoryview]
"""File contents, either whole or as a sequence of parts that need not be in memory together."""


def write_file_atomic(path: Path, data: Data, *, private: bool = False, fsync: bool = True, cache: bool = True) -> None:
    """Write `data` to `path` durably. Readers, and a restart after a crash, see either the old or the new contents.

    Only its owner can read a `private` file. Without `fsync`, this does not wait for the disk, and a power failure may
    leave the file empty. Without `cache`, a large file is flushed and dropped from the OS's cache while it is written.
    That is faster, unless the file is read soon.

    Raises:
        StoreError: The write failed (`StoreFull` if the disk is full). The old file is left in place.
    """
    with os_errors("writing", path):
        temp = write_temp_file(path, data, private=private, fsync=fsync, cache=cache)
        try:
            rename(temp, path)
        except OSError:
            discard(temp)
            raise
        if fsync:
            sync_path(path.parent)


def write_folder_atomic(path: Path, files: Mapping[str, Data]) -> None:
    """Write a folder of `files` durably, and delete any old folder at `path`. Readers never see a partial folder.

    Raises:
        StoreError: The write failed (`StoreFull` if the disk is full). The old folder is left in place.
    """
    remove_abandoned(path)
    temp = temp_path(path)
    old = temp.with_suffix(".old" + TEMP_SUFFIX)  # `remove_abandoned` keeps it, since it may be the only copy.
    with os_errors("writing", path):
        temp.mkdir()
        try:
            with mark_in_use(temp):
                for name, data in files.items():
                    write_file_atomic(temp / name, data)
            # A rename cannot replace a folder that has files. Swap the two if the OS can, or else move the old one
            # aside first. `finally` puts it back if the second rename fails.
            if not (path.exists() and swap_paths(temp, path)):
                if path.exists():
                    rename(path, old)
                rename(temp, path)
            sync_path(path.parent)
        finally:
            shutil.rmtree(temp, ignore_errors=True)
            if old.exists() and not path.exists():
                rename(old, path)
            shutil.rmtree(old, ignore_errors=True)


def write_temp_file(path: Path, data: Data, *, private: bool = False, fsync: bool = True, cache: bool = True) -> Path:
    """Write and fsync `data` to a temporary file next to `path`. Return that file's path for the caller to rename."""
    temp = temp_path(path)
    fd = open_file(temp, os.O_WRONLY | os.O_CREAT | os.O_EXCL, private=private)
    try:
        try:
            _write_all(fd, data, cache=cache)
            if fsync:
                sync_file(fd)
        finally:
            os.close(fd)
    except BaseException:  # The iterator that produces the parts can fail too.
        discard(temp)
        raise
    return temp


def remove_abandoned(path: Path) -> None:
    """Remove the temporary files and folders that processes left behind when they were killed while writing `path`.

    A file is kept if it is recent, or if its writer still holds a lock on it (see `lock.mark_in_use`).
    """
    pattern = re.compile(re.escape(path.name) + r"\.[0-9a-f]{8}" + re.escape(TEMP_SUFFIX))
    with contextlib.suppress(OSError):
        for candidate in [entry for entry in path.parent.iterdir() if pattern.fullmatch(entry.name)]:
            if (
                time.time() - candidate.lstat().st_mtime > MIN_ABANDONED_AGE_S
                and not candidate.is_symlink()
                and is_unused(candidate)
            ):
                shutil.rmtree(candidate) if candidate.is_dir() else candidate.unlink()


def _write_all(fd: int, data: Data, *, cache: bool) -> None:
    cached_bytes = 0
    for part in (data,) if isinstance(data, bytes | memoryview) else data:
        rest = memoryview(part).cast("B")
        while rest:
            num_written = os.write(fd, rest[:EVICT_BYTES])
            rest = rest[num_written:]
            cached_bytes += num_written
            if not cache and cached_bytes >= EVICT_BYTES:
                evict_from_cache(fd)
                cached_bytes = 0


def discard(path: Path) -> None:
    """Delete a file, ignoring errors."""
    with contextlib.suppress(OSError):
        remove_file(path)


def make_folder(folder: Path) -> None:
    """Create `folder` and its missing parents, and flush each new entry to disk."""
    if folder.is_dir():
        return
    make_folder(folder.parent)
    with contextlib.suppress(FileExistsError):
        folder.mkdir()
    sync_path(folder.parent)


def move_into(folder: Path, path: Path) -> None:
    """Move a file into `folder`, which is created if necessary. A file of the same name is replaced."""
    make_folder(folder)
    rename(path, folder / path.name)


def remove_temp_files(folder: Path) -> None:
    """Remove all temporary files in `folder`. The caller must ensure that no other process is writing there."""
    with os.scandir(folder) as entries:
        for entry in entries:
            if entry.name.endswith(TEMP_SUFFIX) and entry.is_file(follow_symlinks=False):
                discard(Path(entry.path))  # On Windows, a reader may still hold a file that was deleted.
