"""An object store in a shared folder, which `Bucket` uses when nodes exchange updates through a local path.

Untrusted users may have write access to the folder, and could replace a file or subfolder with a symbolic link. Every
path component is therefore opened relative to its parent's file descriptor, without following links, so nothing outside
the folder is read, written or deleted. This requires POSIX `dir_fd` support. An object's name is its path under the
root, with slashes.
"""

from __future__ import annotations

import contextlib
import errno
import heapq
import os
import secrets
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from spikemesh.errors import InvalidData
from spikemesh.utils.system.files import FOLDER_ONLY, NO_FOLLOW, NO_WAIT, TEMP_SUFFIX

SUBFOLDER_FLAGS = os.O_RDONLY | FOLDER_ONLY | NO_FOLLOW


def is_object_name(name: str) -> bool:
    """Return whether `name` is a finished object, as opposed to a temporary file that is still being written."""
    return bool(name) and not name.endswith(TEMP_SUFFIX)


class FolderStore:
    """Objects stored as files under `root`, which may itself be a symbolic link. The methods raise `OSError`."""

    def __init__(self, root: str) -> None:
        self._root = root

    def list_page(self, folder: str, after: str, limit: int) -> Iterator[tuple[str, int]]:
        """Yield `(name, size in bytes)` for the first `limit` entries of `folder` whose names sort after `after`.

        Yield nothing if `folder` is a file or a symbolic link.
        """
        try:
            with self._open_folder(folder) as dir_fd:
                with os.scandir(dir_fd) as entries:
                    names = (entry.name for entry in entries)
                    page = heapq.nsmallest(limit, (name for name in names if name > after and is_object_name(name)))
                for name in page:
                    with contextlib.suppress(FileNotFoundError):  # It was deleted after the scan.
                        info = os.stat(name, dir_fd=dir_fd, follow_symlinks=False)
                        num_bytes = info.st_size if stat.S_ISREG(info.st_mode) else 0
                        yield name, num_bytes
        except OSError as error:
            if error.errno not in (errno.ENOTDIR, errno.ELOOP):
                raise

    def get(self, name: str, offset: int, length: int) -> bytes:
        """Return up to `length` bytes of an object. Raise `InvalidData` if it is not a readable file."""
        folder, _, file_name = name.rpartition("/")
        with self._open_folder(folder) as dir_fd:
            info = os.stat(file_name, dir_fd=dir_fd, follow_symlinks=False)
            if not stat.S_ISREG(info.st_mode):
                # The file could be a named pipe, and opening a pipe would block until a writer appears.
                raise InvalidData(f"{name} in {self._root} is not a regular file")
            flags = os.O_RDONLY | NO_FOLLOW | NO_WAIT
            try:
                with os.fdopen(os.open(file_name, flags, dir_fd=dir_fd), "rb") as file:
                    file.seek(offset)
                    return file.read(length)
            except OSError as error:
                if error.errno not in (errno.EACCES, errno.EIO):
                    raise
                # One bad sector or private file is damage. It must not make the whole bucket look unavailable.
                raise InvalidData(f"{name} in {self._root} cannot be read: {error.strerror}") from error

    def put(self, name: str, data: bytes | memoryview) -> None:
        """Write an object atomically, through a temporary file."""
        folder, _, file_name = name.rpartition("/")
        with self._open_folder(folder, create=True) as dir_fd:
            temp_name = f"{file_name}.{secrets.token_hex(4)}{TEMP_SUFFIX}"
            try:
                flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
                with os.fdopen(os.open(temp_name, flags, 0o666, dir_fd=dir_fd), "wb") as file:
                    file.write(data)
                os.rename(temp_name, file_name, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
            except BaseException:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(temp_name, dir_fd=dir_fd)
                raise

    def delete(self, name: str) -> None:
        """Delete an object or an empty folder. An object store has no empty folders, which would clutter a listing."""
        folder, _, file_name = name.rpartition("/")
        with self._open_folder(folder) as dir_fd:
            if stat.S_ISDIR(os.stat(file_name, dir_fd=dir_fd, follow_symlinks=False).st_mode):
                os.rmdir(file_name, dir_fd=dir_fd)
            else:
                os.unlink(file_name, dir_fd=dir_fd)

    @contextmanager
    def _open_folder(self, folder: str, *, create: bool = False) -> Iterator[int]:
        """Yield a file descriptor for a folder under the root. With `create`, make missing folders first."""
        if create:
            Path(self._root).mkdir(parents=True, exist_ok=True)
        dir_fd = os.open(self._root, os.O_RDONLY | FOLDER_ONLY)
        try:
            for part in filter(None, folder.split("/")):
                if create:
                    with contextlib.suppress(FileExistsError):
                        os.mkdir(part, dir_fd=dir_fd)
                child_fd = os.open(part, SUBFOLDER_FLAGS, dir_fd=dir_fd)
                os.close(dir_fd)
                dir_fd = child_fd
            yield dir_fd
        finally:
            os.close(dir_fd)
