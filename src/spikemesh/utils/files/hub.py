"""Find models in the local Hugging Face Hub cache by repository id, such as `distilbert/distilgpt2`.

The cache keeps the files of each downloaded commit in the folder `models--OWNER--NAME/snapshots/COMMIT`. A checkpoint
merge can therefore take an id in place of a path, and show the id in its messages.

This module also tells a Hub dataset and a URL from a local path, and checks that a local dataset exists.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path

from spikemesh.errors import DataError
from spikemesh.utils.files.hub_models import fetch_model, is_hub_model
from spikemesh.utils.files.os_errors import os_errors

REPO_ID = re.compile(r"[\w.-]+/[\w.-]+", re.ASCII)
DATASET_PREFIX = "hf:"
"""Marks the name of a Hub dataset where a path is expected, so that a mistyped path never starts a download."""
COMMIT = re.compile(r"[0-9a-f]{40}")
SNAPSHOT = re.compile(
    r"(?:(?:[A-Za-z]:|[\w.~][\w.~+-]{0,254})?(?:[/\\][^/\\\s]{1,255}){0,64}[/\\])?"
    r"models--([^/\\\s]{1,96}?)--([^/\\\s]{1,96})[/\\]snapshots[/\\][0-9a-f]{40}"
)
"""Matches a snapshot folder's path within text: any drive and parent folders, then OWNER and NAME as the two groups.

Repetitions are bounded, so crafted text cannot make matching slow.
"""


def resolve_model_path(path: Path) -> Path:
    """If `path` does not exist but is the id of a cached model, return its snapshot folder. Otherwise return `path`.

    `hf:OWNER/NAME` is downloaded first.
    """
    if is_hub_model(path):
        return fetch_model(path)
    with os_errors("opening", path):
        if path.exists() or not is_repo_id(path):
            return path
        model = _cache_dir() / f"models--{path.as_posix().replace('/', '--')}"
        ref = model / "refs" / "main"
        commit = ref.read_text("ascii", errors="replace").strip() if ref.is_file() else ""
        snapshot = model / "snapshots" / commit
        return snapshot if COMMIT.fullmatch(commit) and snapshot.is_dir() else path


def is_repo_id(path: Path) -> bool:
    """Return whether `path` has the form of a Hub repository id."""
    return REPO_ID.fullmatch(path.as_posix()) is not None and ".." not in path.parts


def is_hub_dataset(path: str | Path) -> bool:
    """Return whether `path` names a Hub dataset, such as `hf:Salesforce/wikitext:wikitext-2-raw-v1`."""
    return str(path).startswith(DATASET_PREFIX)


def format_location(location: str | Path) -> str:
    """Return a dataset's location as text. On Windows, a `Path` has turned the slash of a Hub name into a backslash."""
    return location.as_posix() if isinstance(location, Path) and is_hub_dataset(location) else str(location)


def is_url(location: str | Path) -> bool:
    return str(location).startswith(("https://", "http://", "s3://"))


def is_remote_dataset(location: str | Path) -> bool:
    return is_hub_dataset(location) or is_url(location)


def join_locations(locations: str | Path | Sequence[str | Path]) -> str:
    """Return one string for a dataset, in which whitespace separates URLs. Raise `DataError` for several paths."""
    if isinstance(locations, str | os.PathLike):
        return format_location(locations)
    if len(locations) != 1 and not all(map(is_url, locations)):
        raise DataError(
            f"expected one path, one Hub dataset or some URLs, got {', '.join(map(str, locations)):.200}.",
            hint="To train on several local files, put them into one folder.",
        )
    return " ".join(map(format_location, locations))


def shorten_cache_paths(text: str) -> str:
    """Replace the paths of cached snapshots in `text` with their repository ids."""
    if "models--" not in text:
        return text
    # `SNAPSHOT` would stop at a space, which the home folder often has on Windows.
    text = text.replace(str(_cache_dir() / "models--"), "models--")
    return SNAPSHOT.sub(r"\1/\2", text)


def _cache_dir() -> Path:
    """Return the cache folder, following the same environment variables as `huggingface_hub`."""
    override = next(filter(None, map(os.environ.get, ("HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE"))), None)
    home = os.environ.get("HF_HOME") or Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache") / "huggingface"
    cache = Path(override) if override is not None else Path(home) / "hub"
    try:
        return cache.expanduser()
    except RuntimeError:  # The user has no home folder, as in some containers.
        return cache


def check_dataset_exists(location: str | Path | None) -> None:
    """Raise `DataError` if a local dataset is missing, without reading it. None stands for the default dataset."""
    if location is None:
        return
    if location == "":
        raise DataError("the dataset path is empty. Specify a text file or a folder.")
    path = Path(location)
    if not is_remote_dataset(location) and not path.exists():
        hub_hint = f" For a dataset on the Hugging Face Hub, use {DATASET_PREFIX}{path.as_posix()}."
        hint = hub_hint if is_repo_id(path) else ""
        if re.match(r"\W*https?:/|[\w.-]+(:\d+|\.[a-z]{2,})/", str(location)):
            hint = " A URL must start with https://, without any quotes before that."
        raise DataError(f"the dataset {location} does not exist. Specify a text file or a folder.{hint}")
