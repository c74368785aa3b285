"""Read a dataset without a cache: a sample of it into memory, or all of it for scoring."""

from __future__ import annotations

import math
import random
import statistics
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

from spikemesh.errors import DataError
from spikemesh.lm.data.decoding.rows import JoinedList
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.data.files import DatasetFiles, Permissions, ReadLimitReached
from spikemesh.lm.data.formats import Survey
from spikemesh.lm.data.listing import DEFAULT_COLUMN, DataFile, FilePart, Folder, Listing
from spikemesh.lm.data.reader import Document, PieceReader
from spikemesh.lm.data.sources import list_dataset
from spikemesh.lm.tokenizer.protocol import ChatTemplate
from spikemesh.utils.progress import SILENT, Progress
from spikemesh.utils.retry import Retrier
from spikemesh.utils.units import format_bytes

SAMPLE_PIECES = 8
VALIDATION_PIECES = 2
"""A split of up to this many pieces is read whole. The sample of a larger one has about the size of that many."""

WINDOWS_PER_PIECE = 8
WINDOW_FILL = 0.75
"""A window has this fraction of its share of the sample, so that one request also reaches the end of its last row."""
WINDOW_GROWTH = 4

DOWNLOAD_BYTES_PER_PIECE = 25_000_000
"""Both splits together thus download at most 250 MB."""
MAX_FIRST_DOWNLOAD_BYTES = 1 << 30
"""The limit until there is any text. A file that is pinned by its hash, or a page of Parquet, can be very large."""

MAX_EXPANSION = 16
ROW_OVERHEAD_BYTES = 64
"""A file is abandoned once its rows take this many times the size of its windows. Even an empty row has a cost."""

MAX_SAMPLED_PIECE_BYTES = 64 << 20
MAX_SAMPLED_PIECE_DOCUMENTS = 250_000
"""Only the start of a larger piece goes into a sample."""

MAX_LOCAL_ATTEMPTS = 3
MAX_DOWNLOAD_ATTEMPTS = 20
"""These take about five minutes. A sample needs many requests, and must survive a server that often fails."""

GOLDEN_RATIO = (1 + 5**0.5) / 2


@dataclass(frozen=True, kw_only=True)
class Corpus:
    """A sample of a dataset, in memory. It has all of a small dataset.

    Attributes:
        listing: The files of the whole dataset.
        train_text: Some of the text that workers train on.
        held_out: Documents that are held out, entirely or at their end.
        num_dataset_bytes: The estimated size of the text in all training files.
        skipped: The reason for each file that is known to be skipped.
        has_conversations: Whether the text depends on the chat template.
        has_tables: Whether the text depends on the column.
        empty_fraction: The fraction of the rows of tables that are null or empty.
        joined_sizes: The bytes of training text in each document that was joined from a long list.
        unused: The names of the columns, and of the fields of turns, that are not read.
        misencoded: A file that is not in UTF-8 and its problem, or "" if the sample has none.
    """

    listing: Listing
    train_text: ConcatenatedText
    held_out: list[Document]
    num_dataset_bytes: int
    skipped: Mapping[str, str]
    has_conversations: bool = False
    has_tables: bool = False
    empty_fraction: float = 0.0
    joined_sizes: Sequence[int] = ()
    unused: Sequence[str] = ()
    misencoded: str = ""

    @classmethod
    def load(
        cls,
        location: str | Path | None = None,
        *,
        column: str = DEFAULT_COLUMN,
        min_bytes: int = 0,
        chat_template: ChatTemplate | None = None,
        legacy: bool = False,
        progress: Progress = SILENT,
    ) -> Corpus:
        """List and sample a dataset that the user has named. `list_dataset` and `sample` describe the arguments."""
        progress.begin("listing the dataset", 0)
        listing, skipped = list_dataset(location, column)
        files = _open_own(listing)
        return cls.sample(
            files, min_bytes=min_bytes, chat_template=chat_template, legacy=legacy, skipped=skipped, progress=progress
        )

    @classmethod
    def sample(
        cls,
        files: DatasetFiles,
        *,
        min_bytes: int = 0,
        chat_template: ChatTemplate | None = None,
        legacy: bool = False,
        skipped: Mapping[str, str] = {},
        progress: Progress = SILENT,
    ) -> Corpus:
        """Read a little at many places of a dataset, and of its validation split if it has one.

        Args:
            min_bytes: The least training text to read, as far as the dataset and the limit of the download allow.
            legacy: See `RunDataset.is_legacy`.
            skipped: The files that were left out of the listing, with the reason for each.

        Raises:
            DataError: If the dataset has no text, or if most of it is unusable.
        """
        reader = PieceReader(files, chat_template=chat_template, legacy=legacy)
        sample = _read_sample(reader, min_bytes, SAMPLE_PIECES, progress)
        train = [part for document in sample.documents for part in reader.get_training_text(document)]
        train_text = ConcatenatedText(train)
        reasons = reader.skipped.describe()
        misencoded = reader.skipped.misencoded
        held_out = sample.documents
        if files.listing.validation:
            validation_reader = PieceReader(files, chat_template=chat_template, legacy=legacy, is_validation=True)
            held_out = _read_sample(validation_reader, 0, VALIDATION_PIECES, progress).documents
            reasons |= validation_reader.skipped.describe()
            misencoded = misencoded or validation_reader.skipped.misencoded
        return cls(
            listing=files.listing,
            train_text=train_text,
            held_out=[document for document in held_out if document.held_out_start < len(document.text)],
            num_dataset_bytes=sample.num_dataset_bytes,
            skipped={**reasons, **skipped},
            has_conversations=reader.has_conversations,
            has_tables=reader.has_tables,
            empty_fraction=reader.empty_fraction,
            joined_sizes=[train_bytes for text, train_bytes in sample.documents if isinstance(text, JoinedList)],
            unused=sorted(reader.unused),
            misencoded=misencoded,
        )

    @property
    def held_out_text(self) -> ConcatenatedText:
        return ConcatenatedText([document.held_out for document in self.held_out])


def _open_own(listing: Listing) -> DatasetFiles:
    """Open a dataset that the user has named, and is waiting for."""
    max_attempts = MAX_LOCAL_ATTEMPTS if isinstance(listing.origin, Folder) else MAX_DOWNLOAD_ATTEMPTS
    return DatasetFiles(listing, Retrier(max_attempts), Permissions.for_own(listing))


class _Sample(NamedTuple):
    """Some documents of a dataset, and the estimated size of all of its text."""

    documents: list[Document]
    num_dataset_bytes: int


def _read_sample(reader: PieceReader, min_bytes: int, num_pieces: int, progress: Progress) -> _Sample:
    if len(reader.table) <= num_pieces:
        progress.begin("sampling the dataset", 0)
        sample = _read_all_pieces(reader)
    else:
        sample = _sample_large_dataset(reader, min_bytes, num_pieces, progress)
    if not sample.documents:
        raise reader.explain_emptiness()
    return sample


def _spread(count: int) -> list[int]:
    """Return the numbers below `count` in such an order that the first few are spread evenly, too."""
    stride = round(count / GOLDEN_RATIO)
    while math.gcd(stride, count) != 1:  # Only a coprime stride visits each number.
        stride += 1
    return [step * stride % count for step in range(count)]


def _read_all_pieces(reader: PieceReader) -> _Sample:
    documents = list[Document]()
    num_bytes = 0
    for index in _spread(len(reader.table)):
        piece_bytes = 0
        for number, document in enumerate(reader.iter_documents(index)):
            if piece_bytes < MAX_SAMPLED_PIECE_BYTES and number < MAX_SAMPLED_PIECE_DOCUMENTS:
                documents.append(document)
            piece_bytes += len(document.text)
        num_bytes += piece_bytes
        reader.check_mostly_usable()
    return _Sample(documents, num_bytes)


def _sample_large_dataset(reader: PieceReader, min_bytes: int, num_pieces: int, progress: Progress) -> _Sample:
    """Read windows, and then larger ones if they have too little text, as in a folder that is mostly images."""
    files = reader.files
    table = reader.table
    max_read_bytes = math.inf
    if not isinstance(files.listing.origin, Folder):
        max_read_bytes = files.num_read_bytes + num_pieces * DOWNLOAD_BYTES_PER_PIECE
    piece_bytes = table.num_bytes // len(table)
    sample_bytes = max(num_pieces * piece_bytes, 2 * min_bytes)
    num_windows = num_pieces * WINDOWS_PER_PIECE
    window_bytes = math.ceil(WINDOW_FILL * sample_bytes / num_windows)
    while True:
        read_bytes_before = files.num_read_bytes
        surveys = _place_windows(table.files, num_windows, window_bytes)
        sample = _read_windows(reader, surveys, sample_bytes, max_read_bytes, progress)
        reader.check_mostly_usable(is_sampled=True)

        has_enough = sum(len(document.text) for document in sample.documents) >= max(min_bytes, piece_bytes)
        has_read_all = num_windows * window_bytes >= table.num_bytes
        next_read_bytes = WINDOW_GROWTH * (files.num_read_bytes - read_bytes_before)
        if has_enough or has_read_all or files.num_read_bytes + next_read_bytes > max_read_bytes:
            return sample
        window_bytes *= WINDOW_GROWTH


def _place_windows(files: Sequence[DataFile], num_windows: int, window_bytes: int) -> dict[DataFile, Survey]:
    """Lay the files end to end by name, cut them into equal strata, and put one window into each stratum."""
    files = sorted(files, key=lambda file: file.name)
    starts = [0, *accumulate(file.num_bytes for file in files)]
    rng = random.Random(0)  # Equal distances could hit only one kind of file, if the kinds take turns.
    windows = dict[DataFile, list[range]]()
    for index in _spread(num_windows):
        stratum = range(starts[-1] * index // num_windows, starts[-1] * (index + 1) // num_windows)
        start = stratum.start + int(rng.random() * max(0, len(stratum) - window_bytes))
        stop = min(start + window_bytes, stratum.stop)
        while start < stop:
            number = bisect_right(starts, start) - 1
            end = min(stop, starts[number + 1])
            windows.setdefault(files[number], []).append(range(start - starts[number], end - starts[number]))
            start = end
    return {file: Survey(ranges) for file, ranges in windows.items()}


def _read_windows(
    reader: PieceReader,
    surveys: Mapping[DataFile, Survey],
    sample_bytes: int,
    max_read_bytes: float,
    progress: Progress,
) -> _Sample:
    """Keep about `sample_bytes` of the text in the windows. End early once the files have reached `max_read_bytes`."""
    files = reader.files
    all_window_bytes = sum(survey.num_window_bytes for survey in surveys.values())
    kept_per_byte = max(1, sample_bytes / all_window_bytes)
    documents = list[Document]()
    free_bytes = 2 * sample_bytes  # Documents are never cut, so a file can exceed its share.
    text_bytes = dict[DataFile, int]()
    progress.begin("sampling the dataset", all_window_bytes)
    files.max_read_bytes = max(max_read_bytes, files.num_read_bytes + MAX_FIRST_DOWNLOAD_BYTES)
    try:
        for file, survey in surveys.items():
            window_bytes = survey.num_window_bytes
            kept_bytes = 0
            for number, document in enumerate(reader.iter_sample(file, survey)):
                text_bytes[file] = text_bytes.get(file, 0) + len(document.text)
                # The share grows with what has been decoded, so the kept documents come from all windows.
                share_bytes = kept_per_byte * min(survey.num_covered_bytes, window_bytes)
                if document.text and kept_bytes <= share_bytes and free_bytes > 0:
                    documents.append(document)
                    kept_bytes += len(document.text)
                    free_bytes -= len(document.text) + ROW_OVERHEAD_BYTES
                    files.max_read_bytes = max_read_bytes
                if text_bytes[file] + number * ROW_OVERHEAD_BYTES > MAX_EXPANSION * window_bytes:
                    break
            text_bytes.setdefault(file, 0)
            progress.advance(window_bytes)
    except ReadLimitReached:
        if not documents:
            problem = f"found no text in {format_bytes(MAX_FIRST_DOWNLOAD_BYTES)} of the dataset."
            raise DataError(problem, hint="Convert it to Parquet with small row groups.") from None
    finally:
        files.max_read_bytes = math.inf

    # Each file's ratio of text to stored bytes counts by the size of its windows, and not by how much was decoded.
    ratios = [num_bytes / max(1, surveys[file].num_covered_bytes) for file, num_bytes in text_bytes.items()]
    weights = [surveys[file].num_window_bytes for file in text_bytes]
    return _Sample(documents, math.ceil(statistics.fmean(ratios, weights) * reader.table.num_bytes))


class DocumentStream:
    """All documents of a dataset, or of its test split if it has one. Iterating reads them, without keeping them.

    Args:
        refuse_misencoded: Whether text that is not UTF-8 is an error, instead of being skipped.

    Attributes:
        num_bytes: The size of the text, which is an estimate for a large dataset.

    Raises:
        DataError: If the dataset has no text, or if most of it is unusable.
    """

    def __init__(
        self,
        location: str | Path,
        column: str = DEFAULT_COLUMN,
        progress: Progress = SILENT,
        chat_template: ChatTemplate | None = None,
        *,
        refuse_misencoded: bool = False,
    ) -> None:
        self._refuse_misencoded = refuse_misencoded
        progress.begin("scanning the dataset", 0)
        listing, self._unlisted = list_dataset(location, column, for_scoring=True)
        self._files = _open_own(listing)
        self._chat_template = chat_template
        self._reader = PieceReader(self._files, chat_template=self._chat_template)
        self.num_bytes = _read_sample(self._reader, 0, SAMPLE_PIECES, SILENT).num_dataset_bytes
        self._check_encoding()

    def __iter__(self) -> Iterator[bytes]:
        self._reader = PieceReader(self._files, chat_template=self._chat_template)
        for file in self._files.listing.train:
            for text in self._reader.iter_texts(FilePart(file, range(file.num_bytes))):
                if text:
                    yield text
                else:
                    self._check_encoding()
            self._check_encoding()

    def _check_encoding(self) -> None:
        if self._refuse_misencoded and (misencoded := self._reader.skipped.misencoded):
            raise DataError(
                f"some text would not be scored, such as in {misencoded}.",
                hint="To score only the rest, use `spikemesh eval --accept-data`.",
            )

    @property
    def skipped(self) -> dict[str, str]:
        """The reason for each file that was not read. It is complete once the documents have been iterated."""
        return self._reader.skipped.describe() | self._unlisted
