"""Content-addressed storage for a node's large data, such as deltas and the initial weights.

Each blob lies at `blobs/ab/abcd...`, after its BLAKE3 hash. A renamed file survives a power failure
only once its folder has been synced too, so the store tracks which subfolders still need an fsync.

*Scanning* a subfolder deletes the temporary files that a crash left there, and adds its blobs to `total_bytes`. So that
a large store opens quickly, most of its subfolders are scanned later, but always before they are first changed.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import threading
from collections.abc import Iterator
from pathlib import Path

from blake3 import blake3

from spikemesh.errors import BlobMissing, StoreCorrupt
from spikemesh.swarm.store.writer import BlobWriter, open_temp_blob
from spikemesh.utils.files.atomic import discard, make_folder, move_into, remove_temp_files, write_temp_file
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.files.scratch import MAX_HEAP_BYTES, Blob, map_file
from spikemesh.utils.system.files import is_bad_sector, open_reader, remove_file, rename, sync_path

HASH_BYTES = 32

FILES_PER_SCAN = 8192
"""Opening a store scans about this many files, and so does each use of `total_bytes` until all are scanned."""

_SUBFOLDER_NAME = re.compile("[0-9a-f]{2}")
_BLOB_NAME = re.compile("[0-9a-f]{64}")


class BlobStore:
    """A folder of blobs. All methods are thread-safe.

    A blob is durable (synced to disk) by the time `has` reports it. Each blob is written to a temporary file and then
    renamed. Several threads can write at once, because no lock is held while a temporary file is written.
    """

    def __init__(self, folder: Path, corrupt_folder: Path) -> None:
        """Open `folder` and delete the temporary files that a crash left there.

        Args:
            folder: The blobs' folder. The caller must ensure that no other process uses it.
            corrupt_folder: Where damaged blobs are moved.
        """
        self._folder = folder
        self._corrupt_folder = corrupt_folder
        self._lock = threading.Lock()
        self._total_bytes = 0
        with os_errors("opening", folder):
            make_folder(folder)
            remove_temp_files(folder)
            self._subfolders = {
                path.name for path in folder.iterdir() if _SUBFOLDER_NAME.fullmatch(path.name) and path.is_dir()
            }
            # Subfolders that need an fsync. At first all do: an earlier process may have died before syncing them.
            self._unsynced = self._subfolders.copy()
            self._unscanned = self._subfolders.copy()
            self._scan_some()
            sync_path(folder)

    @property
    def total_bytes(self) -> int:
        """The combined size of all stored blobs. In a very large store, the first few calls return less."""
        if self._unscanned:
            with os_errors("listing", self._folder), self._lock:
                self._scan_some()
        return self._total_bytes

    def put(self, data: Blob) -> bytes:
        """Store `data` durably and return its hash. If the disk is full, raise `StoreFull` and change nothing."""
        digest: bytes = blake3(data).digest()
        self._write(digest, data)
        return digest

    def put_verified(self, digest: bytes, data: Blob) -> None:
        """Store `data` durably. Raise `ValueError` if its hash is not `digest`."""
        if blake3(data).digest() != digest:
            raise ValueError(f"{len(data)} bytes do not have the hash {digest.hex()}")
        self._write(digest, data)

    @contextlib.contextmanager
    def writing(self, num_bytes: int) -> Iterator[BlobWriter]:
        """Write a blob of `num_bytes` piece by piece inside a `with` block.

        When the block ends, the blob is durable and the writer's `digest` is set. Nothing is stored if the block raises
        an exception, or if the process dies before the block ends.
        """
        with open_temp_blob(self._folder / "blob", num_bytes) as (writer, temp_path):
            yield writer
            digest = writer.compute_digest()
        path = self._path(digest)
        try:
            with os_errors("writing", path), self._lock:
                self._make_subfolder(path.parent)
                self._publish(temp_path, digest, num_bytes)
        except BaseException:
            discard(temp_path)
            raise
        writer.digest = digest

    def get(self, digest: bytes) -> Blob:
        """Read a blob and verify its hash. A large blob is memory-mapped.

        Raises:
            BlobMissing: If the blob is not in the store.
            StoreCorrupt: If the file is damaged. The file is moved to `corrupt_folder`, so that an intact copy can be
                stored in its place.
        """
        path = self._path(digest)
        with _reading(path, digest):
            data = read_verified(path, digest)
        if data is not None:
            return data

        # Read it again under the lock, because another thread may have repaired the file since.
        with self._lock, _reading(path, digest):
            data = read_verified(path, digest)
            if data is not None:
                return data
            self._set_aside(path)
        raise StoreCorrupt(f"{path} is damaged, and was moved to {self._corrupt_folder}. Fetch it from a peer again.")

    def has(self, digest: bytes) -> bool:
        """Return whether the blob is stored durably. Its content is not verified."""
        path = self._path(digest)
        with os_errors("checking", path), self._lock:
            return self._get_durable_size(path) is not None

    def size(self, digest: bytes) -> int:
        """Return a blob's size in bytes. Raise `BlobMissing` if it is not in the store."""
        path = self._path(digest)
        with _reading(path, digest):
            return path.stat().st_size

    def read_range(self, digest: bytes, offset: int, length: int) -> bytes:
        """Read up to `length` bytes at `offset`. Unlike `get`, this does not verify the blob's hash."""
        if offset < 0 or length < 0:
            raise ValueError(f"offset and length must not be negative: {offset}, {length}")
        path = self._path(digest)
        with _reading(path, digest), open_reader(path) as file:
            file.seek(offset)
            return file.read(length)

    def delete(self, digest: bytes) -> None:
        """Delete a blob if it exists. The caller must ensure that the blob is no longer needed."""
        path = self._path(digest)
        with os_errors("deleting", path), self._lock, contextlib.suppress(FileNotFoundError):
            self._scan(path.parent)
            self._remove(path)

    def hashes(self) -> Iterator[bytes]:
        """Yield the hashes of all blobs in ascending order. Concurrent changes may or may not be included."""
        for subfolder in sorted(self._subfolders.copy()):
            with os_errors("listing", self._folder / subfolder):
                names = sorted(entry.name for entry in _scan_blobs(self._folder / subfolder))
            yield from map(bytes.fromhex, names)

    def _scan_some(self) -> None:
        num_files = 0
        for name in sorted(self._unscanned):
            if num_files >= FILES_PER_SCAN:
                return
            num_files += self._scan(self._folder / name)

    def _scan(self, subfolder: Path) -> int:
        """Scan a subfolder and return its number of blobs, or return 0 if it has been scanned already."""
        if subfolder.name not in self._unscanned:
            return 0
        remove_temp_files(subfolder)
        sizes = [entry.stat().st_size for entry in _scan_blobs(subfolder)]
        self._total_bytes += sum(sizes)
        self._unscanned.discard(subfolder.name)
        return len(sizes)

    def _path(self, digest: bytes) -> Path:
        return get_blob_path(self._folder, digest)

    def _write(self, digest: bytes, data: Blob) -> None:
        """Store `data`, unless an intact copy exists. A damaged copy is replaced."""
        path = self._path(digest)
        with os_errors("writing", path):
            is_intact = False
            with contextlib.suppress(FileNotFoundError):
                is_intact = read_verified(path, digest) is not None
            with self._lock:
                if is_intact and self._get_durable_size(path) is not None:
                    return
                self._make_subfolder(path.parent)
            temp_path = write_temp_file(path, data)
            with self._lock:
                self._publish(temp_path, digest, len(data))

    def _get_durable_size(self, path: Path) -> int | None:
        """Return a blob's size after syncing its directory entry, or None if it does not exist."""
        try:
            num_bytes = path.stat().st_size
        except FileNotFoundError:
            return None
        self._sync_subfolder(path.parent)
        return num_bytes

    def _sync_subfolder(self, subfolder: Path) -> None:
        if subfolder.name in self._unsynced:
            sync_path(subfolder)
            self._unsynced.discard(subfolder.name)

    def _make_subfolder(self, subfolder: Path) -> None:
        self._scan(subfolder)
        if subfolder.name not in self._subfolders:
            with contextlib.suppress(FileExistsError):
                subfolder.mkdir()
            sync_path(self._folder)
            self._subfolders.add(subfolder.name)

    def _publish(self, temp_path: Path, digest: bytes, num_bytes: int) -> None:
        """Rename a synced temporary file to the blob's final path, and sync the directory."""
        path = self._path(digest)
        try:
            # The file may exist already, and may be mapped. Windows can delete such a file, but cannot replace it.
            if path.exists() and read_verified(path, digest) is None:
                self._remove(path)
            if not path.exists():
                rename(temp_path, path)
                self._total_bytes += num_bytes
        finally:
            discard(temp_path)
        self._unsynced.add(path.parent.name)
        self._sync_subfolder(path.parent)

    def _remove(self, path: Path) -> None:
        num_bytes = path.stat().st_size
        remove_file(path)
        self._total_bytes -= num_bytes

    def _set_aside(self, path: Path) -> None:
        self._scan(path.parent)
        num_bytes = path.stat().st_size
        move_into(self._corrupt_folder, path)
        self._total_bytes -= num_bytes


def read_verified(path: Path, digest: bytes) -> Blob | None:
    """Return the content of a blob's file, or None if its hash is not `digest` or it lies on a bad sector.

    Raises:
        OSError: The file cannot be read for another reason.
    """
    try:
        with open_reader(path) as file:
            if os.fstat(file.fileno()).st_size <= MAX_HEAP_BYTES:
                data = file.read()
                return data if blake3(data).digest() == digest else None
            # Hashing the memory map instead would make the whole file count as resident memory.
            is_intact = hashlib.file_digest(file, blake3).digest() == digest  # type: ignore[arg-type]
            return map_file(file.fileno()) if is_intact else None
    except OSError as error:
        if is_bad_sector(error):
            return None
        raise


def get_blob_path(folder: Path, digest: bytes) -> Path:
    """Return the path of the blob with this hash in a `BlobStore`'s folder."""
    if len(digest) != HASH_BYTES:
        raise ValueError(f"a hash has {HASH_BYTES} bytes, not {len(digest)}")
    name = digest.hex()
    return folder / name[:2] / name


@contextlib.contextmanager
def _reading(path: Path, digest: bytes) -> Iterator[None]:
    with os_errors("reading", path):
        try:
            yield
        except FileNotFoundError as error:
            raise BlobMissing(f"The blob {digest.hex()} is not in this store. Fetch it from a peer.") from error


def _scan_blobs(subfolder: Path) -> Iterator[os.DirEntry[str]]:
    with os.scandir(subfolder) as entries:
        for entry in entries:
            if _BLOB_NAME.fullmatch(entry.name) and entry.is_file(follow_symlinks=False):
                yield entry
