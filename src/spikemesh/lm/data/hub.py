"""List the files of a dataset on the Hugging Face Hub, at its current commit.

A dataset's card names its *configs*, which are subsets, and the files of their splits. See
https://huggingface.co/docs/hub/datasets-manual-configuration. Only listing needs `huggingface_hub`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import partial
from pathlib import PurePosixPath
from typing import Any, NamedTuple

import msgspec

from spikemesh.errors import DataError, DataUnavailable, MissingPackage
from spikemesh.lm.data import layout
from spikemesh.lm.data.files import Retrier, get_hub_url
from spikemesh.lm.data.http import TEMPORARY_CLIENT_ERRORS, CannotConnect
from spikemesh.lm.data.listing import DataFile, Hub
from spikemesh.utils.files.hub import DATASET_PREFIX, REPO_ID

MAX_LISTED_CONFIGS = 12


class HubFiles(NamedTuple):
    """The files of one config. `splits` maps their names to splits, or is None if the card does not say."""

    origin: Hub
    files: list[DataFile]
    splits: dict[str, str] | None


class _SplitFiles(msgspec.Struct):
    split: str
    path: str | list[str]


class _Config(msgspec.Struct):
    """An entry of `configs` in a dataset's card."""

    config_name: str = "default"
    data_dir: str = ""
    data_files: str | list[str | _SplitFiles] = []
    default: bool = False


def list_hub_files(location: str, retrier: Retrier) -> HubFiles:
    """List the files of `hf:OWNER/NAME` or `hf:OWNER/NAME:CONFIG`.

    Raises:
        DataError: If the dataset or the config does not exist, or if the Hub cannot be reached.
        MissingPackage: If `huggingface_hub` is not installed.
    """
    repo, _, config_name = location.removeprefix(DATASET_PREFIX).partition(":")
    if not REPO_ID.fullmatch(repo):
        raise DataError(f"expected hf:OWNER/NAME or hf:OWNER/NAME:CONFIG, got {location}")
    origin, card_configs, files = retrier.call(partial(_ask_hub, repo))
    try:
        configs = msgspec.convert(card_configs or [{}], list[_Config])
    except msgspec.ValidationError as error:
        raise DataError(f"cannot read the configs in the card of {repo}: {error}") from error
    config = _choose_config(configs, config_name, repo)

    entries = [config.data_files] if isinstance(config.data_files, str) else config.data_files
    if not entries:
        data_files = [file for file in _match(files, config.data_dir, ["**"]) if _is_data(file.name)]
        # A repository that has shards may also have the files that they were made from.
        shards = _match(files, config.data_dir, ["data/*-[0-9][0-9][0-9][0-9][0-9]-of-[0-9]*"])
        return HubFiles(origin, shards or data_files, None)
    splits = dict[str, str]()
    for entry in entries:
        named = _SplitFiles(layout.TRAIN, entry) if isinstance(entry, str) else entry
        # A dataset with a single split may call it anything.
        split = layout.TRAIN if len(entries) == 1 else layout.find_split(named.split)
        patterns = [named.path] if isinstance(named.path, str) else named.path
        splits |= {file.name: split for file in _match(files, config.data_dir, patterns) if split is not None}
    return HubFiles(origin, [file for file in files if file.name in splits], splits)


def _ask_hub(repo: str) -> tuple[Hub, Any, list[DataFile]]:
    """Return the current commit, the `configs` of its card, and its files."""
    try:
        import huggingface_hub
    except ModuleNotFoundError as error:
        raise MissingPackage({"huggingface_hub": "text"}, f"listing {repo}") from error
    api = huggingface_hub.HfApi(endpoint=get_hub_url())
    try:
        info = api.dataset_info(repo)
        entries = list(api.list_repo_tree(info.id, recursive=True, revision=info.sha, repo_type="dataset"))
    except Exception as error:  # The library's HTTP client, and so the type of its errors, differs between versions.
        status = getattr(getattr(error, "response", None), "status_code", None)
        if status is None:
            raise CannotConnect(f"cannot reach the Hub at {get_hub_url()}: {error}") from error
        if status >= 500 or status in TEMPORARY_CLIENT_ERRORS:
            raise DataUnavailable(f"cannot reach the Hub at {get_hub_url()}: {error}") from error
        raise DataError(f"the Hub has no dataset {repo} that you may read.", hint="Check its name.") from error
    files = [DataFile(entry.path, size) for entry in entries if (size := getattr(entry, "size", 0))]
    return Hub(info.id, str(info.sha)), info.card_data and info.card_data.get("configs"), files


def _choose_config(configs: Sequence[_Config], name: str, repo: str) -> _Config:
    for config in configs:
        is_default = config.default or config.config_name == "default" or len(configs) == 1
        if config.config_name == name or (is_default and not name):
            return config
    problem = f"{repo} has no config {name!r}." if name else f"{repo} has several configs."
    names = ", ".join(config.config_name for config in configs[:MAX_LISTED_CONFIGS])
    raise DataError(problem, hint=f"Write hf:{repo}:CONFIG, with a config such as: {names}.")


def _match(files: Sequence[DataFile], folder: str, patterns: Sequence[str]) -> list[DataFile]:
    """Return the files that match one of the glob patterns within `folder`. Hidden files never do."""
    from fsspec.utils import glob_translate

    try:
        expressions = [re.compile(glob_translate(str(PurePosixPath(folder, pattern)))) for pattern in patterns]
    except (ValueError, re.error) as error:
        raise DataError(f"the dataset's card has an invalid pattern among {patterns}: {error}") from error
    visible = (file for file in files if "/." not in f"/{file.name}")
    return [file for file in visible if any(expression.match(file.name) for expression in expressions)]


def _is_data(name: str) -> bool:
    return layout.get_suffix(name) in layout.DATA_SUFFIXES and not layout.GENERATED.fullmatch(PurePosixPath(name).name)
