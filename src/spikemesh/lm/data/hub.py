"""List the files of a dataset on the Hugging Face Hub, at its current commit.

A dataset's card names its *configs*, which are subsets, and the files of their splits. See
https://huggingface.co/docs/hub/datasets-manual-configuration. `huggingface_hub` only finds the user's token, because
its requests for a list of files have no deadline.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import PurePosixPath
from typing import Any, NamedTuple, TypeVar
from urllib.parse import quote

import msgspec

from spikemesh.errors import DataError, DataUnavailable
from spikemesh.lm.data import layout
from spikemesh.lm.data.files import get_hub_url, read_hub_token
from spikemesh.lm.data.listing import DataFile, Hub
from spikemesh.utils.files.hub import DATASET_PREFIX, REPO_ID
from spikemesh.utils.http import Client, Unreadable
from spikemesh.utils.retry import Retrier

T = TypeVar("T")

MAX_LISTED_NAMES = 12
MAX_ANSWER_BYTES = 64 << 20
TYPICAL_ANSWER_BYTES = 1 << 20

SHARD = re.compile(r"(?P<split>[\w.]+)-\d{5}-of-\d.*")
"""The name of a file that `push_to_hub` has written."""


class HubFiles(NamedTuple):
    """The files of one config. `splits` maps their names to splits, or is None if the dataset declares none."""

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


class _Card(msgspec.Struct):
    configs: Any = None


class _Description(msgspec.Struct, rename="camel"):
    id: str
    sha: str
    card_data: _Card | None = None


class _Entry(msgspec.Struct):
    type: str
    path: str
    size: int = 0


def list_hub_files(location: str, retrier: Retrier, *, for_scoring: bool = False) -> HubFiles:
    """List the files of `hf:OWNER/NAME[:CONFIG[:SPLIT]]`. An empty config is the default, and `+` joins splits.

    Args:
        for_scoring: Whether the text is to be scored, so that the dataset needs no training split.

    Raises:
        DataError: If the dataset, the config or the split does not exist, or if the Hub cannot be reached.
        MissingPackage: If `huggingface_hub` is not installed.
    """
    repo, _, selection = location.removeprefix(DATASET_PREFIX).partition(":")
    config_name, _, split_name = selection.partition(":")
    if not REPO_ID.fullmatch(repo):
        raise DataError(f"expected hf:OWNER/NAME[:CONFIG[:SPLIT]], got {location}")
    origin, card_configs, files = _ask_hub(repo, retrier)
    try:
        configs = msgspec.convert(card_configs or [{}], list[_Config])
    except msgspec.ValidationError as error:
        raise DataError(f"cannot read the configs in the card of {repo}: {error}") from error
    config = _choose_config(configs, config_name, repo)

    files_by_split = defaultdict[str, list[DataFile]](list)
    entries = [config.data_files] if isinstance(config.data_files, str) else config.data_files
    for entry in entries:
        named = _SplitFiles(layout.TRAIN, entry) if isinstance(entry, str) else entry
        patterns = [named.path] if isinstance(named.path, str) else named.path
        files_by_split[named.split] += _match(files, config.data_dir, patterns)
    if not entries:
        files = _find_data_files(files, config.data_dir, repo)
        for file in files:
            path = PurePosixPath(file.name)
            if path.parent.name == "data" and (shard := SHARD.fullmatch(path.name)):
                files_by_split[shard["split"]].append(file)
            elif split_name:
                files_by_split[layout.find_split(file.name) or layout.TRAIN].append(file)
            else:
                return HubFiles(origin, files, None)
    splits = _assign_splits(files_by_split, split_name, f"hf:{repo}:{config_name}", for_scoring=for_scoring)
    return HubFiles(origin, [file for file in files if file.name in splits], splits)


def _find_data_files(files: Sequence[DataFile], folder: str, repo: str) -> list[DataFile]:
    """Return the files that hold the data, for a card that does not name them."""
    candidates = [file for file in _match(files, folder, ["**"]) if _may_be_data(file.name)]
    if not candidates:
        hint = "If a script downloads its data, pass the URLs in that script (--data). spikemesh runs no scripts."
        raise DataError(f"{repo} has no data files.", hint=hint)
    # A repository that has shards may also have the files that they were made from.
    shards = _match(candidates, folder, ["data/*-[0-9][0-9][0-9][0-9][0-9]-of-[0-9]*"])
    with_known_suffix = [file for file in candidates if layout.get_suffix(file.name) in layout.DATA_SUFFIXES]
    # Other files are recognized by their content, or else the reader says what is wrong with them.
    return shards or with_known_suffix or candidates


def _assign_splits(
    files_by_split: Mapping[str, list[DataFile]], choice: str, config_location: str, *, for_scoring: bool
) -> dict[str, str]:
    """Map the name of each file that is used to one of `layout.SPLITS`. The user's `choice` becomes `TRAIN`."""
    purposes = {name: layout.find_split_word(name) for name in files_by_split}
    held_out = {name: purpose for name, purpose in purposes.items() if purpose and purpose != layout.TRAIN}
    hint = f"Write {config_location}:SPLIT, with a split such as: {', '.join(list(purposes)[:MAX_LISTED_NAMES])}."
    if choice:
        chosen = choice.split("+")
    elif for_scoring and held_out:
        chosen = []
    elif layout.TRAIN in purposes:
        chosen = [layout.TRAIN]
    else:
        for_training = [name for name in purposes if purposes[name] == layout.TRAIN]
        not_held_out = [name for name in purposes if name not in held_out]
        chosen = for_training or not_held_out or list(purposes)
        if len(chosen) > 1:
            raise DataError("the dataset has several splits, and none is named 'train'.", hint=hint)
        if held_out.keys() & chosen:
            raise DataError(f"the dataset has only the split {chosen[0]!r}, which is not for training.", hint=hint)

    splits = dict[str, str]()
    for name in chosen:
        if name not in files_by_split:
            raise DataError(f"the dataset has no split {name!r}.", hint=hint)
        if not files_by_split[name]:
            raise DataError(f"no file matches the paths that the dataset's card gives for the split {name!r}")
        splits |= {file.name: layout.TRAIN for file in files_by_split[name]}
    if for_scoring and choice:
        return splits
    # These come last, so that a file that is in two splits is not trained on.
    for name, purpose in held_out.items():
        if name not in chosen:
            splits |= {file.name: purpose for file in files_by_split[name]}
    return splits


def _ask_hub(repo: str, retrier: Retrier) -> tuple[Hub, Any, list[DataFile]]:
    """Return the current commit, the `configs` of its card, and its files."""
    client = Client(allows_private=True, trusted_url=get_hub_url(), token=read_hub_token(f"listing {repo}"))
    from huggingface_hub import constants

    if constants.HF_HUB_OFFLINE:
        raise DataError(f"cannot list {repo}, because HF_HUB_OFFLINE is set.", hint="Unset it, or pass local files.")
    api_url = f"{get_hub_url()}/api/datasets"
    files = []
    try:
        description, _ = retrier.call(partial(_read_page, client, f"{api_url}/{repo}", _Description))
        url = f"{api_url}/{quote(description.id)}/tree/{quote(description.sha)}?recursive=true"
        while url:
            entries, url = retrier.call(partial(_read_page, client, url, list[_Entry]))
            files += [DataFile(entry.path, entry.size) for entry in entries if entry.type == "file" and entry.size]
    except DataUnavailable as error:
        raise DataUnavailable(f"cannot reach the Hub at {get_hub_url()}: {error.problem}", hint=error.hint) from error
    except Unreadable as error:
        hint = "Check its name. If it is private, set HF_TOKEN or run `hf auth login`."
        raise DataError(f"the Hub has no dataset {repo} that you may read.", hint=hint) from error
    return Hub(description.id, description.sha), (description.card_data or _Card()).configs, files


def _read_page(client: Client, url: str, kind: type[T]) -> tuple[T, str]:
    """Return an answer of the Hub's API, and the URL of its next page if it has one."""
    with client.get(url, {}, TYPICAL_ANSWER_BYTES) as response:
        data = response.read(MAX_ANSWER_BYTES)
    try:
        return msgspec.json.decode(data, type=kind), response.next_url
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:  # It may be a page about maintenance.
        raise DataUnavailable(f"its answer is invalid ({error})") from error


def _choose_config(configs: Sequence[_Config], name: str, repo: str) -> _Config:
    for config in configs:
        is_default = config.default or config.config_name == "default" or len(configs) == 1
        if config.config_name == name or (is_default and not name):
            return config
    problem = f"{repo} has no config {name!r}." if name else f"{repo} has several configs."
    names = ", ".join(config.config_name for config in configs[:MAX_LISTED_NAMES])
    raise DataError(problem, hint=f"Write hf:{repo}:CONFIG[:SPLIT], with a config such as: {names}.")


def _match(files: Sequence[DataFile], folder: str, patterns: Sequence[str]) -> list[DataFile]:
    """Return the files that match one of the glob patterns within `folder`. Hidden files never do."""
    from fsspec.utils import glob_translate

    try:
        expressions = [re.compile(glob_translate(str(PurePosixPath(folder, pattern)))) for pattern in patterns]
    except (ValueError, re.error) as error:
        raise DataError(f"the dataset's card has an invalid pattern among {patterns}: {error}") from error
    visible = (file for file in files if "/." not in f"/{file.name}")
    return [file for file in visible if any(expression.match(file.name) for expression in expressions)]


def _may_be_data(name: str) -> bool:
    path = PurePosixPath(name)
    return not (path.suffix == ".py" or layout.is_description(name) or layout.GENERATED.fullmatch(path.name))
