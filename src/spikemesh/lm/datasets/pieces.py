"""Decode the pieces of a dataset into files in a cache, from which training reads text at random offsets.

A cache file holds the text of the documents without separators, then the offset at which each ends, and then a
trailer. That has the numbers of all documents and of those for training, and whether all files could be read. The
held-out documents come last. Integers are little-endian int64.
"""

from __future__ import annotations

import contextlib
import struct
from array import array
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import numpy as np
from blake3 import blake3

from spikemesh.errors import DataError, MissingPackage
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.data.encoding import NotText
from spikemesh.lm.datasets.files import DatasetFiles
from spikemesh.lm.datasets.formats import iter_rows, widen_to_large_segments
from spikemesh.lm.datasets.http import Unavailable, Unreadable
from spikemesh.lm.datasets.listing import HASH_PIN, DataFile, FilePart, Folder, PieceTable
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.atomic import make_folder
from spikemesh.utils.files.os_errors import os_errors

HELD_OUT_PERCENT = 5
MAX_UNSPLIT_BYTES = 64 << 10
MIN_UNSPLIT_DOCUMENTS = 200
"""A document is held out entirely or not at all if it is at most `MAX_UNSPLIT_BYTES`, and if this many of its size fit
into the dataset. Any other has its end held out. Some text is then held out of even the smallest dataset."""
MAX_HELD_OUT_BYTES = 1 << 20
"""A piece keeps only about this much of its held-out text."""

MAX_PIECE_BYTES = 512 << 20
MAX_PIECE_ROWS = 4_000_000
"""A piece that decodes to more than this is cut off, so that a hostile file can fill neither disk nor memory."""

MAX_KEPT_BYTES = 256 << 20
"""A dataset up to this size is likely to be read again, so up to this much of it stays in the cache."""

MIN_JUDGED_FILES = 32
MIN_JUDGED_PIECES = 8
"""A dataset is given up only after this many files and pieces were tried, or else all of them."""
MAX_LISTED_PROBLEMS = 8

TRAILER = struct.Struct("<qq?")


class Piece(NamedTuple):
    """The text of a piece. Either part may be empty."""

    train: ConcatenatedText
    held_out: ConcatenatedText


@dataclass
class Skipped:
    """What could not be used of the pieces that were decoded so far.

    Attributes:
        num_rows: The number of skipped rows.
        files: The names of the files that were skipped, entirely or from some point on.
        examples: The first few problems, by the name of the file.
    """

    num_rows: int = 0
    files: set[str] = field(default_factory=set)
    examples: dict[str, DataError] = field(default_factory=dict)

    def add_example(self, name: str, error: DataError) -> None:
        # Files that are not text need no action, so they leave room for the problems that do.
        limit = MAX_LISTED_PROBLEMS // 2 if isinstance(error, NotText) else MAX_LISTED_PROBLEMS
        if len(self.examples) < limit:
            # A copy has no traceback, which would keep the rows of its frames in memory.
            self.examples.setdefault(name, type(error)(error.problem, hint=error.hint))

    def explain(self, problem: str) -> DataError:
        """Return an error that states `problem`, and its most telling example."""
        for name, error in sorted(self.examples.items(), key=lambda item: isinstance(item[1], NotText)):
            return DataError(f"{problem}, such as {name}: {error.problem}", hint=error.hint)
        return DataError(f"{problem}: its rows are empty.", hint="Select another column (--column).")


@dataclass
class _Usability:
    """Estimates how much of a dataset is usable, from the parts of files that were tried.

    A file that cannot be read fails in each of its parts, but only some parts of a compressed file have rows. One
    common ratio would thus overrate the missing files.
    """

    num_tried_bytes: int = 0
    num_unreadable_bytes: int = 0
    num_judged_bytes: int = 0
    """The size of the parts that had rows."""
    num_good_bytes: float = 0.0

    def add_rows(self, part_bytes: int, num_rows: int, num_good_rows: int) -> None:
        self.num_tried_bytes += part_bytes
        if num_rows:
            self.num_judged_bytes += part_bytes
            self.num_good_bytes += part_bytes * num_good_rows / num_rows

    def add_unreadable(self, part_bytes: int) -> None:
        self.num_tried_bytes += part_bytes
        self.num_unreadable_bytes += part_bytes

    @property
    def fraction(self) -> float:
        readable_fraction = 1 - self.num_unreadable_bytes / max(1, self.num_tried_bytes)
        good_fraction = self.num_good_bytes / self.num_judged_bytes if self.num_judged_bytes else 1.0
        return readable_fraction * good_fraction


class PieceCache:
    """Loads the pieces of a dataset. Only one thread may use it at a time.

    Args:
        files: The dataset.
        folder: Holds the cache, and nothing else. It is created if necessary.
        is_validation: Whether to read the dataset's validation split instead of the training files.

    Attributes:
        id: Changes whenever the pieces change, as when a file is added to a local folder.
        skipped: What was skipped since this object was created. A piece that was in the cache is not examined again.
    """

    def __init__(self, files: DatasetFiles, folder: Path, *, is_validation: bool = False) -> None:
        listing = files.listing
        self._files = files
        self._folder = folder
        self._table = PieceTable(listing.validation if is_validation else listing.train)
        self._usability = _Usability()
        self._tried_files = set[DataFile]()
        self._tried_pieces = set[int]()
        self.id = blake3(ascii((listing, is_validation)).encode()).hexdigest(length=8)
        self.skipped = Skipped()

    def __len__(self) -> int:
        return len(self._table)

    def load(self, index: int) -> Piece:
        """Return a piece, which stays readable until `release` deletes it. Bad rows and files are skipped.

        Raises:
            DataError: If most of the dataset has turned out to be unusable, or if the retrier gives up on an outage.
            StoreError: If the cache cannot be written.
        """
        path = self._get_path(index)
        with contextlib.suppress(OSError, ValueError):
            piece, is_complete = _open_piece(path)
            if is_complete:  # Otherwise a missing file may have returned.
                num_documents = len(piece.train.documents)
                self._usability.add_rows(self._table.num_bytes // len(self), num_documents, num_documents)
                return piece
        with os_errors("creating", self._folder):
            make_folder(self._folder)
        write_file_atomic(path, self._encode_piece(index))
        self._tried_pieces.add(index)
        self._check_mostly_usable()
        with os_errors("reading", path):
            return _open_piece(path)[0]

    def release(self, needed: Collection[int]) -> None:
        """Delete all but the `needed` pieces, and whatever another dataset or a crash has left in the folder."""
        needed_paths = set(map(self._get_path, needed))
        spare_bytes = MAX_KEPT_BYTES if self._table.num_bytes <= MAX_KEPT_BYTES else 0
        with os_errors("cleaning up", self._folder):
            for path in sorted(set(self._folder.glob("*")) - needed_paths):
                num_bytes = path.stat().st_size
                if path.suffix == f".{self.id}" and num_bytes <= spare_bytes:
                    spare_bytes -= num_bytes
                else:
                    path.unlink()

    def explain_emptiness(self) -> DataError:
        """Return the error for a dataset in which no piece has any text."""
        return self.skipped.explain("the dataset has no usable text")

    def _get_path(self, index: int) -> Path:
        return self._folder / f"{index}.{self.id}"

    def _encode_piece(self, index: int) -> Iterator[bytes]:
        """Yield the content of a piece's cache file."""
        ends = array("q", [0])
        held_out = []
        num_held_out_bytes = 0
        num_unreadable_bytes = self._usability.num_unreadable_bytes
        for document in self._iter_documents(index):
            num_train_bytes = self._count_train_bytes(document)
            if num_train_bytes:
                ends.append(ends[-1] + num_train_bytes)
                yield document[:num_train_bytes]
            if num_train_bytes < len(document) and num_held_out_bytes < MAX_HELD_OUT_BYTES:
                held_out.append(document[num_train_bytes:][:MAX_HELD_OUT_BYTES])
                num_held_out_bytes += len(held_out[-1])
        num_train_documents = len(ends) - 1
        for document in held_out:
            ends.append(ends[-1] + len(document))
            yield document
        yield np.array(ends, "<i8").tobytes()
        is_complete = self._usability.num_unreadable_bytes == num_unreadable_bytes
        yield TRAILER.pack(len(ends) - 1, num_train_documents, is_complete)

    def _count_train_bytes(self, document: bytes) -> int:
        """Return the size of the start of a document that is not held out.

        This depends on the content and not on the name, so that one copy of a text is not trained on while another is
        held out.
        """
        if self._files.listing.validation:
            return len(document)
        if len(document) > min(MAX_UNSPLIT_BYTES, self._table.num_bytes // MIN_UNSPLIT_DOCUMENTS):
            return len(document) * (100 - HELD_OUT_PERCENT) // 100
        percentile = int.from_bytes(blake3(document).digest(length=8)) % 100
        return 0 if percentile < HELD_OUT_PERCENT else len(document)

    def _iter_documents(self, index: int) -> Iterator[bytes]:
        """Yield the documents of a piece, up to its limits."""
        num_bytes = 0
        num_rows = 0
        for part in self._table[index]:
            for text in self._iter_texts(part):
                num_bytes += len(text)
                num_rows += 1
                if num_bytes > MAX_PIECE_BYTES or num_rows > MAX_PIECE_ROWS:
                    self._skip_file(part.file, DataError("it decodes to too much at once; split it into smaller files"))
                    return
                if text:
                    yield text

    def _iter_texts(self, part: FilePart) -> Iterator[bytes]:
        """Yield the text of each row in a part of a file, which is empty for a bad row. Count what is skipped."""
        file, offsets = part
        self._tried_files.add(file)
        if HASH_PIN.fullmatch(file.pin):  # Each piece that opens such a file downloads all of it.
            offsets = widen_to_large_segments(offsets, file.num_bytes)
        if not offsets:
            return
        num_rows = 0
        num_good_rows = 0
        try:
            with self._files.open(file, self._folder) as opened:
                for row in iter_rows(opened, file.path, offsets, self._files.listing.column):
                    if isinstance(row, DataError):
                        self.skipped.num_rows += 1
                        self.skipped.add_example(file.name, row)
                    text = row if isinstance(row, bytes) else b""
                    num_rows += 1
                    num_good_rows += bool(text)
                    yield text
        except Unavailable:
            raise
        except Unreadable as error:
            self._skip_file(file, error)
            self._usability.add_unreadable(len(offsets))
            return
        except (DataError, MissingPackage) as error:
            self._skip_file(file, error if isinstance(error, DataError) else DataError(error.problem))
            if isinstance(error, NotText) and isinstance(self._files.listing.origin, Folder):
                return  # A user's folder may also hold images and the like, which were never meant as text.
            num_rows += 1
        self._usability.add_rows(len(offsets), num_rows, num_good_rows)

    def _skip_file(self, file: DataFile, reason: DataError) -> None:
        self.skipped.files.add(file.name)
        self.skipped.add_example(file.name, reason)

    def _check_mostly_usable(self) -> None:
        has_enough_files = len(self._tried_files) >= min(MIN_JUDGED_FILES, len(self._table.files))
        has_enough_pieces = len(self._tried_pieces) >= min(MIN_JUDGED_PIECES, len(self))
        if has_enough_files and has_enough_pieces and self._usability.fraction < 0.5:
            raise self.skipped.explain("cannot use most of the dataset")


def _open_piece(path: Path) -> tuple[Piece, bool]:
    """Return a cached piece, and whether all of its files could be read. Raise `ValueError` if it is damaged."""
    with path.open("rb") as file:
        trailer_offset = file.seek(-TRAILER.size, 2)
        num_documents, num_train_documents, is_complete = TRAILER.unpack(file.read())
        index_bytes = 8 * (num_documents + 1)
        if not 0 <= num_train_documents <= num_documents or index_bytes > trailer_offset:
            raise ValueError(f"{path} has an invalid trailer")
        num_text_bytes = file.seek(trailer_offset - index_bytes)
        ends = np.frombuffer(file.read(index_bytes), "<i8")
    if ends[0] != 0 or ends[-1] != num_text_bytes or (np.diff(ends) <= 0).any():
        raise ValueError(f"{path} has an invalid index")
    piece = Piece(
        train=ConcatenatedText.from_file(path, ends[: num_train_documents + 1]),
        held_out=ConcatenatedText.from_file(path, ends[num_train_documents:]),
    )
    return piece, is_complete
