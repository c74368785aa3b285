"""Cache the training text of a dataset's pieces in files, which training reads at random offsets.

A cache file holds the text of the documents without separators, then the offset at which each ends, and then a trailer
with their number and with whether all files could be read. Integers are little-endian int64.
"""

from __future__ import annotations

import contextlib
import struct
from array import array
from collections.abc import Collection, Iterator
from pathlib import Path

import numpy as np
from blake3 import blake3

from spikemesh.errors import DataError
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.data.reader import PieceReader
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.atomic import make_folder
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import open_reader, remove_file
from spikemesh.utils.system.memory import release_freed_memory

MAX_CACHE_BYTES = 2 * 10**9
"""A stream's cache stays below this size, because a piece and the pieces that it keeps open are limited."""

MAX_KEPT_BYTES = 256 << 20
"""A dataset up to this size is likely to be read again, so up to this much of it stays in the cache."""


TRAILER = struct.Struct("<q?")


class PieceCache:
    """Loads the pieces of a dataset. Only one thread may use it at a time.

    Args:
        reader: Decodes the pieces that are not in the cache.
        folder: Holds the cache, and nothing else. It is created if necessary.

    Attributes:
        id: Changes whenever the pieces change, as when a file is added to a local folder.
        num_decoded_bytes: The size of the training text that was not in the cache.
    """

    def __init__(self, reader: PieceReader, folder: Path) -> None:
        self.reader = reader
        self.num_decoded_bytes = 0
        self._folder = folder
        self.id = blake3(ascii((reader.files.listing, reader.excluded)).encode()).hexdigest(length=8)

    def __len__(self) -> int:
        return len(self.reader.table)

    def load(self, index: int) -> ConcatenatedText:
        """Return the training text of a piece, which may be empty. It stays readable until `release` deletes it.

        Raises:
            DataError: If most of the dataset has turned out to be unusable, or if the retrier gives up on an outage.
            StoreError: If the cache cannot be written.
        """
        path = self._get_path(index)
        with contextlib.suppress(OSError, ValueError):
            text, is_complete = _open_piece(path)
            if is_complete:  # Otherwise a missing file may have returned.
                self.reader.count_cached_piece(len(text.documents))
                return text
        with os_errors("creating", self._folder):
            make_folder(self._folder)
        write_file_atomic(path, self._encode_piece(index), private=True)  # The text may be private.
        release_freed_memory()  # The decoders leave gaps in the heap, which would grow from piece to piece.
        self.reader.check_mostly_usable()
        with os_errors("reading", path):
            return _open_piece(path)[0]

    def release(self, needed: Collection[int]) -> None:
        """Delete all but the `needed` pieces, and whatever another dataset or a crash has left in the folder."""
        needed_paths = set(map(self._get_path, needed))
        spare_bytes = MAX_KEPT_BYTES if self.reader.table.num_bytes <= MAX_KEPT_BYTES else 0
        with os_errors("cleaning up", self._folder):
            for path in sorted(set(self._folder.glob("*")) - needed_paths):
                num_bytes = path.stat().st_size
                if path.suffix == f".{self.id}" and num_bytes <= spare_bytes:
                    spare_bytes -= num_bytes
                else:
                    remove_file(path)

    def explain_emptiness(self) -> DataError:
        return self.reader.explain_emptiness()

    def _get_path(self, index: int) -> Path:
        return self._folder / f"{index}.{self.id}"

    def _encode_piece(self, index: int) -> Iterator[bytes]:
        """Yield the content of a piece's cache file."""
        reader = self.reader
        ends = array("q", [0])
        num_unreadable_bytes = reader.num_unreadable_bytes
        for document in reader.iter_documents(index):
            for text in reader.get_training_text(document):
                ends.append(ends[-1] + len(text))
                self.num_decoded_bytes += len(text)
                yield text
        yield np.array(ends, "<i8").tobytes()
        is_complete = reader.num_unreadable_bytes == num_unreadable_bytes
        yield TRAILER.pack(len(ends) - 1, is_complete)


def _open_piece(path: Path) -> tuple[ConcatenatedText, bool]:
    """Return a cached piece, and whether all of its files could be read. Raise `ValueError` if it is damaged."""
    with open_reader(path) as file:
        trailer_offset = file.seek(-TRAILER.size, 2)
        num_documents, is_complete = TRAILER.unpack(file.read())
        index_bytes = 8 * (num_documents + 1)
        if num_documents < 0 or index_bytes > trailer_offset:
            raise ValueError(f"{path} has an invalid trailer")
        num_text_bytes = file.seek(trailer_offset - index_bytes)
        ends = np.frombuffer(file.read(index_bytes), "<i8")
    if ends[0] != 0 or ends[-1] != num_text_bytes or (np.diff(ends) <= 0).any():
        raise ValueError(f"{path} has an invalid index")
    return ConcatenatedText.from_file(path, ends), is_complete
