"""List the files of a dataset that a user has named, without downloading any of them."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from spikemesh.errors import DataError
from spikemesh.lm.data import layout
from spikemesh.lm.data.discovery import iter_files
from spikemesh.lm.datasets.files import Retrier
from spikemesh.lm.datasets.hub import list_hub_files
from spikemesh.lm.datasets.listing import DataFile, Folder, Listing, Origin, Web
from spikemesh.lm.datasets.urls import is_url, pin_urls
from spikemesh.utils.files.hub import check_dataset_exists, is_hub_dataset

MAX_ATTEMPTS = 8
"""A user is waiting for the listing, so it gives up after about half a minute of failures."""


class Found(NamedTuple):
    """A listing, and the reason why each other file at the location is not in it."""

    listing: Listing
    skipped: dict[str, str]


def list_dataset(locations: Sequence[str], column: str) -> Found:
    """List and pin the files of a dataset, and find its training and validation splits.

    Args:
        locations: One local path, one `hf:OWNER/NAME[:CONFIG]`, or any number of URLs and patterns of them.
        column: The column of a table that holds the text.

    Raises:
        DataError: If the dataset does not exist, cannot be reached or has no files to train on.
    """
    retrier = Retrier(MAX_ATTEMPTS)
    skipped = dict[str, str]()
    splits = None
    origin: Origin
    if locations and all(map(is_url, locations)):
        origin = Web()
        files = pin_urls(locations, retrier)
    elif len(locations) != 1:
        raise DataError(f"expected one path, one Hub dataset or some URLs, got {list(locations)}")
    elif is_hub_dataset(locations[0]):
        origin, files, splits = list_hub_files(locations[0], retrier)
    else:
        check_dataset_exists(locations[0])
        origin, files = _list_local_files(Path(locations[0]).absolute(), skipped)

    if splits is None:
        splits = _find_splits_by_name(files, skipped)
    train = tuple(file for file in files if splits.get(file.name) == layout.TRAIN)
    validation = tuple(file for file in files if splits.get(file.name) == layout.VALIDATION)
    if not train:
        reasons = "".join(f"; skipped {name}: {reason}" for name, reason in list(skipped.items())[:3])
        raise DataError(f"{locations[0]} has no files to train on{reasons}")
    return Found(Listing(origin=origin, column=column, train=train, validation=validation), skipped)


def _find_splits_by_name(files: Sequence[DataFile], skipped: dict[str, str]) -> dict[str, str]:
    """Return the split of each file that is used, and add the others to `skipped`."""
    # What all names start with, such as the host of URLs, says nothing about splits.
    common_start = os.path.commonprefix([file.path for file in files])  # noqa: RUF071 (These may be URLs.)
    prefix_length = common_start.rfind("/") + 1
    paths = {file.name: file.path[prefix_length:] for file in files}
    sizes = {paths[file.name]: file.num_bytes for file in files}
    splits = layout.find_splits(sizes)
    unused = layout.find_unused(sizes, splits, for_scoring=False)
    skipped.update({name: unused[path] for name, path in paths.items() if path in unused})
    return {name: splits.get(path, layout.TRAIN) for name, path in paths.items() if path not in unused}


def _list_local_files(path: Path, skipped: dict[str, str]) -> tuple[Folder, list[DataFile]]:
    is_folder = path.is_dir()
    paths: Iterable[tuple[str, Path]] = iter_files(path, skipped) if is_folder else [(path.name, path)]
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
