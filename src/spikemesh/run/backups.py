"""Keep a second copy, with a checksum, of each small file that a node cannot do without.

A file's *backup* is in the `backup` subfolder. It is written first and read first, so damage to either copy changes
nothing. A starting node restores the damaged copy from the other one (see `run.damage`).
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from spikemesh.errors import InvalidData
from spikemesh.swarm.codec.checksum import append_checksum, strip_checksum
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.atomic import make_folder
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import read_file

FOLDER_NAME = "backup"


def get_backup_path(path: Path) -> Path:
    return path.parent / FOLDER_NAME / path.name


def read_backup(path: Path) -> bytes | None:
    """Return the content of the backup of `path`, or None if that is missing or damaged."""
    with contextlib.suppress(OSError, InvalidData):
        return bytes(strip_checksum(read_file(get_backup_path(path))))
    return None


def read_original(path: Path) -> bytes | None:
    """Return the unverified content of `path` itself, or None if it is missing."""
    with os_errors("reading", path), contextlib.suppress(FileNotFoundError):
        return read_file(path)
    return None


def read_with_backup(path: Path) -> bytes | None:
    """Return the content that was last written to `path`, or None if both copies are missing."""
    backup = read_backup(path)
    return read_original(path) if backup is None else backup


def write_with_backup(path: Path, data: bytes) -> None:
    """Write `data` to those copies that do not have it yet. Only its owner can read a file that ends in `.key`."""
    private = path.suffix == ".key"
    backup_path = get_backup_path(path)
    if read_backup(path) != data:
        with os_errors("creating", backup_path.parent):
            make_folder(backup_path.parent)
        write_file_atomic(backup_path, append_checksum([data]), private=private)
    if read_original(path) != data:
        write_file_atomic(path, data, private=private)
