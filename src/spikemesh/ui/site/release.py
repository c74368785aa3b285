"""Read a release of spikemesh from a URL or a folder, and check its hashes.

A release has one archive per system, with the wheel, uv and `install.py`. Its index lists their hashes.
`installer/build.py` makes a release, and the installer of each site has a copy of one.
"""

from __future__ import annotations

import hashlib
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from spikemesh import __version__
from spikemesh.errors import DataError, InvalidData
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.http import Client, PrivateAddress
from spikemesh.utils.retry import Retrier
from spikemesh.utils.system.install import RECORD, RELEASE_INDEX, check_url

PART_BYTES = 8_000_000
"""An archive is stored in parts, because free hosts limit the size of a file."""
MAX_PARTS = 16
SOURCE_HINT = "Pass the URL or the folder of a release (--wheels). In a clone, `make wheel release` builds one in dist."

System = Literal["Windows-AMD64", "Linux-x86_64", "Linux-aarch64", "Darwin-arm64"]
"""What the scripts find out about a user's machine."""
Word = Annotated[str, Meta(pattern=r"\A[A-Za-z0-9][A-Za-z0-9_.+-]{0,200}\Z")]
"""Text that is safe in a script."""


class Archive(msgspec.Struct, frozen=True):
    sha256: Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]
    num_parts: Annotated[int, Meta(ge=1, le=MAX_PARTS)]

    @property
    def part_names(self) -> list[str]:
        """The names change with the content, so that a host's cache cannot serve an old part."""
        return [f"{self.sha256[:16]}-{number}.bin" for number in range(self.num_parts)]


class Build(msgspec.Struct, frozen=True):
    """One system's archive, with the name of its wheel and the version of Python for that."""

    archive: Archive
    wheel: Word
    python: Word


class Index(msgspec.Struct, frozen=True):
    version: Word
    builds: Annotated[dict[System, Build], Meta(min_length=1)]
    pins: dict[Word, Word]
    """The tested version of each other package."""


@dataclass(frozen=True)
class Release:
    """A release in memory. `parts` has the content of each file, by its name."""

    index: Index
    parts: dict[str, bytes]


class Origin(msgspec.Struct, frozen=True):
    """Where a release is, and what it must hold. `url` may also be a folder."""

    url: str
    index: Index


def find_installed_origin() -> Origin | None:
    """Return the release from which the installer has installed this spikemesh, with the hashes that it had then."""
    try:
        return msgspec.json.decode(Path(sys.prefix, RECORD).read_bytes(), type=Origin)
    except (OSError, msgspec.DecodeError):
        return None


def read_origin(location: str) -> Origin:
    """Read the index at a URL or in a folder.

    Raises:
        ValueError: If the URL does not use HTTPS.
        SpikemeshError: If there is no valid index.
    """
    data = _read_file(location, RELEASE_INDEX)
    try:
        return Origin(location, msgspec.json.decode(data, type=Index))
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise InvalidData(f"{RELEASE_INDEX} in {location} is invalid: {error}", hint=SOURCE_HINT) from error


def fetch_release(origin: Origin) -> Release:
    """Read all archives. Raise `SpikemeshError` if one is missing or wrong, or if they are of another version."""
    index = origin.index
    if index.version != __version__:
        raise InvalidData(f"{origin.url} has spikemesh {index.version}, but this is {__version__}.", hint=SOURCE_HINT)
    all_parts = {}
    for system, build in index.builds.items():
        parts = {name: _read_file(origin.url, name) for name in build.archive.part_names}
        if hashlib.sha256(b"".join(parts.values())).hexdigest() != build.archive.sha256:
            raise InvalidData(f"the archive for {system} in {origin.url} has the wrong SHA-256.", hint=SOURCE_HINT)
        all_parts.update(parts)
    return Release(index, all_parts)


def _read_file(location: str, name: str) -> bytes:
    """Return at most the size of a part, which no valid file exceeds."""
    if "://" not in location:
        path = Path(location, name)
        with os_errors("reading", path):
            if not path.is_file():
                raise DataError(f"{location} has no {name}.", hint=SOURCE_HINT)
            with path.open("rb") as file:
                return file.read(PART_BYTES)
    url = f"{check_url(location)}/{name}"

    def download() -> bytes:
        with Client(trusted_url=url).get(url, {}, PART_BYTES) as response:
            return response.read(PART_BYTES)

    try:
        return Retrier.for_waiting_user().call(download)
    except PrivateAddress:
        raise DataError(f"{url} redirects to a private address, or to one without HTTPS.", hint=SOURCE_HINT) from None
    except DataError as error:
        raise DataError(f"cannot download {url}: {error.problem}", hint=SOURCE_HINT) from error
