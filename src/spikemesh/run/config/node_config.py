"""What a volunteer said once: one file in the node's folder, used until something else is said.

Each setting is a line of `Settings`, called as the option of `spikemesh join` that says it (`cli/commands/join.py`). What is not
said stands in the file too, behind a #, with what happens without it.
"""

from __future__ import annotations

import json
import os
import tomllib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Annotated, Any, get_args
from urllib.parse import unquote_to_bytes

import msgspec
from msgspec import Meta, field

from spikemesh.errors import StoreError
from spikemesh.files import write_file_atomic
from spikemesh.files.atomic import make_folder
from spikemesh.files.os_errors import os_errors
from spikemesh.node.clock import NICENESS
from spikemesh.run.config.parsing import bucket_urls, check_bind, check_name, check_relay, parse_share
from spikemesh.run.config.times import parse_hours, parse_span
from spikemesh.run.idle import check_idle_is_known
from spikemesh.transport.rate_limit import check_max_mbit

VERSION = 1
FILE_NAME = "settings.toml"
HEAD = """\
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
    share: Annotated[str, Meta(description="which part of the text: 2/4 is the second quarter")] = "1/1"
    seed: Annotated[int, Meta(description="order of the training text", ge=0)] = 0
    train: Annotated[bool, Meta(description="false only keeps and passes on")] = True
    threads: Annotated[int, Meta(description="processor threads for training; 0 leaves it to torch", ge=0)] = 0
    device: Annotated[str, Meta(description="cpu, or cuda for a GPU", pattern="^(cpu|cuda)$")] = "cpu"
    hours: Annotated[str, Meta(description="when to train, by the local clock, as 22-7; without, always")] = ""
    only_idle: Annotated[bool, Meta(description="true trains only while others do not use the machine")] = False
    nice: Annotated[int, Meta(description="how far training gives way", ge=0, le=MAX_NICENESS)] = NICENESS
    stay: Annotated[str, Meta(description="how long to take part at each start, as 2h")] = field(default="", name="for")
    bind: Annotated[str, Meta(description="ip:port to listen on; port 0 takes any")] = "0.0.0.0:0"
    bucket: Annotated[tuple[str, ...], Meta(description="folders that others can reach too")] = ()
    relay: Annotated[str, Meta(description="where those meet who cannot dial each other")] = ""
    max_mbit: Annotated[float, Meta(description="sent in a second at most; 0 is no limit", ge=0)] = 0.0
    name: Annotated[str, Meta(description="what others see you as")] = ""
    keep_gb: Annotated[float, Meta(description="of the newest deltas, for others", ge=0, le=MAX_KEEP_GB)] = 4.0

    def changed(self, said: Mapping[str, object]) -> NodeConfig:
        """With what is said now. Buckets come to those that are there; `ValueError` names what cannot be."""
        settings = msgspec.to_builtins(self) | _checked(said)
        return msgspec.convert(settings | {"bucket": [*dict.fromkeys((*self.bucket, *settings["bucket"]))]}, NodeConfig)

    def without(self, name: str) -> NodeConfig:
        """As if that had never been said: a setting, or one of several as bucket=URL. `ValueError` if it was not."""
        name, _, value = name.partition("=")
        said = msgspec.to_builtins(self)
        if said.get(name) == _DEFAULTS.get(name) or (value and value not in _several(said[name])):
            raise ValueError(f"expected something that was said, which {name}{value and f'={value}'} was not")
        left = [one for one in _several(said[name]) if one != value] if value else _DEFAULTS[name]
        return msgspec.convert(said | {name: left}, NodeConfig)


_FIELDS = {one.encode_name: one for one in msgspec.structs.fields(NodeConfig)}
_DEFAULTS: dict[str, Any] = msgspec.to_builtins(NodeConfig())


def _absolute(place: str) -> None:
    if "://" not in place and not Path(place).is_absolute():
        raise ValueError("expected a path from / on, since the node may be started from anywhere")


def _check_buckets(urls: tuple[str, ...]) -> None:
    for url in urls:
        _absolute(url)
    bucket_urls(urls)


_CHECKS: Mapping[str, Callable[[Any], object]] = {
    "data": _absolute,
    "share": parse_share,
    "hours": parse_hours,
    "only-idle": check_idle_is_known,
    "for": parse_span,
    "bind": check_bind,
    "bucket": _check_buckets,
    "relay": check_relay,
    "max-mbit": check_max_mbit,
    "name": check_name,
}
"""Beyond what the types say. None sees an empty value."""


def _checked(said: Mapping[str, object]) -> dict[str, Any]:
    for name, value in said.items():
        if name not in _FIELDS:
            raise ValueError(f"there is no setting {name!r}; expected one of {', '.join(_FIELDS)}")
        try:
            known = msgspec.convert(value, _FIELDS[name].type)
            if known and name in _CHECKS:
                _CHECKS[name](known)
        except ValueError as error:
            raise ValueError(f"{name} = {value!r:.80}: {error}") from error
    return dict(said)


def _several(value: object) -> list[object]:
    return [*value] if isinstance(value, list | tuple) else [value]


def place_text(place: Path) -> str:
    """A path as the file has it: TOML holds text, so one that is no text becomes a file:// URL."""
    place = place.absolute()
    try:
        str(place).encode()
    except UnicodeEncodeError:
        return place.as_uri()
    return str(place)


def said_of_text(data: Path | None, column: str) -> Mapping[str, object]:
    """What a founder calibrated on, as the settings by which the first node trains on it."""
    if data is None or data.absolute().is_relative_to("/dev"):  # what comes from a pipe comes once
        return {}
    return {"data": place_text(data), "column": column}


def place_of(text: str) -> Path:
    """The path again."""
    if text.startswith("file://"):
        return Path(os.fsdecode(unquote_to_bytes(text.removeprefix("file://"))))
    return Path(text)


def to_toml(settings: NodeConfig) -> str:
    """The whole file."""
    lines = [HEAD, f"version = {VERSION}\n"]
    for name, value in msgspec.to_builtins(settings).items():
        # JSON's text is TOML's, but for one character
        said = f"{name} = {json.dumps(value, ensure_ascii=False)}".replace("\x7f", "\\u007f")
        unsaid = "# " if value == _DEFAULTS[name] else ""
        words = get_args(_FIELDS[name].type)[1].description
        lines.append(f"{unsaid + said:<28}  # {words}\n")
    return "".join(lines)


def read_settings(folder: Path) -> NodeConfig:
    """What was said to the node of this folder. `StoreError` names the line that cannot be."""
    path = folder / FILE_NAME
    with os_errors("reading", path):
        try:
            text = path.read_bytes().decode(errors="replace")
        except FileNotFoundError:
            return _older(folder)
    try:
        said = tomllib.loads(text)
        if (version := said.pop("version", VERSION)) != VERSION:
            raise ValueError(f"version = {version!r}, and this spikemesh reads {VERSION}; install a newer one")
        return NodeConfig().changed(said)
    except (ValueError, RecursionError) as error:
        raise StoreError(f"{path} cannot be used: {error}. Correct that line, or put a # before it.") from error


def write_settings(folder: Path, settings: NodeConfig) -> None:
    """Nothing is written where the file says the same already: it may have been edited, with comments."""
    path = folder / FILE_NAME
    if path.exists() and read_settings(folder) == settings:
        return
    make_folder(folder)
    write_file_atomic(path, to_toml(settings).encode())
    with os_errors("tidying", folder):
        for name in OLDER:
            (folder / name).unlink(missing_ok=True)


OLDER = ("buckets.json", "relay", "name")
"""Where earlier versions kept what was said."""


def _older(folder: Path) -> NodeConfig:
    """What they hold; they go when the settings are written for the first time."""
    said: dict[str, object] = {}
    for name in OLDER:
        path = folder / name
        with os_errors("reading", path):
            if not path.is_symlink() and not path.exists():
                continue
            text = path.read_bytes()
        try:
            said |= _checked(
                {"bucket": msgspec.json.decode(text)} if name == "buckets.json" else {name: text.decode().strip()}
            )
        except ValueError as error:
            raise StoreError(f"{path} is damaged ({error}). Remove it, and say that again when joining.") from error
    return NodeConfig().changed(said)
