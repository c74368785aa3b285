"""Work in a folder where untrusted users may plant links to other places. No link is followed.

POSIX opens each name relative to its parent's descriptor. Windows lacks that, so there each name is checked before it
is used. That stops a planted link or junction, but not a user who swaps one in between those two calls.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import sys
from collections.abc import Iterator
from pathlib import Path

from spikemesh.utils.system.files import NO_FOLLOW, NO_WAIT, open_file, rename
from spikemesh.utils.system.paths import is_link


class SharedFolder:
    """An open folder. A `name` is that of a direct child, and the caller must have checked that it is no path.

    Create it with `open_shared_folder`. Its methods raise `OSError`.
    """

    def __init__(self, path: Path, fd: int | None) -> None:
        self._path = path  # It is relative to `fd`, if there is one.
        self._fd = fd

    def iter_names(self) -> Iterator[str]:
        with os.scandir(self._path if self._fd is None else self._fd) as entries:
            for entry in entries:
                yield entry.name

    def get_file_size(self, name: str) -> int | None:
        """Return the size of a regular file, or None for anything else, such as a folder, link or named pipe."""
        info = self._stat(name)
        return info.st_size if stat.S_ISREG(info.st_mode) else None

    def open(self, name: str, flags: int) -> int:
        """Return the descriptor of a file. The user's umask decides who else can write to a new one."""
        if sys.platform == "win32":
            return open_file(self._path / name, flags)
        return os.open(name, flags | NO_FOLLOW | NO_WAIT, 0o666, dir_fd=self._fd)

    def rename(self, name: str, new_name: str) -> None:
        if sys.platform == "win32":
            rename(self._path / name, self._path / new_name)
        else:
            os.rename(name, new_name, src_dir_fd=self._fd, dst_dir_fd=self._fd)

    def remove(self, name: str) -> None:
        """Delete a file, a link or an empty folder."""
        remove = os.rmdir if stat.S_ISDIR(self._stat(name).st_mode) else os.unlink
        remove(self._path / name, dir_fd=self._fd)

    def _open_child(self, name: str, stack: contextlib.ExitStack, *, create: bool) -> SharedFolder:
        if create:
            with contextlib.suppress(FileExistsError):
                os.mkdir(self._path / name, dir_fd=self._fd)
        if sys.platform == "win32":
            if is_link(self._path / name) or not stat.S_ISDIR(self._stat(name).st_mode):
                raise OSError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), name)
            return SharedFolder(self._path / name, None)
        fd = os.open(name, os.O_RDONLY | os.O_DIRECTORY | NO_FOLLOW, dir_fd=self._fd)
        stack.callback(os.close, fd)
        return SharedFolder(Path(), fd)

    def _stat(self, name: str) -> os.stat_result:
        return os.lstat(self._path / name, dir_fd=self._fd)


@contextlib.contextmanager
def open_shared_folder(root: Path, names: list[str], *, create: bool = False) -> Iterator[SharedFolder]:
    """Open the folder that `names` lead to from `root`. Only `root` may be a link. `create` makes missing folders."""
    if create:
        root.mkdir(parents=True, exist_ok=True)
    with contextlib.ExitStack() as stack:
        if sys.platform == "win32":
            folder = SharedFolder(Path(lift_length_limit(os.path.abspath(root))), None)  # noqa: PTH100
        else:
            fd = os.open(root, os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, fd)
            folder = SharedFolder(Path(), fd)
        for name in names:
            folder = folder._open_child(name, stack, create=create)
        yield folder


def lift_length_limit(path: str) -> str:
    """Spell an absolute, normalized Windows path so that it may exceed 260 characters."""
    if path.startswith("\\\\"):
        return "\\\\?\\UNC" + path[1:]
    return "\\\\?\\" + path
