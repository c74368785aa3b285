"""The dataset that a run names, and its validation set. `Genesis.dataset` holds both, compressed.

The admin can replace the files to train on (`Settings.dataset`), but never the validation set.

A *public* dataset is on the Hugging Face Hub, at URLs, or is Python's standard library. The run lists its files and
holds the validation text, unless reading the dataset needs a permission. If the founder's dataset is local, it is
*private*: each worker brings its own, and the run holds only hashes of the validation text.

docs/design/datasets.md has the reasons. Importing this module does not import numpy.
"""

from __future__ import annotations

import contextlib
import zlib
from functools import lru_cache
from typing import Annotated, Literal, TypeVar
from urllib.parse import urlsplit

import msgspec
from blake3 import blake3
from msgspec import Meta

from spikemesh.errors import DataError, InvalidData, MissingPackage, UnsupportedFormat, advise_upgrade
from spikemesh.lm.data.listing import Excluded, Folder, Hub, Listing, Web, check_shareable
from spikemesh.run.backups import read_original
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import VALIDATION, RunFolder
from spikemesh.swarm.codec.records import MAX_NAME_CHARS
from spikemesh.swarm.crdt import UNCHANGED, Genesis, Roster, Settings

STANDARD_LIBRARY: Literal["python-stdlib"] = "python-stdlib"

MAX_DECODED_BYTES = 64 << 20
MAX_VALIDATION_BYTES = 1 << 20
MAX_LISTED_PASSAGES = 1 << 16
"""Millions of tiny passages compress to a few kB, and would take gigabytes once they are decoded."""
MAX_LISTED_HOSTS = 3

DATASET_ERRORS = (DataError, InvalidData, MissingPackage)
"""What a node raises if it cannot use the dataset that a run names."""

T = TypeVar("T")


class RunDataset(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What a run says about its data.

    Attributes:
        source: The files that a worker trains on unless it brings its own. None if the dataset is private.
        num_text_bytes: The estimated size of their text.
        validation: The passages of the validation set. There are none here unless anybody can read the dataset.
        validation_hash: The hash of `encode_validation_set` of the passages, or empty if the run has none.
        excluded: The parts of documents from which the passages were taken, and which every worker leaves out.
        library_hash: Unused. The signed genesis of a run from before version 4 can have it.
        reader_version: The rules by which files become documents. See `is_legacy`.
    """

    source: Listing | Literal["python-stdlib"] | None = None
    num_text_bytes: Annotated[int, Meta(ge=1, le=1 << 60)] = 1
    validation: Annotated[tuple[bytes, ...], Meta(max_length=MAX_LISTED_PASSAGES)] = ()
    validation_hash: bytes = b""
    excluded: Annotated[tuple[Excluded, ...], Meta(max_length=MAX_LISTED_PASSAGES)] = ()
    library_hash: bytes = b""
    reader_version: Literal[1, 2] = 1

    @property
    def is_legacy(self) -> bool:
        """Whether files are read as in spikemesh 3.1, which kept CRLF and read only one column, for example.

        `excluded` has hashes of documents. If those were read in another way, workers would train on them.
        """
        return self.reader_version == 1 and bool(self.validation_hash)

    @property
    def name(self) -> str:
        """The dataset's name for messages. It is empty if the dataset is private."""
        if isinstance(self.source, Listing):
            return describe_origin(self.source)
        return "" if self.source is None else "Python's standard library"

    @property
    def hub_repo(self) -> str:
        """The dataset's `OWNER/NAME` on the Hugging Face Hub, or "" if it is elsewhere."""
        origin = self.source.origin if isinstance(self.source, Listing) else None
        return origin.repo if isinstance(origin, Hub) else ""


class ReplacedDataset(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The fields of `RunDataset` that a decision replaces."""

    source: Listing
    num_text_bytes: Annotated[int, Meta(ge=1, le=1 << 60)]


def encode_replaced_dataset(dataset: ReplacedDataset) -> bytes:
    """Return the value of `Settings.dataset`. Raise `InvalidData` if workers would refuse it."""
    data = zlib.compress(msgspec.msgpack.encode(dataset))
    _decode_replaced_dataset(data)
    return data


def encode_run_dataset(dataset: RunDataset) -> bytes:
    """Return the value of `Genesis.dataset`. Raise `InvalidData` if workers would refuse it."""
    data = zlib.compress(msgspec.msgpack.encode(dataset))
    decode_run_dataset(data)
    return data


def read_run_dataset(genesis: Genesis, settings: Settings = UNCHANGED) -> RunDataset:
    """Return the dataset of a run with these settings. Without them, return its first.

    Raises:
        InvalidData: If its description is malformed, or names local files.
    """
    dataset = decode_run_dataset(genesis.dataset)
    if settings.dataset is None:
        return dataset
    new = _decode_replaced_dataset(settings.dataset)
    return msgspec.structs.replace(dataset, source=new.source, num_text_bytes=new.num_text_bytes)


def has_legacy_reader(genesis: Genesis) -> bool:
    """Return `RunDataset.is_legacy`. Whoever opens the dataset reports a malformed one."""
    with contextlib.suppress(InvalidData):
        return decode_run_dataset(genesis.dataset).is_legacy
    return False


def list_dataset_names(roster: Roster) -> list[str]:
    """Return `RunDataset.name` of each dataset of a run and of the runs that it continues, oldest first."""
    genesis = roster.genesis
    names = list(genesis.ancestry.datasets) if genesis.ancestry else []
    for settings in (UNCHANGED, *(steering.changes for _, steering in roster.steerings)):
        with contextlib.suppress(InvalidData):  # No worker has trained on such a dataset.
            names.append(read_run_dataset(genesis, settings).name[:MAX_NAME_CHARS])
    return list(dict.fromkeys(names))


def _decode(data: bytes, kind: type[T]) -> T:
    try:
        # A description that exceeds the limit is cut off, and so fails to decode.
        decompressed = zlib.decompressobj().decompress(data, MAX_DECODED_BYTES)
        return msgspec.msgpack.decode(decompressed, type=kind)
    except msgspec.ValidationError as error:  # For example, a new field or a new kind of origin.
        raise UnsupportedFormat(
            f"cannot read the run's dataset: {error!s:.200}", hint=advise_upgrade(may_be_earlier=True)
        ) from error
    except (zlib.error, msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise InvalidData(f"the description of the run's dataset is malformed: {error}") from error


@lru_cache(2)
def _decode_replaced_dataset(data: bytes) -> ReplacedDataset:
    dataset = _decode(data, ReplacedDataset)
    check_shareable(dataset.source)
    return dataset


@lru_cache(1)
def decode_run_dataset(data: bytes) -> RunDataset:
    """Decode the value of `Genesis.dataset`, or raise `InvalidData`."""
    if not data:
        return RunDataset()
    dataset = _decode(data, RunDataset)
    if isinstance(dataset.source, Listing):
        check_shareable(dataset.source)
    if not all(dataset.validation) or sum(map(len, dataset.validation)) > MAX_VALIDATION_BYTES:
        raise InvalidData(f"the run's validation set has an empty passage, or more than {MAX_VALIDATION_BYTES:,} bytes")
    return dataset


def list_guest_options(dataset: RunDataset, config: NodeConfig) -> list[str]:
    """Return the options of `spikemesh join` that the run's dataset requires of a new worker.

    Finding out whether a server is private or needs a login takes requests, so this follows `config`, the options of a
    node that reads the dataset. A permission that this kind of dataset cannot need is not passed on.
    """
    if dataset.source is None:
        return ["--data", "YOUR_TEXT"]
    if dataset.hub_repo:
        return ["--set", f"hub-token-for={dataset.hub_repo}"] if config.hub_token_for == dataset.hub_repo else []
    if not isinstance(dataset.source, Listing):
        return []
    is_unencrypted = any(urlsplit(file.name).scheme == "http" for file in dataset.source.train)
    return ["--allow-private-addresses"] if is_unencrypted or config.allow_private_addresses else []


def encode_validation_set(passages: list[bytes]) -> bytes:
    """Return the content of the file in which the founder's node keeps a private validation set."""
    return msgspec.msgpack.encode(passages)


def read_validation_set(genesis: Genesis, folder: RunFolder) -> list[bytes] | None:
    """Return the passages of a run's validation set. Each is to be scored as a document of its own.

    The result is None if the run has none, or if it is private and the node in `folder` has no copy of it.
    """
    dataset = read_run_dataset(genesis)
    if dataset.validation:
        return list(dataset.validation)
    data = read_original(folder.path / VALIDATION)
    if data is None or blake3(data).digest() != dataset.validation_hash:
        return None
    try:
        return msgspec.msgpack.decode(data, type=list[bytes])
    except msgspec.MsgspecError as error:
        raise InvalidData(f"{folder.path / VALIDATION} is not a validation set: {error}") from error


def describe_origin(listing: Listing) -> str:
    """Return where a dataset's files are, such as `hf:OWNER/NAME` or the hosts of its URLs."""
    match listing.origin:
        case Hub(repo):
            return f"hf:{repo}"
        case Folder(path):
            return path
        case Web():
            hosts = list(dict.fromkeys(urlsplit(file.name).netloc for file in listing.train))
            others = " and other hosts" if len(hosts) > MAX_LISTED_HOSTS else ""
            return f"the dataset at {', '.join(hosts[:MAX_LISTED_HOSTS])}{others}"
