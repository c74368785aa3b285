"""List the files of a dataset on this machine, and leave out those that may hold secrets."""

from __future__ import annotations

import hashlib
import os
import stat
import sysconfig
from collections.abc import Iterable, Iterator
from pathlib import Path

from spikemesh.lm.data import layout
from spikemesh.lm.data.listing import DEFAULT_COLUMN, HELD_OUT_PERCENT, DataFile, Folder, Listing
from spikemesh.utils.system.paths import get_file_id, is_hidden, is_link

REASON_NODE_FOLDER = "a spikemesh node folder, which contains a private key"
REASON_SITE = "the site of a spikemesh run, which changes all the time"
REASON_HIDDEN = "hidden or generated"
REASON_FOLDER_LINK = "a symbolic link to a folder, which is not followed; use that folder's own path"

_STDLIB_EXCLUDES = frozenset({"test", "tests", "idle_test", "site-packages", "dist-packages", "__pycache__"})


def list_local_files(path: Path, skipped: dict[str, str]) -> tuple[Folder, list[DataFile]]:
    """List a file, or the files under a folder. Add those that cannot be used to `skipped`, with the reason."""
    is_folder = path.is_dir()
    paths: Iterable[tuple[str, Path]] = _iter_files(path, skipped) if is_folder else [(path.name, path)]
    files = []
    for name, file_path in paths:
        info = file_path.stat()
        if not stat.S_ISREG(info.st_mode):
            skipped[name] = "not a regular file or folder"
        elif not info.st_size:
            skipped[name] = "empty"
        else:
            files.append(DataFile(name, info.st_size, str(info.st_mtime_ns)))
    return Folder(str(path if is_folder else path.parent)), files


def list_standard_library() -> Listing:
    """List the source code of the running Python's standard library, without tests and installed packages.

    Files are held out by their names, so that workers with different versions of Python hold out the same ones.
    """
    root = Path(sysconfig.get_path("stdlib"))
    train = list[DataFile]()
    validation = list[DataFile]()
    for folder, folders, names in os.walk(root):
        folders[:] = sorted(name for name in folders if name not in _STDLIB_EXCLUDES and not name.startswith("."))
        for path in (Path(folder, name) for name in sorted(names) if name.endswith(".py")):
            if path.is_symlink() or not (num_bytes := path.stat().st_size):
                continue
            name = path.relative_to(root).as_posix()
            percentile = int.from_bytes(hashlib.sha256(os.fsencode(name)).digest()[:8]) % 100
            split = validation if percentile < HELD_OUT_PERCENT else train
            split.append(DataFile(name, num_bytes))
    return Listing(origin=Folder(str(root)), column=DEFAULT_COLUMN, train=tuple(train), validation=tuple(validation))


def _iter_files(root: Path, skipped: dict[str, str]) -> Iterator[tuple[str, Path]]:
    """Yield `(relative name, path)` once per file under `root`, even if several links point to it."""
    names_by_id: dict[object, str] = {}

    def relative_name(path: Path) -> str:
        return path.relative_to(root).as_posix()

    def skip_unreadable(error: OSError) -> None:
        skipped[relative_name(Path(os.fsdecode(error.filename)))] = f"unreadable ({error.strerror or error})"

    for folder, folders, files in os.walk(root, onerror=skip_unreadable):
        if "identity.key" in files:
            skipped[relative_name(Path(folder))] = REASON_NODE_FOLDER
            folders.clear()
            continue
        if "ticket.txt" in files and "index.html" in files:
            skipped[relative_name(Path(folder))] = REASON_SITE
            folders.clear()
            continue
        for path in (Path(folder, name) for name in sorted(folders)):
            if is_hidden(path) or path.name == "__pycache__" or is_link(path):
                skipped[relative_name(path)] = REASON_FOLDER_LINK if is_link(path) else REASON_HIDDEN
                folders.remove(path.name)
        folders.sort()
        for path in (Path(folder, name) for name in sorted(files)):
            if is_hidden(path):  # Hidden files may contain credentials.
                skipped[relative_name(path)] = REASON_HIDDEN
                continue
            if layout.GENERATED.fullmatch(path.name):
                skipped[relative_name(path)] = layout.REASON_METADATA
                continue
            try:
                file_id = get_file_id(path)
            except OSError as error:
                skip_unreadable(error)
                continue
            original_name = names_by_id.setdefault(file_id, relative_name(path))
            if original_name == relative_name(path):
                yield original_name, path
            else:
                skipped[relative_name(path)] = f"the same file as {original_name}"
