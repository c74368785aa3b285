"""List the files of a dataset that a user has named. Only a file that needs a hash is downloaded."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from spikemesh.errors import DataError
from spikemesh.lm.data import layout
from spikemesh.lm.data.hub import list_hub_files
from spikemesh.lm.data.listing import DEFAULT_COLUMN, DataFile, Listing, Origin, Web
from spikemesh.lm.data.local import list_local_files, list_standard_library
from spikemesh.lm.data.urls import pin_urls
from spikemesh.utils.files.hub import check_dataset_exists, format_location, is_hub_dataset, is_url
from spikemesh.utils.retry import Retrier


class Found(NamedTuple):
    """A listing, and the reason why each other file at the location is not in it."""

    listing: Listing
    skipped: dict[str, str]


def list_dataset(location: str | Path | None, column: str = DEFAULT_COLUMN, *, for_scoring: bool = False) -> Found:
    """List and pin the files of a dataset, and find its training and validation splits.

    Args:
        location: A local path, `hf:OWNER/NAME[:CONFIG[:SPLIT]]`, or URLs and patterns of them, separated by
            whitespace. None stands for the source code of Python's standard library.
        column: The column of a table that holds the text, or several with commas between them.
        for_scoring: If the dataset has splits, list its test split, or else its validation split, as `Listing.train`.

    Raises:
        DataError: If the dataset does not exist, cannot be reached or has no files.
    """
    if location is None:
        return Found(list_standard_library(), {})
    check_dataset_exists(location)
    skipped = dict[str, str]()
    splits = None
    origin: Origin
    if is_url(location):
        origin = Web()
        patterns = re.split(r"\s+(?=\w+://)", str(location).strip())  # The key of an S3 object may contain spaces.
        files = pin_urls(patterns, Retrier.for_waiting_user())
    elif is_hub_dataset(location):
        retrier = Retrier.for_waiting_user()
        origin, files, splits = list_hub_files(format_location(location), retrier, for_scoring=for_scoring)
    else:
        origin, files = list_local_files(Path(location).absolute(), skipped)

    if splits is None:
        splits = _find_splits_by_name(files, skipped, for_scoring=for_scoring)
    by_split = {split: tuple(file for file in files if splits.get(file.name) == split) for split in layout.SPLITS}
    train = by_split[layout.TRAIN]
    validation = by_split[layout.VALIDATION]
    if for_scoring:
        train = by_split[layout.TEST] or validation or train
        validation = ()
    if not train and validation:
        raise DataError(f"{location} has only validation and test files.", hint="Pass the files to train on (--data).")
    if not train:
        reasons = "".join(f"; skipped {name}: {reason}" for name, reason in list(skipped.items())[:3])
        raise DataError(f"{location} has no file with text, so check the path{reasons}")
    return Found(Listing(origin=origin, column=column, train=train, validation=validation), skipped)


def _find_splits_by_name(files: Sequence[DataFile], skipped: dict[str, str], *, for_scoring: bool) -> dict[str, str]:
    """Return the split of each file that is used, and add the others to `skipped`."""
    # What all names start with, such as the host of URLs, says nothing about splits.
    data_paths = [file.path for file in files if not layout.is_description(file.path)]
    common_start = os.path.commonprefix(data_paths)  # noqa: RUF071 (These may be URLs.)
    prefix = common_start[: common_start.rfind("/") + 1]
    paths = {file.name: file.path.removeprefix(prefix) for file in files}
    sizes = {paths[file.name]: file.num_bytes for file in files}
    splits = layout.find_splits(sizes)
    unused = layout.find_unused(sizes, splits, for_scoring=for_scoring)
    skipped.update({name: unused[path] for name, path in paths.items() if path in unused})
    return {name: splits.get(path, layout.TRAIN) for name, path in paths.items() if path not in unused}
