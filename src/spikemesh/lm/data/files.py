"""Read byte ranges of a dataset's files, wherever they are. Check them against their pins, and wait out outages."""

from __future__ import annotations

import hashlib
import io
import math
import os
import random
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import IO, Any, TypeVar
from urllib.parse import quote

from spikemesh.errors import DataError, DataUnavailable, MissingPackage
from spikemesh.lm.data.listing import ETAG_PIN, HASH_PIN, DataFile, Folder, Hub, Listing, Web
from spikemesh.utils.files.downloads import DATASET_DOWNLOADS
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.http import (
    BlockedBySettings,
    Client,
    FileMissing,
    Forbidden,
    PrivateAddress,
    RateLimited,
    Response,
    Unreadable,
)
from spikemesh.utils.retry import Retrier, Stopped

Result = TypeVar("Result")

NUM_PROBES = 3
"""A missing file counts as gone if one of this many other files can be read. Otherwise there is an outage."""
MAX_FILE_FAILURES = 16
"""A file counts as missing once it has failed this often while others could be read, which takes about four minutes."""

DOWNLOAD_BLOCK_BYTES = 1 << 20
RECEIVE_BYTES = 64 << 10


def get_hub_url() -> str:
    """Return the address of the Hub. The user may choose a mirror, as for `huggingface_hub`, but a run cannot."""
    return os.environ.get("HF_ENDPOINT", "https://huggingface.co").rstrip("/")


class ReadLimitReached(Stopped):
    """The next read would exceed `DatasetFiles.max_read_bytes`."""


class RangeFile(io.RawIOBase):
    """A file object of `num_bytes` that passes each read on to `read_range(offset, num_bytes)`, without a buffer."""

    def __init__(self, read_range: Callable[[int, int], bytes], num_bytes: int) -> None:
        self._read_range = read_range
        self._position = 0
        self.num_bytes = num_bytes

    def read_at(self, offset: int, num_bytes: int) -> bytes:
        """Read a range without moving the position. The result is shorter if the file ends before."""
        num_bytes = min(num_bytes, self.num_bytes - offset)
        return self._read_range(offset, num_bytes) if num_bytes > 0 else b""

    def readinto(self, buffer: Any) -> int:
        data = self.read_at(self._position, len(buffer))
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        position = offset + {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self.num_bytes}[whence]
        if position < 0:
            raise ValueError("cannot seek before the start of the file")
        self._position = position
        return position

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True


@dataclass(frozen=True, kw_only=True)
class Permissions:
    """What the user allows for reading a dataset that somebody else has chosen.

    Attributes:
        private_addresses: Whether files may come from private addresses, or over HTTP without encryption.
        hub_repo: The repository for which the user's token may be sent to the Hub. With a token for any repository, a
            run could have its workers train on their own private datasets.
    """

    private_addresses: bool = False
    hub_repo: str = ""

    @classmethod
    def for_own(cls, listing: Listing) -> Permissions:
        """Return the permissions for a dataset that the user has chosen."""
        return cls(private_addresses=True, hub_repo=listing.origin.repo if isinstance(listing.origin, Hub) else "")


class DatasetFiles:
    """Opens the files of a listing.

    Args:
        retrier: Decides for how long an outage is waited out.

    Attributes:
        num_read_bytes: The size of all ranges that were read.
        max_read_bytes: A limit for that, which the caller may set.
    """

    def __init__(self, listing: Listing, retrier: Retrier, permissions: Permissions) -> None:
        self.listing = listing
        self.retrier = retrier
        self.num_read_bytes = 0
        self.max_read_bytes = math.inf
        hub_url = ""
        token = None
        if isinstance(listing.origin, Hub):
            hub_url = get_hub_url()
            if listing.origin.repo == permissions.hub_repo:
                token = read_hub_token("logging in to the Hugging Face Hub")
        self._has_token = bool(token)
        self._client = Client(allows_private=permissions.private_addresses, trusted_url=hub_url, token=token)

    def check_allowed(self, *, needs_answer: bool = False) -> None:
        """Ask for one byte, and raise `PrivateAddress` or `Forbidden` if the permissions do not suffice.

        `BlockedBySettings` is raised too. Other failures may be temporary, and are ignored once the retrier gives up.
        With `needs_answer`, an outage raises `DataUnavailable`.
        """
        try:
            self.retrier.call(partial(self._read, self.listing.train[0], 0, 1))
        except (PrivateAddress, BlockedBySettings, Forbidden):
            raise
        except DataError as error:
            if needs_answer and isinstance(error, DataUnavailable):
                raise

    @contextmanager
    def open(self, file: DataFile, scratch_folder: Path | None) -> Iterator[RangeFile]:
        """Open a file. If it is pinned by its hash, download it into a temporary file first.

        Opening and reading raise `Unreadable` if the file is gone or has changed, `DataUnavailable` if the retrier
        gives up, and `Stopped` if it is stopped.
        """
        if not HASH_PIN.fullmatch(file.pin):
            yield RangeFile(partial(self._read_patiently, file), file.num_bytes)
            return
        self._check_limit(file.num_bytes)
        scratch_folder = scratch_folder or Path(tempfile.gettempdir())
        with os_errors("writing to", scratch_folder), tempfile.TemporaryFile(dir=scratch_folder) as copy:
            self._call_patiently(partial(self._download, file, copy), probe_offset=0)
            yield RangeFile(partial(_read_from, copy), file.num_bytes)

    def _check_limit(self, num_bytes: int) -> None:
        if self.num_read_bytes + num_bytes > self.max_read_bytes:
            raise ReadLimitReached

    def _read_patiently(self, file: DataFile, offset: int, num_bytes: int) -> bytes:
        self._check_limit(num_bytes)
        data = self._call_patiently(partial(self._read, file, offset, num_bytes), probe_offset=offset + num_bytes - 1)
        self.num_read_bytes += len(data)
        return data

    def _call_patiently(self, read: Callable[[], Result], *, probe_offset: int) -> Result:
        """Repeat `read` through any outage. A missing file is no proof of damage: its drive may be unplugged.

        Args:
            probe_offset: Where to read other files after a failure. A cache in front of a server that is down may
                still have their starts.
        """
        num_failures = 0

        def attempt() -> Result:
            nonlocal num_failures
            try:
                return read()
            except RateLimited:  # It says nothing about the file, and the server wants no probes either.
                raise
            except (FileMissing, DataUnavailable) as error:
                num_probes = NUM_PROBES if isinstance(error, FileMissing) else 1  # Each may have to time out.
                others = random.sample(self.listing.train, min(num_probes, len(self.listing.train)))
                is_server_up = any(self._can_read(other, probe_offset) for other in others)
                num_failures += is_server_up
                is_missing = isinstance(error, FileMissing) or num_failures >= MAX_FILE_FAILURES
                if not (is_server_up and is_missing):
                    raise DataUnavailable(error.problem, hint=error.hint) from error
            try:
                return read()  # An outage may have ended just now. If not, the file is gone.
            except DataUnavailable as error:
                if isinstance(error, RateLimited) or num_failures < MAX_FILE_FAILURES:
                    raise
                raise FileMissing(error.problem) from error

        return self.retrier.call(attempt)

    def _can_read(self, file: DataFile, offset: int) -> bool:
        try:
            self._read(file, min(offset, max(0, file.num_bytes - 1)), 1)
        except RateLimited:
            raise
        except (FileMissing, DataUnavailable):
            return False
        except Unreadable:  # The file has changed, but its server works.
            return True
        return True

    def _read(self, file: DataFile, offset: int, num_bytes: int) -> bytes:
        match self.listing.origin:
            case Folder(path):
                return _read_local(Path(path, file.name), offset, num_bytes)
            case Web():
                return self._request(file.name, file, offset, num_bytes)
            case Hub(repo, commit):
                url = f"{get_hub_url()}/datasets/{repo}/resolve/{commit}/{quote(file.name)}"
                try:
                    return self._request(url, file, offset, num_bytes)
                except Forbidden as error:
                    hint = (
                        "Get access on the dataset's page, and set HF_TOKEN or run `hf auth login`. If you trust the "
                        f"run's admin with this dataset, allow the use of your token (--set hub-token-for={repo})."
                    )
                    raise Forbidden(f"the dataset {repo} needs a login: {error.problem}.", hint=hint) from error
                except RateLimited as error:
                    if not self._has_token:
                        error.hint = f"Users who log in get higher limits. Set HF_TOKEN (--set hub-token-for={repo})."
                    raise

    def _request(self, url: str, file: DataFile, offset: int, num_bytes: int) -> bytes:
        last = offset + num_bytes - 1
        with self._client.get(url, {"Range": f"bytes={offset}-{last}"}, num_bytes) as response:
            # Every response is checked, because a file may be replaced between two requests.
            if ETAG_PIN.fullmatch(file.pin) and response.headers.get("ETag") != file.pin:
                raise _explain_change(response, "ETag")
            if read_file_size(response) != file.num_bytes:
                raise _explain_change(response, "size")
            is_whole_file = response.status == HTTPStatus.OK and offset == 0
            if not is_whole_file and not response.headers.get("Content-Range", "").startswith(f"bytes {offset}-"):
                raise Unreadable("its server does not send the requested part of it")
            return _read_exactly(response, num_bytes, self.retrier)

    def _download(self, file: DataFile, copy: IO[bytes]) -> None:
        copy.seek(0)
        digest = hashlib.sha256()
        for block in iter_blocks(self._client, file, self.retrier):
            digest.update(block)
            copy.write(block)
            self.num_read_bytes += len(block)
        if f"sha256={digest.hexdigest()}" != file.pin:
            raise Unreadable(f"does not have the hash that it was listed with, but sha256={digest.hexdigest()}")


def iter_blocks(client: Client, file: DataFile, retrier: Retrier | None = None) -> Iterator[bytes]:
    """Yield a whole file. As this is a generator, an error in writing it does not count as one of the network."""
    with client.get(file.name, {}, file.num_bytes) as response:
        if read_file_size(response) != file.num_bytes:
            raise _explain_change(response, "size")
        for offset in range(0, file.num_bytes, DOWNLOAD_BLOCK_BYTES):
            yield _read_exactly(response, min(DOWNLOAD_BLOCK_BYTES, file.num_bytes - offset), retrier)


def _explain_change(response: Response, what: str) -> Unreadable:
    """Return the error for a response that differs from the pin. A web page may stand for a temporary failure."""
    if response.is_web_page:
        return FileMissing("its server sends a web page instead, such as one about maintenance or a login")
    hint = (
        "Even copying a file can change its ETag. Have the file restored on its server, pass a copy of the dataset "
        "(--data), or ask the admin to list the dataset again with `spikemesh admin steer FOLDER --data URL`."
    )
    return Unreadable(f"changed since the run was created: it has another {what}", hint=hint)


def read_hub_token(purpose: str) -> str | None:
    """Return the user's token, if there is one. `purpose` is named if the Hub's library is missing."""
    try:
        import huggingface_hub
    except ModuleNotFoundError as error:
        raise MissingPackage({"huggingface_hub": "text"}, purpose) from error
    return huggingface_hub.get_token()


def read_file_size(response: Response) -> int | None:
    """Return the size of the whole file that a response is from, or None if the server does not state it."""
    if response.status == HTTPStatus.PARTIAL_CONTENT:
        size = response.headers.get("Content-Range", "").rpartition("/")[2]
    else:
        size = response.headers.get("Content-Length", "")
    return int(size) if size.isdecimal() and len(size) < 20 else None


def _read_exactly(response: Response, num_bytes: int, retrier: Retrier | None) -> bytes:
    data = io.BytesIO()
    while data.tell() < num_bytes:
        if retrier is not None and retrier.is_stopped:
            raise Stopped
        received = response.read_some(min(RECEIVE_BYTES, num_bytes - data.tell()))
        if not received:
            raise ConnectionError("the response ended early")
        DATASET_DOWNLOADS.add(len(received))
        data.write(received)
    return data.getvalue()


def _read_local(path: Path, offset: int, num_bytes: int) -> bytes:
    try:
        with path.open("rb") as file:
            return _read_from(file, offset, num_bytes)
    except OSError as error:
        raise FileMissing(f"cannot read {path} ({error.strerror})") from error


def _read_from(file: IO[bytes], offset: int, num_bytes: int) -> bytes:
    file.seek(offset)
    return file.read(num_bytes)
