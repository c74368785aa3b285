"""What a file name means on each system.

Windows reserves some names, and has a second kind of link. It usually ignores case, and so does macOS.
"""

from __future__ import annotations

import errno
import os
import re
import stat
import sys
from pathlib import Path

_RESERVED_CHARACTER = re.compile(r'[\0-\x1f<>:"/\\|?*]')
_DEVICE_NAME = re.compile(r"(con|prn|aux|nul|conin\$|conout\$|(com|lpt)[0-9¹²³]) *(\..*)?", re.IGNORECASE)

_ERROR_INVALID_NAME = 123
_MAX_WINDOWS_CHARS = 260
_LONG_PATH_CHARS = 235
"""A temporary name next to a longer path may exceed the limit of Windows."""


def is_portable_name(name: str) -> bool:
    """Return whether `name` stands for an ordinary file in the same folder on every system.

    On Windows, `C:x` is on another drive, `a:b` is a hidden part of `a`, `a.` is `a`, and `con.txt` is the keyboard.
    """
    if not name or name.endswith((".", " ")):
        return False
    return not _RESERVED_CHARACTER.search(name) and not _DEVICE_NAME.fullmatch(name)


def explain_bad_name(error: OSError, path: Path) -> str | None:
    """Return advice if Windows may have refused `path` for its name. It reports a long path as missing."""
    if sys.platform == "win32":
        if error.errno in (errno.ENOENT, errno.EINVAL) and len(str(path.absolute())) > _LONG_PATH_CHARS:
            return f"Choose a shorter one: by default, Windows allows {_MAX_WINDOWS_CHARS} characters."
        if error.winerror == _ERROR_INVALID_NAME:
            return 'Choose a name without any of <>:"|?*.'
    return None


def is_link(path: Path) -> bool:
    """Return whether `path` is a symbolic link or a *junction*, which is a link to a folder on Windows."""
    if sys.platform == "win32":
        try:
            return path.lstat().st_reparse_tag in (stat.IO_REPARSE_TAG_SYMLINK, stat.IO_REPARSE_TAG_MOUNT_POINT)
        except OSError:
            return False
    return path.is_symlink()


def is_hidden(path: Path) -> bool:
    """Return whether a name starts with a dot, or has the attribute with which Windows hides `AppData`, for example."""
    if path.name.startswith("."):
        return True
    if sys.platform == "win32":
        try:
            return bool(path.lstat().st_file_attributes & stat.FILE_ATTRIBUTE_HIDDEN)
        except OSError:
            return False
    return False


def get_file_id(path: Path) -> tuple[int, int] | str:
    """Return a value that is equal for all names of one file or folder. Raise `OSError` if it does not exist."""
    status = path.stat()
    if status.st_ino == 0:  # Some network drives on Windows do not number their files.
        return os.path.normcase(path.resolve())
    return status.st_dev, status.st_ino


def is_same_file(first: Path, second: Path) -> bool:
    """Return whether both paths exist and lead to one file or folder. Comparing resolved paths would fail on macOS."""
    try:
        return get_file_id(first) == get_file_id(second)
    except OSError:
        return False
