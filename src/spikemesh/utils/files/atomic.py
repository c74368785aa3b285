"""Atomic, durable file writes: write a temporary file, fsync it, rename it, and fsync the folder."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from spikemesh.errors import StoreError
from spikemesh.utils.files.lock import is_unused, mark_in_use
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import (
    TEMP_SUFFIX,
    evict_from_cache,
    limit_waiting,
    open_file,
    remove_file,
    rename,
    swap_paths,
    sync_file,
    sync_path,
    temp_path,
    try_rename,
)
from spikemesh.utils.system.paths import is_link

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


@contextlib.contextmanager
def write_folder_atomic(path: Path) -> Iterator[Path]:
    """Yield an empty folder to fill, which then durably replaces `path`. Readers never see a partial folder.

    Raises:
        StoreError: The write failed (`StoreFull` if the disk is full). The old folder is left in place.
    """
    remove_abandoned(path)
    temp = temp_path(path)
    complete = temp_path(path)
    with os_errors("writing", path):
        temp.mkdir()
        try:
            with mark_in_use(temp):
                new = temp / "new"  # `temp` itself holds a lock file.
                new.mkdir()
                yield new
                for written in [*new.rglob("*"), new]:
                    sync_path(written)
                rename(new, complete)
            replace_path(complete, path)
            sync_path(path.parent)
        finally:
            discard_tree(temp)
            discard_tree(complete)


def replace_path(temp: Path, path: Path) -> None:
    """Rename the file or folder `temp` to `path`, and delete whatever was there.

    A rename cannot replace a folder, or on Windows a file that is open or mapped. The two are then swapped. If the
    system cannot do that either, the old one is moved aside first, and `path` is missing for a moment.

    Raises:
        OSError: The old file or folder is still at `path`.
        StoreError: It could not be moved back, and the message says where it is.
    """
    if not os.path.lexists(path):
        rename(temp, path)
        return
    if not temp.is_dir() and not path.is_dir() and try_rename(temp, path):
        return
    if swap_paths(temp, path):
        discard_tree(temp)
        return

    old = temp.with_suffix(".old" + TEMP_SUFFIX)  # `remove_abandoned` keeps it, since it may be the only copy.
    try:
        rename(path, old)
        rename(temp, path)
    except BaseException:
        if not os.path.lexists(path):
            _move_back(old, path)
        raise
    discard_tree(old)


def _move_back(old: Path, path: Path) -> None:
    try:
        rename(old, path)
    except OSError as error:
        raise StoreError(
            f"{path} could not be replaced ({error.strerror}), and its old version is now at {old}.",
            hint=f"Rename that to {path.name}.",
        ) from error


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
                and not is_link(candidate)
                and is_unused(candidate)
            ):
                discard_tree(candidate)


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


def discard_tree(path: Path) -> None:
    """Delete a file, a link, or a folder with its contents, ignoring errors."""
    with contextlib.suppress(OSError):
        if path.is_dir() and not is_link(path):
            shutil.rmtree(path, ignore_errors=True)
        else:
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
    target = folder / path.name
    if path.exists():
        remove_file(target, missing_ok=True)  # It may be mapped. Windows can delete such a file, but cannot replace it.
    rename(path, target)


def remove_temp_files(folder: Path) -> None:
    """Remove all temporary files in `folder`. The caller must ensure that no other process is writing there."""
    with limit_waiting(0), os.scandir(folder) as entries:
        for entry in entries:
            if entry.name.endswith(TEMP_SUFFIX) and entry.is_file(follow_symlinks=False):
                discard(Path(entry.path))  # On Windows, a reader may still hold a file that was deleted.
