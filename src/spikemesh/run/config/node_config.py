"""A node's saved options, stored as `config.toml` in its folder.

`spikemesh config --set` and `spikemesh join --set` change any field of `NodeConfig`, and `join` has flags for the
common ones. A value stays in effect until it is changed or reset. Default values appear in the file as comments.
Only the node's owner chooses these values. Nothing from a ticket, a page or a run becomes one.
"""

from __future__ import annotations

import codecs
import difflib
import os
import re
import tomllib
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any, Literal, get_args
from urllib.parse import quote, unquote_to_bytes

import msgspec
import tomli_w
from msgspec import Meta, field

from spikemesh.errors import DataError, StoreError, TransportError, check_format
from spikemesh.run.config.link import FAST_LINK, HOME_LINK, Link, check_monthly_gb, parse_link
from spikemesh.run.config.parsing import (
    check_bind,
    check_name,
    check_seed,
    normalize_bucket_url,
    normalize_bucket_urls,
    parse_duration,
)
from spikemesh.swarm.clock import NICENESS
from spikemesh.swarm.transport.rate_limit import check_max_mbit
from spikemesh.utils.addresses import check_relay
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.hub import REPO_ID, format_location, is_remote_dataset
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.files.text import decode_text, find_bom_encoding
from spikemesh.utils.system.files import read_file
from spikemesh.utils.typed_values import format_hours, parse_hours, read_value
from spikemesh.utils.units import quote_path

VERSION = 2
FILE_NAME = "config.toml"
HEADER = """\
# Saved options of this node. They apply at every start until you change them.
# Lines that start with # show the default value. spikemesh rewrites this file when it changes an option.
"""

PERMISSION_OPTIONS = ("allow-private-addresses", "hub-token-for", "own-hub-dataset")
"""The options that allow more of the run's dataset than a run may ask by itself."""

MAX_KEEP_GB = 1e6
"""A sanity limit, far above the size of any disk."""

MAX_NICENESS = 19
"""The highest nice value that the operating system allows."""

_ENTRY = re.compile(r"""^[ \t]*([\w-]+)[ \t]*=.*(\n[ \t]*["'\]].*)*""", re.MULTILINE)
"""Matches an option in `config.toml`, even one with a syntax error, and the further lines of a list."""

Seed = Annotated[int, Meta(ge=0)]


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True, rename="kebab"):
    """The options that control how a node takes part in a run. An empty string means "not set"."""

    data: Annotated[str, Meta(description="dataset to train on; default: the run's, if it has one")] = ""
    column: Annotated[str, Meta(description="column of a table that holds the text")] = "text"
    accept_data: Annotated[bool, Meta(description="true: skip the text in `data` that is not UTF-8")] = False
    allow_private_addresses: Annotated[bool, Meta(description="true: data and relays may be in your network")] = False
    hub_token_for: Annotated[str, Meta(description="Hub dataset for which your Hugging Face token may be used")] = ""
    own_hub_dataset: Annotated[str, Meta(description="the same, but not passed on to volunteers; set by init")] = ""
    eval_data: Annotated[str, Meta(description="private text for screening updates; default: the dataset")] = ""
    seed: Annotated[Seed | None, Meta(description="seed for the batch order; default: from the node's key")] = None
    train: Annotated[bool, Meta(description="false: only store and forward the updates of others")] = True
    threads: Annotated[int, Meta(description="CPU threads for training; 0 lets torch decide", ge=0)] = 0
    device: Annotated[str, Meta(description="auto, cpu, cuda, cuda:N, xpu or mps")] = "auto"
    precision: Annotated[Literal["auto", "fp32", "bf16", "fp16"], Meta(description="auto, fp32, bf16 or fp16")] = "auto"
    micro_batch: Annotated[int, Meta(description="sequences per forward pass; 0: as many as fit", ge=0, le=1 << 16)] = 0
    hours: Annotated[str, Meta(description="local hours to train in, such as 22-7; default: always")] = ""
    max_load: Annotated[int, Meta(description="percentage of the time in which it trains", ge=10, le=100)] = 100
    yield_gpu: Annotated[bool, Meta(description="false: keep training while a game uses the GPU")] = True
    only_idle: Annotated[bool, Meta(description="true: also yield to programs that use the CPU")] = False
    pause_on_battery: Annotated[bool | None, Meta(description="default: true, except in the Python API")] = None
    pause_on_harm: Annotated[bool, Meta(description="false: keep training a diverged or forged model")] = True
    nice: Annotated[int, Meta(description="nice value of the work on the CPU", ge=0, le=MAX_NICENESS)] = NICENESS
    duration: Annotated[str, Meta(description="stop this long after each start, such as 2h")] = field(
        default="", name="for"
    )
    bind: Annotated[str, Meta(description="ip:port to listen on; port 0 picks a free port")] = "0.0.0.0:0"
    bucket: Annotated[tuple[str, ...], Meta(description="shared folders or URLs to exchange updates through")] = ()
    relay: Annotated[str, Meta(description="public, none, or URLs with commas; default: the ticket's")] = ""
    max_mbit: Annotated[float, Meta(description="upload limit in Mbit/s; 0 is unlimited", ge=0)] = 0.0
    link: Annotated[str, Meta(description="an aggregator's Mbit/s; default: 100/20, more without relays")] = ""
    monthly_gb: Annotated[float | None, Meta(description="GB per month; 0 is unlimited; default: as announced")] = None
    name: Annotated[str, Meta(description="name that other volunteers see")] = ""
    keep_gb: Annotated[float, Meta(description="disk budget for updates, in GB", ge=0, le=MAX_KEEP_GB)] = 4.0
    restore_gb: Annotated[float, Meta(description="disk budget for restore points, in GB", ge=0, le=MAX_KEEP_GB)] = 6.0
    dashboard: Annotated[bool, Meta(description="false: `join` serves no dashboard")] = True
    tensorboard: Annotated[str, Meta(description="folder to write TensorBoard logs to")] = ""
    wandb: Annotated[str, Meta(description="project of Weights & Biases to log to", pattern=r"^[^/\\#?%:]{0,128}$")] = (
        ""
    )

    def with_options(self, options: Mapping[str, object]) -> NodeConfig:
        """Return a copy with `options` applied. New buckets are added to the existing ones.

        Args:
            options: Values by their name in `config.toml`, such as `{"max-mbit": 5}`.

        Raises:
            ValueError: If an option is unknown or its value is invalid.
        """
        values = msgspec.to_builtins(self) | _validate_options(options)
        return msgspec.convert(values | {"bucket": [*dict.fromkeys((*self.bucket, *values["bucket"]))]}, NodeConfig)

    def choose_link(self, *, has_relays: bool) -> Link:
        """Return the limits that an aggregator assumes. One without a relay is a server, or in its guests' network."""
        link = HOME_LINK if has_relays else FAST_LINK
        if self.link:
            link = parse_link(self.link)
        upload_mbit = min(link.upload_mbit, self.max_mbit or link.upload_mbit)
        return Link(link.download_mbit, upload_mbit, self.monthly_gb or 0.0)

    def without_option(self, name: str) -> NodeConfig:
        """Return a copy with one option reset to its default.

        Args:
            name: An option's name. To remove one bucket and keep the others, pass `bucket=URL`.

        Raises:
            ValueError: If the option is unknown or has its default value, or if `URL` is not one of the saved buckets.
        """
        name, _, value = name.partition("=")
        values = msgspec.to_builtins(self)
        _validate_options({name: _DEFAULTS.get(name)})
        if value and name != "bucket":
            raise ValueError(f"cannot reset {name}={value}: only a bucket takes a value. Pass just {name}")
        if values[name] == _DEFAULTS[name]:
            raise ValueError(f"cannot reset {name}: it is not set")
        remaining = _DEFAULTS[name]
        if value:
            removed = os.path.normpath(normalize_bucket_url(value))
            remaining = tuple(url for url in self.bucket if os.path.normpath(url) != removed)
            if remaining == self.bucket:
                raise ValueError(f"cannot reset bucket={value}: it is not set. The buckets are {', '.join(remaining)}")
        return msgspec.convert(values | {name: remaining}, NodeConfig)


_FIELDS = {info.encode_name: info for info in msgspec.structs.fields(NodeConfig)}
_DEFAULTS: dict[str, Any] = msgspec.to_builtins(NodeConfig())
DESCRIPTIONS: dict[str, str] = {name: get_args(info.type)[1].description for name, info in _FIELDS.items()}


def get_changed_options(config: NodeConfig) -> dict[str, object]:
    """Return the options that differ from their defaults, by their name in `config.toml`."""
    return {name: value for name, value in msgspec.to_builtins(config).items() if value != _DEFAULTS[name]}


def _check_absolute(location: str) -> None:
    if "://" not in location and not Path(location).is_absolute():
        raise ValueError("expected an absolute path, because the node may be started from any directory")


def _check_dataset(location: str) -> None:
    if not is_remote_dataset(location):
        _check_absolute(location)


def check_device_name(name: str) -> None:
    if not re.fullmatch(r"auto|cpu|mps|xpu|cuda(:[0-9]{1,2})?", name):
        raise ValueError(
            "expected auto, cpu, cuda, xpu, mps, or one card such as cuda:1. To use several cards, join once for "
            "each, with another --folder"
        )


def _check_repo_id(repo: str) -> None:
    if not REPO_ID.fullmatch(repo):
        raise ValueError("expected the name of a dataset on the Hugging Face Hub, as OWNER/NAME")


def _check_buckets(urls: tuple[str, ...]) -> None:
    for url in urls:
        _check_absolute(url)
    normalize_bucket_urls(urls)


_VALIDATORS: Mapping[str, Callable[[Any], object]] = {
    "data": _check_dataset,
    "eval-data": _check_dataset,
    "hub-token-for": _check_repo_id,
    "own-hub-dataset": _check_repo_id,
    "seed": check_seed,
    "device": check_device_name,
    "for": parse_duration,
    "bind": check_bind,
    "bucket": _check_buckets,
    "relay": check_relay,
    "max-mbit": check_max_mbit,
    "link": parse_link,
    "monthly-gb": check_monthly_gb,
    "name": check_name,
    "tensorboard": _check_absolute,
}
"""Checks that go beyond an option's type. They are skipped for its default value."""


_WORDS: Mapping[str, Mapping[str, object]] = {
    "hours": {"always": "", "": ""},
    "max-mbit": dict.fromkeys(("no limit", "none", "unlimited"), 0.0),
    "monthly-gb": dict.fromkeys(("no limit", "none", "unlimited"), 0.0) | {"": None},
    "device": {name: name for name in ("auto", "cpu", "cuda", "xpu", "mps")},
}
"""The words that people type for a value of these options, in lowercase."""


def check_option(name: str, value: object) -> object:
    """Return the value of the option with this name in `config.toml`, given what the user has typed for it.

    Raises:
        ValueError: If the value is invalid.
    """
    if isinstance(value, str):
        value = _WORDS.get(name, {}).get(value.strip().lower(), value)
    converted = msgspec.convert(read_value(name, value, _FIELDS[name].type), _FIELDS[name].type)
    if name == "hours" and converted:
        return format_hours(parse_hours(converted))  # The user then sees how they were read.
    if name in _VALIDATORS and converted != _DEFAULTS[name]:
        _VALIDATORS[name](converted)
    return converted


def _validate_options(options: Mapping[str, object]) -> dict[str, Any]:
    values = {}
    for name, value in options.items():
        if name not in _FIELDS:
            raise ValueError(f"unknown option {name!r}; expected one of {', '.join(_FIELDS)}")
        try:
            values[name] = check_option(name, value)
        except ValueError as error:
            may_hold_secret = name in ("bucket", "relay") and any(mark in str(value) for mark in "@?")
            entry = name if may_hold_secret else f"{name} = {value!r:.80}"
            raise ValueError(f"{entry}: {error}") from error
    return values


def is_option(name: str) -> bool:
    """Return whether `config.toml` has an option of this name."""
    return name in _FIELDS


def parse_options(assignments: Iterable[str]) -> dict[str, Any]:
    """Convert texts such as `keep-gb=1` to valid options for `with_options`. Paths become absolute.

    Raises:
        ValueError: If an option is unknown or its value is invalid.
    """
    options: dict[str, Any] = {}
    for assignment in assignments:
        name, _, text = assignment.partition("=")
        name = name.replace("_", "-")  # The `--set` of a preset has underscores.
        if name not in _FIELDS:
            guess = "".join(f" Did you mean {match}?" for match in difflib.get_close_matches(name, _FIELDS, n=1))
            raise ValueError(f"expected NAME=VALUE, with a name that `spikemesh config --help` lists.{guess}")
        if not text:
            raise ValueError(f"expected {name}=VALUE")
        if name in ("data", "eval-data"):
            options[name] = encode_dataset(text)
        elif name == "tensorboard":
            options[name] = encode_path(Path(text))
        elif name == "bucket":
            options[name] = (*options.get(name, ()), normalize_bucket_url(text))
        else:
            options[name] = text
    return _validate_options(options)


def encode_path(path: Path) -> str:
    """Convert a path to an absolute string for TOML. A path that is not valid UTF-8 becomes a file:// URL."""
    path = path.absolute()
    try:
        str(path).encode()
    except UnicodeEncodeError:
        return "file://" + quote(os.fsencode(path))
    return str(path)


def encode_dataset(location: str | Path) -> str:
    """Like `encode_path`, but leave the name of a Hub dataset and URLs as they are."""
    if location == "":  # As a path, this would be the current folder.
        raise DataError("the dataset path is empty. Specify a text file or a folder.")
    return format_location(location) if is_remote_dataset(location) else encode_path(Path(location))


def decode_dataset(text: str) -> str | Path:
    """Convert the result of `encode_dataset` back."""
    return text if is_remote_dataset(text) else decode_path(text)


def decode_path(text: str) -> Path:
    """Convert the result of `encode_path` back to a path."""
    if text.startswith("file://"):
        return Path(os.fsdecode(unquote_to_bytes(text.removeprefix("file://"))))
    return Path(text)


def to_toml(config: NodeConfig) -> str:
    """Render the contents of `config.toml`, with a comment per option and with default values commented out."""
    lines = [HEADER, f"version = {VERSION}\n"]
    for name, value in msgspec.to_builtins(config).items():
        entry = f"{name} =" if value is None else tomli_w.dumps({name: value}).rstrip()
        prefix = "# " if value == _DEFAULTS[name] else ""
        lines.append(f"{prefix + entry:<28}  # {DESCRIPTIONS[name]}\n")
    return "".join(lines)


def read_node_config(folder: Path, is_needed: Callable[[str], bool] = lambda name: True) -> NodeConfig:
    """Read and validate `config.toml` in a node's folder. A folder without that file has the default options.

    Args:
        is_needed: Returns whether to read the option with this name. The others get their default values, so a command
            that helps with a broken node is not stopped by a mistake in an option that it does not use.

    Raises:
        StoreError: If the file is invalid. The message names the offending line or option.
    """
    path = folder / FILE_NAME
    with os_errors("reading", path):
        if not path.exists():
            return NodeConfig()
        data = read_file(path).removeprefix(codecs.BOM_UTF8)

    def blank_unless_needed(entry: re.Match[str]) -> str:
        if entry[1] == "version" or is_needed(entry[1]):
            return entry[0]
        return "\n" * entry[0].count("\n")  # An error must still name the right line.

    try:
        text = decode_text(data) if find_bom_encoding(data) else data.decode(errors="surrogateescape")
        needed = _ENTRY.sub(blank_unless_needed, text)
        options = tomllib.loads(decode_text(needed.encode(errors="surrogateescape")))
        version = options.pop("version", VERSION)
        if not isinstance(version, int):
            raise ValueError(f"expected version = {VERSION}, got {version!r:.80}")
        if version == 1:
            options = _migrate_from_version_1(options)
            version = VERSION
        check_format(path, version, VERSION, StoreError)
        return NodeConfig().with_options(options)
    except (ValueError, RecursionError, TransportError) as error:  # The last is for a bucket of an unknown kind.
        problem = "it is nested too deeply" if isinstance(error, RecursionError) else error
        hint = f"Correct that line, or reset the option with `spikemesh config {quote_path(folder)} --unset NAME`."
        raise StoreError(f"{path} is invalid: {problem}", hint=hint) from error


def _migrate_from_version_1(options: dict[str, Any]) -> dict[str, Any]:
    """Keep the meaning of hours such as "9-5", which always were on a clock of 24 hours."""
    hours = options.get("hours")
    if not isinstance(hours, str) or not re.fullmatch("[0-9:,-]+", hours):
        return options

    def add_half(time: re.Match[str]) -> str:
        hour = int(time[1])
        return time[0] + ("am" if 1 <= hour < 12 else "pm" if hour == 12 else "")

    return options | {"hours": re.sub("([0-9]{1,2})(:[0-9]{2})?", add_half, hours)}


def write_node_config(folder: Path, config: NodeConfig) -> None:
    """Write `config.toml`. A file that already has these values is left alone, which keeps the user's comments."""
    path = folder / FILE_NAME
    if not path.is_file() or read_node_config(folder) != config:
        write_file_atomic(path, to_toml(config).encode())
