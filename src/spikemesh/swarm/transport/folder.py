"""An object store in a shared folder, which `Bucket` uses when nodes exchange updates through a local path.

Untrusted users may have write access to the folder, and could replace a file or subfolder with a link. Links are not
followed, so nothing outside the folder is read, written or deleted. An object's name is its path under the root, with
slashes. `Bucket` has checked it.
"""

from __future__ import annotations

import contextlib
import errno
import heapq
import os
from collections.abc import Iterator
from pathlib import Path

from spikemesh.errors import InvalidData
from spikemesh.utils.system.files import TEMP_SUFFIX, limit_waiting, temp_path
from spikemesh.utils.system.shared_folder import SharedFolder, open_shared_folder

MAX_WAIT_S = 1.0
"""How long to wait for a file that another user has open on Windows. A hostile one might never close it."""


def is_object_name(name: str) -> bool:
    """Return whether `name` is a finished object, as opposed to a temporary file that is still being written."""
    return bool(name) and not name.endswith(TEMP_SUFFIX)


class FolderStore:
    """Objects stored as files under `root`, which may itself be a symbolic link. The methods raise `OSError`."""

    def __init__(self, root: str) -> None:
        self._root = Path(root)

    def list_page(self, folder: str, after: str, limit: int) -> Iterator[tuple[str, int]]:
        """Yield `(name, size in bytes)` for the first `limit` entries of `folder` whose names sort after `after`.

        Yield nothing if `folder` is a file or a symbolic link.
        """
        try:
            with self._open_folder(folder) as parent:
                names = (name for name in parent.iter_names() if name > after and is_object_name(name))
                for name in heapq.nsmallest(limit, names):
                    # It may have been deleted after the scan. Windows denies access while that is under way.
                    with contextlib.suppress(FileNotFoundError, PermissionError):
                        yield name, parent.get_file_size(name) or 0
        except OSError as error:
            if error.errno not in (errno.ENOTDIR, errno.ELOOP):
                raise

    def get(self, name: str, offset: int, length: int) -> bytes:
        """Return up to `length` bytes of an object. Raise `InvalidData` if it is not a readable file."""
        folder, _, file_name = name.rpartition("/")
        with self._open_folder(folder) as parent:
            if parent.get_file_size(file_name) is None:
                raise InvalidData(f"{name} in {self._root} is not a regular file")
            try:
                with os.fdopen(parent.open(file_name, os.O_RDONLY), "rb") as file:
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
        temp_name = temp_path(Path(file_name)).name
        with self._open_folder(folder, create=True) as parent:
            try:
                with os.fdopen(parent.open(temp_name, os.O_WRONLY | os.O_CREAT | os.O_EXCL), "wb") as file:
                    file.write(data)
                parent.rename(temp_name, file_name)
            except BaseException:
                with contextlib.suppress(FileNotFoundError):
                    parent.remove(temp_name)
                raise

    def delete(self, name: str) -> None:
        """Delete an object, or an empty folder that is in its place."""
        folder, _, file_name = name.rpartition("/")
        with self._open_folder(folder) as parent:
            parent.remove(file_name)

    @contextlib.contextmanager
    def _open_folder(self, folder: str, *, create: bool = False) -> Iterator[SharedFolder]:
        names = folder.split("/") if folder else []
        with limit_waiting(MAX_WAIT_S), open_shared_folder(self._root, names, create=create) as opened:
            yield opened
