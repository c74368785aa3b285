"""What a volunteer said once: one file in the node's folder, used until something else is said.

Each setting is a line of `Settings`, called as the option of `spikemesh join` that says it (`cli/commands/join.py`). What is not
said stands in the file too, behind a #, with what happens without it.
"""

from __future__ import annotations

import os
import tomllib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Annotated, Any, get_args
from urllib.parse import unquote_to_bytes

import msgspec
import tomli_w
from msgspec import Meta, field

from spikemesh.errors import StoreError
from spikemesh.files import write_file_atomic
from spikemesh.files.atomic import make_folder
from spikemesh.files.os_errors import os_errors
from spikemesh.node.clock import NICENESS
from spikemesh.run.config.parsing import (
    check_bind,
    check_name,
    check_relay,
    normalize_bucket_urls,
    parse_data_shard,
    parse_duration,
    parse_hours,
)
from spikemesh.run.idle import check_idle_supported
from spikemesh.transport.rate_limit import check_max_mbit

VERSION = 1
FILE_NAME = "config.toml"
HEADER = """\
# What `spikemesh join` was told, and goes by until it is told something else.
# A line behind a # was not said, and shows what happens without.
"""

MAX_KEEP_GB = 1e6
"""A thousand times the largest disk."""

MAX_NICENESS = 19
"""There is none above it."""


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True, rename="kebab"):
    """How a node takes part. An empty text says nothing."""

    data: Annotated[str, Meta(description="text to train on; without, Python's own standard library")] = ""
    column: Annotated[str, Meta(description="what holds the text in rows of a .jsonl or .parquet")] = "text"
    data_shard: Annotated[str, Meta(description="part of the dataset to train on: 0/4 is the first quarter")] = "0/1"
    seed: Annotated[int, Meta(description="order of the training text", ge=0)] = 0
    train: Annotated[bool, Meta(description="false only keeps and passes on")] = True
    threads: Annotated[int, Meta(description="processor threads for training; 0 leaves it to torch", ge=0)] = 0
    device: Annotated[str, Meta(description="cpu, or cuda for a GPU", pattern="^(cpu|cuda)$")] = "cpu"
    hours: Annotated[str, Meta(description="when to train, by the local clock, as 22-7; without, always")] = ""
    only_idle: Annotated[bool, Meta(description="true trains only while others do not use the machine")] = False
    nice: Annotated[int, Meta(description="how far training gives way", ge=0, le=MAX_NICENESS)] = NICENESS
    duration: Annotated[str, Meta(description="how long to take part at each start, as 2h")] = field(
        default="", name="for"
    )
    bind: Annotated[str, Meta(description="ip:port to listen on; port 0 takes any")] = "0.0.0.0:0"
    bucket: Annotated[tuple[str, ...], Meta(description="folders that others can reach too")] = ()
    relay: Annotated[str, Meta(description="where those meet who cannot dial each other")] = ""
    max_mbit: Annotated[float, Meta(description="sent in a second at most; 0 is no limit", ge=0)] = 0.0
    name: Annotated[str, Meta(description="what others see you as")] = ""
    keep_gb: Annotated[float, Meta(description="of the newest deltas, for others", ge=0, le=MAX_KEEP_GB)] = 4.0

    def with_options(self, options: Mapping[str, object]) -> NodeConfig:
        """With what is said now. Buckets come to those that are there; `ValueError` names what cannot be."""
        values = msgspec.to_builtins(self) | _validate_options(options)
        return msgspec.convert(values | {"bucket": [*dict.fromkeys((*self.bucket, *values["bucket"]))]}, NodeConfig)

    def without_option(self, name: str) -> NodeConfig:
        """As if that had never been said: a setting, or one of several as bucket=URL. `ValueError` if it was not."""
        name, _, value = name.partition("=")
        values = msgspec.to_builtins(self)
        if values.get(name) == _DEFAULTS.get(name) or (value and value not in _as_list(values[name])):
            raise ValueError(f"expected something that was said, which {name}{value and f'={value}'} was not")
        remaining = [one for one in _as_list(values[name]) if one != value] if value else _DEFAULTS[name]
        return msgspec.convert(values | {name: remaining}, NodeConfig)


_FIELDS = {one.encode_name: one for one in msgspec.structs.fields(NodeConfig)}
_DEFAULTS: dict[str, Any] = msgspec.to_builtins(NodeConfig())


def _check_absolute(location: str) -> None:
    if "://" not in location and not Path(location).is_absolute():
        raise ValueError("expected a path from / on, since the node may be started from anywhere")


def _check_buckets(urls: tuple[str, ...]) -> None:
    for url in urls:
        _check_absolute(url)
    normalize_bucket_urls(urls)


_VALIDATORS: Mapping[str, Callable[[Any], object]] = {
    "data": _check_absolute,
    "data-shard": parse_data_shard,
    "hours": parse_hours,
    "only-idle": check_idle_supported,
    "for": parse_duration,
    "bind": check_bind,
    "bucket": _check_buckets,
    "relay": check_relay,
    "max-mbit": check_max_mbit,
    "name": check_name,
}
"""Beyond what the types say. None sees an empty value."""


def _validate_options(options: Mapping[str, object]) -> dict[str, Any]:
    for name, value in options.items():
        if name not in _FIELDS:
            raise ValueError(f"there is no setting {name!r}; expected one of {', '.join(_FIELDS)}")
        try:
            converted = msgspec.convert(value, _FIELDS[name].type)
            if converted and name in _VALIDATORS:
                _VALIDATORS[name](converted)
        except ValueError as error:
            raise ValueError(f"{name} = {value!r:.80}: {error}") from error
    return dict(options)


def _as_list(value: object) -> list[object]:
    return [*value] if isinstance(value, list | tuple) else [value]


def encode_path(path: Path) -> str:
    """A path as the file has it: TOML holds text, so one that is no text becomes a file:// URL."""
    path = path.absolute()
    try:
        str(path).encode()
    except UnicodeEncodeError:
        return path.as_uri()
    return str(path)


def make_dataset_options(data: Path | None, column: str) -> Mapping[str, object]:
    """What a founder calibrated on, as the settings by which the first node trains on it."""
    if data is None or data.absolute().is_relative_to("/dev"):  # what comes from a pipe comes once
        return {}
    return {"data": encode_path(data), "column": column}


def decode_path(text: str) -> Path:
    """The path again."""
    if text.startswith("file://"):
        return Path(os.fsdecode(unquote_to_bytes(text.removeprefix("file://"))))
    return Path(text)


def to_toml(config: NodeConfig) -> str:
    """The whole file."""
    lines = [HEADER, f"version = {VERSION}\n"]
    for name, value in msgspec.to_builtins(config).items():
        entry = tomli_w.dumps({name: value}).rstrip()
        prefix = "# " if value == _DEFAULTS[name] else ""
        description = get_args(_FIELDS[name].type)[1].description
        lines.append(f"{prefix + entry:<28}  # {description}\n")
    return "".join(lines)


def read_node_config(folder: Path) -> NodeConfig:
    """What was said to the node of this folder. `StoreError` names the line that cannot be."""
    path = folder / FILE_NAME
    with os_errors("reading", path):
        try:
            text = path.read_bytes().decode(errors="replace")
        except FileNotFoundError:
            return NodeConfig()
    try:
        options = tomllib.loads(text)
        if (version := options.pop("version", VERSION)) != VERSION:
            raise ValueError(f"version = {version!r}, and this spikemesh reads {VERSION}; install a newer one")
        return NodeConfig().with_options(options)
    except (ValueError, RecursionError) as error:
        raise StoreError(f"{path} cannot be used: {error}. Correct that line, or put a # before it.") from error


def write_node_config(folder: Path, config: NodeConfig) -> None:
    """Nothing is written where the file says the same already: it may have been edited, with comments."""
    path = folder / FILE_NAME
    if path.exists() and read_node_config(folder) == config:
        return
    make_folder(folder)
    write_file_atomic(path, to_toml(config).encode())
