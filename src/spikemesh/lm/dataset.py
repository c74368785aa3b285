"""The dataset that a run names, and its validation set. `Genesis.dataset` holds both, compressed.

A *public* dataset is on the Hugging Face Hub, at URLs, or is Python's standard library. The run lists its files and
holds the validation text. If the founder's dataset is local, it is *private*: each worker brings its own, and the run
holds only hashes of the validation text.

docs/design/datasets.md has the reasons. Importing this module does not import numpy.
"""

from __future__ import annotations

import zlib
from functools import lru_cache
from typing import Annotated, Literal
from urllib.parse import urlsplit

import msgspec
from blake3 import blake3
from msgspec import Meta

from spikemesh.errors import InvalidData, UnsupportedFormat, advise_upgrade
from spikemesh.lm.data.listing import Excluded, Folder, Hub, Listing, Web, check_shareable
from spikemesh.run.backups import read_original
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import VALIDATION, RunFolder
from spikemesh.swarm.crdt import Genesis

STANDARD_LIBRARY: Literal["python-stdlib"] = "python-stdlib"

MAX_DECODED_BYTES = 64 << 20
MAX_VALIDATION_BYTES = 1 << 20
MAX_LISTED_HOSTS = 3


class RunDataset(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What a run says about its data.

    Attributes:
        source: The files that a worker trains on unless it brings its own. None if the dataset is private.
        num_text_bytes: The estimated size of their text.
        validation: The passages of the validation set. There are none here if the dataset is private.
        validation_hash: The hash of `encode_validation_set` of the passages, or empty if the run has none.
        excluded: The parts of documents from which the passages were taken, and which every worker leaves out.
    """

    source: Listing | Literal["python-stdlib"] | None = None
    num_text_bytes: Annotated[int, Meta(ge=1, le=1 << 60)] = 1
    validation: tuple[bytes, ...] = ()
    validation_hash: bytes = b""
    excluded: tuple[Excluded, ...] = ()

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


def encode_run_dataset(dataset: RunDataset) -> bytes:
    """Return the value of `Genesis.dataset`. Raise `InvalidData` if workers would refuse it."""
    data = zlib.compress(msgspec.msgpack.encode(dataset))
    _decode_run_dataset(data)
    return data


def read_run_dataset(genesis: Genesis) -> RunDataset:
    """Return the dataset of a run of the spiking model.

    Raises:
        InvalidData: If its description is malformed, or names local files.
    """
    return _decode_run_dataset(genesis.dataset) if genesis.dataset else RunDataset()


@lru_cache(1)
def _decode_run_dataset(data: bytes) -> RunDataset:
    try:
        # A description that exceeds the limit is cut off, and so fails to decode.
        decompressed = zlib.decompressobj().decompress(data, MAX_DECODED_BYTES)
        dataset = msgspec.msgpack.decode(decompressed, type=RunDataset)
    except msgspec.ValidationError as error:  # For example, a new field or a new kind of origin.
        raise UnsupportedFormat(f"cannot read the run's dataset: {error!s:.200}", hint=advise_upgrade()) from error
    except (zlib.error, msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise InvalidData(f"the description of the run's dataset is malformed: {error}") from error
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
        return ["--hub-token-for", dataset.hub_repo] if config.hub_token_for == dataset.hub_repo else []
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
