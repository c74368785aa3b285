"""Access to a bucket: shared storage through which nodes can exchange data without connecting to each other.

A bucket can be a folder on a shared disk or anything that fsspec opens, such as S3, Hugging Face or Google Drive. Locks
and conditional writes are not used, because not every store supports them. Honest nodes do not need either feature: an
object's name is derived from its content, so two nodes that write the same name write the same bytes.

Bucket contents are untrusted. This module bounds the size of what it reads, and the caller must validate the bytes.

All calls block until the store answers or the store's client library times out. A node therefore makes these calls in a
thread, and applies its own timeout.
"""

from __future__ import annotations

import contextlib
import errno
import heapq
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import PurePath
from typing import Any

import fsspec
from fsspec.implementations.local import LocalFileSystem
from fsspec.implementations.memory import MemoryFileSystem

from spikemesh.errors import InvalidData, TransportError, first_expected_error
from spikemesh.swarm.transport.folder import FolderStore, is_object_name
from spikemesh.utils.system.paths import is_portable_name

MAX_URL_CHARS = 512
MAX_PAGE_SIZE = 1000
"""The maximum number of names in one page of a listing, which is also the limit of S3."""
MAX_REQUESTS_PER_PAGE = 1000
UPLOAD_PART_BYTES = 16 << 20
"""A larger object is uploaded in parts, so that it is never copied into memory as a whole."""


class Bucket:
    """An object store rooted at a folder or URL. Its methods raise `TransportError` if the store fails.

    Args:
        url: A local path or an fsspec URL. It must not contain credentials, which are instead read from the storage
            service's usual environment variables and configuration files.

    Raises:
        ValueError: If the URL has `@` or `?` (possible credentials) or `::` (chained file systems), or is too long.
            Also if it would not name the same storage at the node's next start, as with `memory://`.
    """

    def __init__(self, url: str) -> None:
        self.url = url
        if "::" in url or "@" in url or "?" in url or len(url) > MAX_URL_CHARS:
            raise ValueError(
                "a bucket must be a folder or a plain URL such as s3://name/folder, without @, ? or ::. Do not put "
                "credentials in the URL. Set them in the store's usual environment variables or configuration files."
            )
        with self._translate_errors("open"):
            file_system, root = fsspec.core.url_to_fs(url, skip_instance_cache=True, use_listings_cache=False)
        if isinstance(file_system, MemoryFileSystem):
            raise ValueError(
                f"the bucket {url} would vanish with this process, and no other node could read it. Use a shared "
                "folder, or a URL such as s3://name/folder."
            )
        _, is_url, path = url.partition("://")
        is_local = isinstance(file_system, LocalFileSystem)
        is_absolute = path.startswith(("/", "~")) or PurePath(path).is_absolute()
        if is_local and is_url and not is_absolute:
            raise ValueError(
                f"the bucket {url} would be another folder whenever the node starts in another directory. Pass the "
                "folder as a plain path, such as ./shared."
            )
        self._store = FolderStore(root) if is_local else _FsspecStore(file_system, root.rstrip("/"))

    def __str__(self) -> str:
        return f"bucket {self.url}"

    def list_page(self, folder: str, *, after: str = "", limit: int = MAX_PAGE_SIZE) -> list[tuple[str, int]]:
        """List the direct children of `folder` as `(name, size in bytes)` pairs, sorted by name.

        The result holds at most `limit` names, all of which sort after `after`. It has fewer only at the end.
        Subfolders have size 0. A missing folder gives an empty list. On some stores, a new object is listed only after
        a delay.
        """
        with self._translate_errors(f"list {folder} in"):
            if folder:
                _check_name(folder)
            try:
                return list(self._store.list_page(folder, after, min(limit, MAX_PAGE_SIZE)))
            except FileNotFoundError:
                return []

    def get(self, name: str, *, max_bytes: int) -> bytes | None:
        """Return the object's contents, or None if it does not exist.

        Raises:
            InvalidData: If the object is larger than `max_bytes`. The excess is not downloaded.
        """
        with self._translate_errors(f"read {name} from"):
            try:
                data = self._store.get(_check_name(name), 0, max_bytes + 1)
            except FileNotFoundError:
                return None
        if len(data) > max_bytes:
            raise InvalidData(f"{name} in {self} exceeds the limit of {max_bytes} bytes")
        return data

    def read_range(self, name: str, offset: int, length: int) -> bytes:
        """Return up to `length` bytes of the object from `offset` on, or no bytes if it does not exist."""
        with self._translate_errors(f"read {name} from"), contextlib.suppress(FileNotFoundError):
            return self._store.get(_check_name(name), offset, length)
        return b""

    def put(self, name: str, data: bytes | memoryview) -> None:
        """Write an object. On stores without atomic writes, readers may briefly see a partial object."""
        with self._translate_errors(f"write {name} to"):
            self._store.put(_check_name(name), data)

    def delete(self, name: str) -> None:
        """Delete an object if it exists."""
        with self._translate_errors(f"delete {name} from"), contextlib.suppress(FileNotFoundError):
            self._store.delete(_check_name(name))

    @contextmanager
    def _translate_errors(self, action: str) -> Iterator[None]:
        """Convert the exceptions of any file system into a `TransportError` that names the failed `action`."""
        try:
            yield
        except InvalidData:
            raise
        except ImportError as error:
            raise TransportError(f"{self}: {first_expected_error(error.__cause__ or error) or error}") from error
        except Exception as error:
            raise TransportError(
                f"could not {action} {self}: {type(error).__name__} {error!s:.200}. Check the URL, the credentials and "
                "the network."
            ) from error


def _check_name(name: str) -> str:
    """Return `name`. Raise `ValueError` if it could lead out of its folder, as one from a hostile listing may."""
    if not all(map(is_portable_name, name.split("/"))):
        raise ValueError("the name is not allowed")
    return name


class _FsspecStore:
    """An object store on any fsspec file system. It has the same methods as `FolderStore`."""

    def __init__(self, file_system: Any, root: str) -> None:
        self._fs = file_system
        self._root = root

    def list_page(self, folder: str, after: str, limit: int) -> Iterator[tuple[str, int]]:
        if hasattr(self._fs, "call_s3"):
            yield from self._list_s3_page(folder, after, limit)
            return
        entries = []
        for item in self._fs.ls(f"{self._root}/{folder}", detail=True):
            _, _, name = str(item["name"]).rstrip("/").rpartition("/")
            num_bytes = int(item["size"] or 0) if item["type"] == "file" else 0
            if name > after and is_object_name(name):
                entries.append((name, num_bytes))
        yield from heapq.nsmallest(limit, entries)

    def get(self, name: str, offset: int, length: int) -> bytes:
        try:
            data: bytes = self._fs.cat_file(f"{self._root}/{name}", start=offset, end=offset + length)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            return b""  # S3 rejects range requests on an empty object.
        return data

    def put(self, name: str, data: bytes | memoryview) -> None:
        if len(data) <= UPLOAD_PART_BYTES:
            self._fs.pipe_file(f"{self._root}/{name}", bytes(data))
            return
        with self._fs.open(f"{self._root}/{name}", "wb", block_size=UPLOAD_PART_BYTES) as file:
            for offset in range(0, len(data), UPLOAD_PART_BYTES):
                file.write(data[offset : offset + UPLOAD_PART_BYTES])

    def delete(self, name: str) -> None:
        self._fs.rm_file(f"{self._root}/{name}")

    def _list_s3_page(self, folder: str, after: str, limit: int) -> Iterator[tuple[str, int]]:
        """List with S3's `StartAfter`, so that a large folder is not read from the beginning for every page."""
        bucket, _, root = self._root.partition("/")
        prefix = "/".join(part for part in (root, folder) if part) + "/"
        position = {"StartAfter": prefix + after if after else ""}
        entries = []
        # S3 may send fewer names than it was asked for, and some are left out here. A caller takes that for the end.
        for _ in range(MAX_REQUESTS_PER_PAGE):
            response = self._fs.call_s3(
                "list_objects_v2", Bucket=bucket, Prefix=prefix, Delimiter="/", MaxKeys=limit, **position
            )
            found = [(str(item["Key"]), int(item["Size"])) for item in response.get("Contents", ())]
            found += [(str(item["Prefix"]).rstrip("/"), 0) for item in response.get("CommonPrefixes", ())]
            for key, num_bytes in found:
                name = key.removeprefix(prefix)
                if name > after and is_object_name(name):
                    entries.append((name, num_bytes))
            if len(entries) >= limit or not response.get("IsTruncated"):
                yield from heapq.nsmallest(limit, entries)
                return
            position = {"ContinuationToken": response["NextContinuationToken"]}
        raise OSError(f"{MAX_REQUESTS_PER_PAGE} requests have not filled one page")
