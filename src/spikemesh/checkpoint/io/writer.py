"""Write a checkpoint atomically, either as one safetensors file or as a folder with shards, config and tokenizer.

Everything is written under a name that ends in `.unfinished`, and renamed when it is complete.

An output that fits comfortably in RAM is written through the OS's page cache, so that the new checkpoint loads fast.
Flushing is slow, so such an output is flushed to disk before the rename only if it replaces an existing checkpoint.

A larger output would evict everything else from the page cache. Such an output therefore bypasses the cache with
*direct I/O*, if the file system supports that, and is always flushed before the rename.
"""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import msgspec
import numpy as np

from spikemesh.checkpoint.hf.auxiliary_files import AuxFile
from spikemesh.checkpoint.io.destination import check_replaceable, is_single_file, path_exists
from spikemesh.checkpoint.io.filenames import make_file_names, make_index_name
from spikemesh.checkpoint.io.safetensors_file import open_safetensors
from spikemesh.checkpoint.io.source import TensorInfo
from spikemesh.checkpoint.io.tiles import PAGE_BYTES, Bytes
from spikemesh.errors import CheckpointError, InvalidData, StoreError
from spikemesh.utils.files.atomic import discard_tree, remove_abandoned, replace_path
from spikemesh.utils.files.lock import mark_in_use
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.files.safetensors_header import Entry, pack_header
from spikemesh.utils.system.files import open_direct, open_file, preallocate, sync_file, sync_path, temp_path, write_at
from spikemesh.utils.system.memory import available_memory_bytes

PAGE_CACHE_FRACTION = 0.25
"""Outputs larger than this fraction of the available memory bypass the page cache."""


class OutputFile:
    """A preallocated file that several threads can write to. With `direct`, it uses direct I/O where possible."""

    def __init__(self, path: Path, size: int, *, direct: bool) -> None:
        self.path = path
        self._fd = open_file(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        try:
            preallocate(self._fd, size)
        except BaseException:
            os.close(self._fd)
            raise
        # The OS allows only one buffered write to a file at a time, and the waiting threads burn CPU by spinning.
        # Threads that wait on this lock sleep instead.
        self._write_lock = threading.Lock()
        self._direct_fd = open_direct(path) if direct else None
        self._retired_fd: int | None = None

    def write(self, offset: int, data: Bytes) -> None:
        """Write `data` at byte `offset`. This method is thread-safe."""
        # data[first:last] covers whole pages of the file. Only that range can use direct I/O.
        first = -offset % PAGE_BYTES
        last = len(data) - (offset + len(data)) % PAGE_BYTES
        aligned = (data.ctypes.data + first) % PAGE_BYTES == 0
        direct_fd = self._direct_fd
        if direct_fd is None or not aligned or last <= first:
            with self._write_lock:
                write_at(self._fd, offset, data.data)
            return
        write_at(self._fd, offset, data[:first].data)
        self._write_pages(direct_fd, offset + first, data[first:last])
        write_at(self._fd, offset + last, data[last:].data)

    def _write_pages(self, fd: int, offset: int, pages: Bytes) -> None:
        try:
            write_at(fd, offset, pages.data)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            # The file system rejected our alignment, so stop using direct I/O. Other threads may still be using the
            # descriptor, so it stays open until `close`.
            self._direct_fd = None
            self._retired_fd = fd
            write_at(self._fd, offset, pages.data)

    def sync(self) -> None:
        """Flush the file to disk."""
        sync_file(self._fd)

    def close(self) -> None:
        for fd in (self._fd, self._direct_fd, self._retired_fd):
            if fd is not None:
                os.close(fd)


@dataclass(frozen=True)
class TensorLocation:
    """The file and byte offset at which a tensor is written."""

    file: OutputFile
    offset: int


class CheckpointWriter:
    """Write the files of one output checkpoint.

    Call `write` from any thread, then `finish` to move the output to its final path. Always call `discard` at the end
    to delete temporary files.

    Args:
        out: A single file if it ends in `.safetensors`, otherwise a folder. Only a folder can hold shards and
            `aux_files`.
        tensors: The tensors to write, in file order.
        placeholder: Dummy metadata that reserves space in the header, because the real metadata has hashes that are
            known only after the merge. When encoded, it must be exactly as long as the metadata passed to `finish`.
        shard_bytes: Maximum size of a shard, or None for a single weight file.
        stem: The start of the weight file names in a folder, such as `model` in `model.safetensors`.
        aux_files: Files such as the config and tokenizer, by relative path. The constructor copies them.
        force: Replace an existing checkpoint at `out`.
    """

    def __init__(
        self,
        out: Path,
        tensors: Sequence[TensorInfo],
        placeholder: Mapping[str, str],
        *,
        shard_bytes: int | None,
        stem: str,
        aux_files: Mapping[str, AuxFile],
        force: bool,
    ) -> None:
        self.out = out
        self._force = force
        self._is_file = is_single_file(out)
        self._aux_files = aux_files
        self._stem = stem
        groups = _split_into_shards(tensors, shard_bytes)
        names = make_file_names(stem, len(groups))
        self.num_bytes = sum(tensor.size_bytes for tensor in tensors)
        self._direct = self.num_bytes > PAGE_CACHE_FRACTION * available_memory_bytes()
        self._temporary = temp_path(out)
        self._locks = ExitStack()
        self._files: list[tuple[OutputFile, list[Entry]]] = []
        self._weight_map = {tensor.name: name for name, group in zip(names, groups, strict=True) for tensor in group}
        self._locations: dict[str, TensorLocation] = {}
        try:
            with os_errors("writing", self._temporary):
                # Delete what killed merges have left behind. `mark_in_use` protects our files from the same cleanup.
                remove_abandoned(out)
                if not self._is_file:
                    self._temporary.mkdir()
                    self._locks.enter_context(mark_in_use(self._temporary))
                    self._copy_aux_files()
                for name, group in zip(names, groups, strict=True):
                    self._create_file(self._temporary if self._is_file else self._temporary / name, group, placeholder)
                if self._is_file:
                    self._locks.enter_context(mark_in_use(self._temporary))
            self._new_names = {*names, *self._aux_files, make_index_name(stem)}
            check_replaceable(out, self._new_names)
        except BaseException:
            self.discard()
            raise

    def _create_file(self, path: Path, group: Sequence[TensorInfo], placeholder: Mapping[str, str]) -> None:
        entries: list[Entry] = [(t.name, t.dtype.name, t.shape, t.size_bytes) for t in group]
        offset = len(pack_header(entries, placeholder, alignment=PAGE_BYTES))
        size = offset + sum(tensor.size_bytes for tensor in group)
        file = OutputFile(path, size, direct=self._direct)
        self._files.append((file, entries))
        for tensor in group:
            self._locations[tensor.name] = TensorLocation(file, offset)
            offset += tensor.size_bytes

    def get_page_offset(self, name: str, start: int) -> int:
        """Return the file offset of byte `start` of tensor `name`, modulo the page size.

        `write` can use direct I/O only if the memory address of its `data`, modulo the page size, equals this value.
        """
        return (self._locations[name].offset + start) % PAGE_BYTES

    def write(self, name: str, start: int, data: Bytes) -> None:
        """Write `data` into tensor `name`, beginning at its byte `start`. Raise `StoreFull` if the disk is full."""
        location = self._locations[name]
        with os_errors("writing", location.file.path):
            location.file.write(location.offset + start, data)

    def finish(self, metadata: Mapping[str, str], aux_updates: Mapping[str, bytes]) -> None:
        """Write the headers and the shard index, and rename the output to its final path.

        Before the rename, each weight file is reopened to check its header. If an existing checkpoint will be replaced,
        the new files are also flushed to disk first, so that a crash cannot lose both versions.

        Args:
            metadata: The safetensors metadata for each weight file.
            aux_updates: The contents of auxiliary files to add or overwrite, by relative path.

        Raises:
            CheckpointError: If something that must not be replaced appeared at the output path during the merge.
        """
        with os_errors("writing", self.out):
            is_replacing = path_exists(self.out)
            if is_replacing and not self._force:
                raise CheckpointError(
                    f"{self.out} was created during the merge.",
                    hint="Choose another name, or replace it (--force).",
                )
            check_replaceable(self.out, self._new_names)
            durable = self._direct or is_replacing
            for file, entries in self._files:
                header = pack_header(entries, metadata, alignment=PAGE_BYTES)
                file.write(0, np.frombuffer(header, np.uint8))
                if durable:
                    file.sync()
                _require_readable(file.path, entries, metadata)
            if not self._is_file:
                self._finish_folder(aux_updates, durable)
            self._close()  # Windows cannot rename a folder in which a file is open.
            replace_path(self._temporary, self.out)
            sync_path(self.out.parent)

    def _copy_aux_files(self) -> None:
        """Copy the auxiliary files. Doing so before the merge runs reveals an unreadable file early."""
        for name, aux_file in self._aux_files.items():
            target = self._temporary / name
            target.parent.mkdir(parents=True, exist_ok=True)
            with target.open("xb") as file:
                for chunk in aux_file.iter_chunks():
                    file.write(chunk)

    def _finish_folder(self, aux_updates: Mapping[str, bytes], durable: bool) -> None:
        for name, text in aux_updates.items():
            (self._temporary / name).write_bytes(text)
        written = list({**self._aux_files, **aux_updates})
        if len(self._files) > 1:
            index = {"metadata": {"total_size": self.num_bytes}, "weight_map": dict(sorted(self._weight_map.items()))}
            text = msgspec.json.format(msgspec.json.encode(index), indent=2)
            written.append(make_index_name(self._stem))
            (self._temporary / written[-1]).write_bytes(text)
        if durable:
            folders = {parent for name in written for parent in (self._temporary / name).parents}
            inside = [folder for folder in folders if folder.is_relative_to(self._temporary)]
            for path in (*(self._temporary / name for name in written), *inside, self._temporary):
                sync_path(path)

    def discard(self) -> None:
        """Close all files and delete the temporary ones. A finished output is not affected."""
        self._close()
        discard_tree(self._temporary)

    def _close(self) -> None:
        for file, _ in self._files:
            file.close()
        self._files = []
        self._locks.close()


def _require_readable(path: Path, entries: Sequence[Entry], metadata: Mapping[str, str]) -> None:
    """Reopen a written file, and raise `StoreError` unless it has the expected tensors and metadata."""
    try:
        with contextlib.closing(open_safetensors(path)) as checkpoint:
            actual = {name: (t.dtype.name, t.shape) for name, t in checkpoint.tensors.items()}
            same = actual == {name: (dtype, shape) for name, dtype, shape, _ in entries}
            if same and dict(checkpoint.metadata) == dict(metadata):
                return
            reason = "its header differs from what was written"
    except InvalidData as error:
        reason = str(error)
    raise StoreError(
        f"{path} was written but cannot be read back ({reason:.300}). Any existing output is unchanged. Check the "
        "disk and try again."
    )


def _split_into_shards(tensors: Sequence[TensorInfo], shard_bytes: int | None) -> list[list[TensorInfo]]:
    """Group consecutive tensors into shards of at most `shard_bytes`. A larger tensor gets a shard of its own."""
    groups: list[list[TensorInfo]] = [[]]
    size = 0
    for tensor in tensors:
        if shard_bytes is not None and groups[-1] and size + tensor.size_bytes > shard_bytes:
            groups.append([])
            size = 0
        groups[-1].append(tensor)
        size += tensor.size_bytes
    return groups
