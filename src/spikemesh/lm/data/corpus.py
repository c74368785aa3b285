"""Read a dataset without a cache: a sample of it into memory, or all of it for scoring."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.data.files import DatasetFiles, Permissions, Retrier
from spikemesh.lm.data.listing import DEFAULT_COLUMN, FilePart, Folder, Listing
from spikemesh.lm.data.reader import Document, PieceReader
from spikemesh.lm.data.sources import list_dataset
from spikemesh.lm.tokenizer.protocol import ChatTemplate
from spikemesh.utils.progress import SILENT, Progress

SAMPLE_PIECES = 8
MAX_OPTIONAL_READ_BYTES = 128 << 20
"""A sample has this many pieces for variety, unless that takes more than this download."""

VALIDATION_PIECES = 2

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
    """

    listing: Listing
    train_text: ConcatenatedText
    held_out: list[Document]
    num_dataset_bytes: int
    skipped: Mapping[str, str]
    has_conversations: bool = False

    @classmethod
    def load(
        cls,
        location: str | Path | None = None,
        *,
        column: str = DEFAULT_COLUMN,
        min_bytes: int = 0,
        chat_template: ChatTemplate | None = None,
        progress: Progress = SILENT,
    ) -> Corpus:
        """List and sample a dataset that the user has named. `list_dataset` and `sample` describe the arguments."""
        progress.begin("listing the dataset", 0)
        listing, skipped = list_dataset(location, column)
        files = _open_own(listing)
        return cls.sample(files, min_bytes=min_bytes, chat_template=chat_template, skipped=skipped, progress=progress)

    @classmethod
    def sample(
        cls,
        files: DatasetFiles,
        *,
        min_bytes: int = 0,
        chat_template: ChatTemplate | None = None,
        skipped: Mapping[str, str] = {},
        progress: Progress = SILENT,
    ) -> Corpus:
        """Read pieces that are spread evenly over a dataset, and some of its validation split if it has one.

        Args:
            min_bytes: The least training text to read, if the dataset has that much.
            skipped: The files that were left out of the listing, with the reason for each.

        Raises:
            DataError: If the dataset has no text, or if most of it is unusable.
        """
        progress.begin("sampling the dataset", 0)
        reader = PieceReader(files, chat_template=chat_template)
        sample = _read_sample(reader, min_bytes, SAMPLE_PIECES)
        train = [part for document in sample.documents for part in reader.get_training_text(document)]
        train_text = ConcatenatedText(train)
        reasons = reader.skipped.describe()
        held_out = sample.documents
        if files.listing.validation:
            validation_reader = PieceReader(files, chat_template=chat_template, is_validation=True)
            held_out = _read_sample(validation_reader, 0, VALIDATION_PIECES).documents
            reasons |= validation_reader.skipped.describe()
        return cls(
            listing=files.listing,
            train_text=train_text,
            held_out=[document for document in held_out if document.held_out_start < len(document.text)],
            num_dataset_bytes=sample.num_dataset_bytes,
            skipped={**reasons, **skipped},
            has_conversations=reader.has_conversations,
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


def _read_sample(reader: PieceReader, min_bytes: int, num_pieces: int) -> _Sample:
    num_all_pieces = len(reader.table)
    # A stride that is coprime to the number of pieces visits each of them, and this one spreads the visits evenly.
    stride = round(num_all_pieces / GOLDEN_RATIO)
    while math.gcd(stride, num_all_pieces) != 1:
        stride += 1

    documents = list[Document]()
    num_kept_bytes = 0
    piece_sizes = list[int]()
    while len(piece_sizes) < num_all_pieces:
        index = len(piece_sizes) * stride % num_all_pieces
        piece_bytes = 0
        for number, document in enumerate(reader.iter_documents(index)):
            if piece_bytes < MAX_SAMPLED_PIECE_BYTES and number < MAX_SAMPLED_PIECE_DOCUMENTS:
                documents.append(document)
                num_kept_bytes += len(document.text)
            piece_bytes += len(document.text)
        piece_sizes.append(piece_bytes)
        reader.check_mostly_usable()
        num_with_text = len(piece_sizes) - piece_sizes.count(0)
        has_variety = num_with_text >= num_pieces or reader.files.num_read_bytes > MAX_OPTIONAL_READ_BYTES
        if has_variety and num_kept_bytes > min_bytes:
            break
    if not documents:
        raise reader.explain_emptiness()
    return _Sample(documents, sum(piece_sizes) * num_all_pieces // len(piece_sizes))


class DocumentStream:
    """All documents of a dataset, or of its test split if it has one. Iterating reads them, without keeping them.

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
    ) -> None:
        progress.begin("scanning the dataset", 0)
        listing, self._unlisted = list_dataset(location, column, for_scoring=True)
        self._files = _open_own(listing)
        self._chat_template = chat_template
        self._reader = PieceReader(self._files, chat_template=self._chat_template)
        self.num_bytes = _read_sample(self._reader, 0, SAMPLE_PIECES).num_dataset_bytes

    def __iter__(self) -> Iterator[bytes]:
        self._reader = PieceReader(self._files, chat_template=self._chat_template)
        for file in self._files.listing.train:
            yield from filter(None, self._reader.iter_texts(FilePart(file, range(file.num_bytes))))

    @property
    def skipped(self) -> dict[str, str]:
        """The reason for each file that was not read. It is complete once the documents have been iterated."""
        return self._reader.skipped.describe() | self._unlisted
