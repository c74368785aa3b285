"""Split a dataset into training and held-out text, and assign data shards.

A dataset consists of *documents*, which are files or rows of a table. A *data shard* is one of several disjoint parts
of the training text, for workers that have the same dataset.

A dataset's own validation split is held out if it has one. Otherwise the split depends only on document names and
sizes, so all workers hold out the same text without communicating.
"""

from __future__ import annotations

import hashlib
import heapq
import os
import sysconfig
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from spikemesh.errors import DataError
from spikemesh.lm.data.discovery import Document, find_documents
from spikemesh.lm.data.documents import Text, concatenate
from spikemesh.utils.progress import SILENT, Progress

HELD_OUT_PERCENT = 5
MAX_HELD_OUT_PERCENT = 10

MAX_SHARD_IMBALANCE = 4
"""The largest allowed ratio of the mean shard size to the smallest shard size.

If shards of whole documents would exceed this ratio, the text is cut into equal pieces instead.
"""

MAX_UNSPLIT_BYTES = 64 << 10
"""A document up to this size is held out entirely or not at all. A larger document has its last 5% held out."""

DEFAULT_COLUMN = "text"
"""The default name of the text column in tables."""

_STDLIB_EXCLUDES = frozenset({"test", "tests", "idle_test", "site-packages", "dist-packages", "__pycache__"})

_Split = tuple[tuple[Document, ...], tuple[Document, ...]]


@dataclass(frozen=True, eq=False)
class Corpus:
    """A dataset, split into `train` and `held_out` documents that are each sorted by name."""

    train: tuple[Document, ...]
    held_out: tuple[Document, ...]
    skipped: Mapping[str, str] = field(default_factory=dict)
    """The files and rows that were not used, with the reason for each."""
    has_validation_split: bool = False
    """Whether `held_out` is the dataset's own validation split."""

    @classmethod
    def standard_library(cls) -> Corpus:
        """Load the source code of the running Python's standard library, without tests and installed packages.

        Each file is held out entirely or not at all, whereas `from_documents` would hold out the end of a large file.
        The project's recorded benchmarks held out whole files, and doing so here keeps new losses comparable with them.
        """
        documents = sorted(_iter_stdlib_documents(Path(sysconfig.get_path("stdlib"))), key=lambda d: d.name)
        train = tuple(d for d in documents if not _is_held_out(d.name))
        return cls(train, tuple(d for d in documents if _is_held_out(d.name)))

    @classmethod
    def load(
        cls, path: str | os.PathLike[str] | None = None, *, column: str = DEFAULT_COLUMN, progress: Progress = SILENT
    ) -> Corpus:
        """Load and split a dataset.

        Args:
            path: A file, a folder or `hf:NAME` (see `discovery` for the formats). None loads the standard library.
            column: The name of the text column in tables.
            progress: Receives the progress of scanning files.

        Raises:
            DataError: If there is no usable text at `path`.
        """
        if path is None:
            return cls.standard_library()
        scan = find_documents(path, column, progress)
        train = _sort_non_empty(scan.documents)
        validation = _sort_non_empty(scan.validation)
        if train and validation:
            return cls(train, validation, scan.skipped, has_validation_split=True)
        return cls.from_documents(scan.documents, scan.skipped)

    @classmethod
    def from_documents(cls, documents: Iterable[Document], skipped: Mapping[str, str] | None = None) -> Corpus:
        """Split `documents` so that about 5% of the bytes, and at most 10%, are held out.

        Raises:
            DataError: If the documents are empty or too short to split.
        """
        non_empty = _sort_non_empty(documents)
        skipped = skipped or {}
        if not non_empty:
            reasons = "".join(f"; skipped {name}: {reason}" for name, reason in list(skipped.items())[:3])
            raise DataError(f"the dataset has no non-empty document, so check its path{reasons}")
        return cls(*_split(non_empty), skipped)

    def get_shard(self, index: int, num_shards: int) -> Text:
        """Return the training text of data shard `index`, counted from 0.

        Shards consist of whole documents and are balanced by size. If the documents are too few or too uneven in size
        for that, the concatenated text is cut into equal pieces instead.
        """
        if not 0 <= index < num_shards:
            raise ValueError(f"the data shard index must be in 0..{num_shards - 1}, got {index}")
        if len(self.train) >= num_shards:
            shards = _assign_shards(self.train, num_shards)
            sizes = [sum(len(d.text) for d in shard) for shard in shards]
            if min(sizes) * num_shards * MAX_SHARD_IMBALANCE >= sum(sizes):
                return _concatenate(shards[index])
        text = self.train_text
        start = len(text) * index // num_shards
        stop = len(text) * (index + 1) // num_shards
        return text[start:stop]

    @property
    def train_text(self) -> Text:
        """All training documents, concatenated."""
        return _concatenate(self.train)

    @property
    def held_out_text(self) -> Text:
        """All held-out documents, concatenated."""
        return _concatenate(self.held_out)


def _sort_non_empty(documents: Iterable[Document]) -> tuple[Document, ...]:
    return tuple(sorted((d for d in documents if len(d.text)), key=lambda d: d.name))


def _hash_name(name: str) -> int:
    return int.from_bytes(hashlib.sha256(os.fsencode(name)).digest()[:8], "big")


def _is_held_out(name: str) -> bool:
    return _hash_name(name) % 100 < HELD_OUT_PERCENT


def _split(documents: Sequence[Document]) -> _Split:
    """Return the training documents and the held-out documents.

    The end of each large document is held out. Small documents are held out whole, selected by a hash of their name, as
    long as the held-out text stays within 10% of all bytes. If there is no large document and the hashes select none,
    the document with the lowest hash is chosen. If the 10% limit leaves nothing held out, the end of every document
    is held out instead.

    Unless the limit or these fallbacks apply, adding a document does not change how the other documents are split.
    """
    num_bytes = sum(len(d.text) for d in documents)
    split_names = {d.name for d in documents if len(d.text) > MAX_UNSPLIT_BYTES}
    small = sorted((d for d in documents if d.name not in split_names), key=lambda d: _hash_name(d.name))
    candidates = [d for d in small if _is_held_out(d.name)]
    if not candidates and not split_names:  # Nothing would be held out, so take the document with the lowest hash.
        candidates = small[:1]
    whole_names = set[str]()
    budget = num_bytes * MAX_HELD_OUT_PERCENT // 100
    budget -= sum(len(d.text) - _get_split_offset(d) for d in documents if d.name in split_names)
    for document in candidates:
        if len(document.text) <= budget:
            whole_names.add(document.name)
            budget -= len(document.text)
    if not split_names and not whole_names:
        split_names = {d.name for d in documents}
    train = []
    held_out = []
    for document in documents:
        if document.name in split_names:
            offset = _get_split_offset(document)
            train.append(Document(document.name, document.text[:offset]))
            held_out.append(Document(document.name, document.text[offset:]))
        elif document.name in whole_names:
            held_out.append(document)
        else:
            train.append(document)
    if not any(len(d.text) for d in train):
        raise DataError(f"{documents[0].name} is too short to train on ({num_bytes} bytes). Use a longer text.")
    return tuple(train), tuple(held_out)


def _get_split_offset(document: Document) -> int:
    """Return the offset at which the held-out end of a large document starts."""
    return len(document.text) * (100 - HELD_OUT_PERCENT) // 100


def _assign_shards(documents: Iterable[Document], num_shards: int) -> list[list[Document]]:
    """Assign each document, largest first, to the shard that is currently smallest.

    Documents of equal size are taken in name order, so that all workers compute the same shards.
    """
    shards: list[list[Document]] = [[] for _ in range(num_shards)]
    sizes = [(0, index) for index in range(num_shards)]
    for document in sorted(documents, key=lambda d: (-len(d.text), d.name)):
        size, smallest = sizes[0]
        shards[smallest].append(document)
        heapq.heapreplace(sizes, (size + len(document.text), smallest))
    return [sorted(shard, key=lambda d: d.name) for shard in shards]


def _concatenate(documents: Iterable[Document]) -> Text:
    return concatenate([d.text for d in documents])


def _iter_stdlib_documents(root: Path) -> Iterator[Document]:
    for folder, folders, files in os.walk(root):
        folders[:] = sorted(name for name in folders if name not in _STDLIB_EXCLUDES and not name.startswith("."))
        for path in (Path(folder, file) for file in sorted(files)):
            if path.suffix.lower() == ".py" and not path.is_symlink() and (text := path.read_bytes()):
                yield Document(path.relative_to(root).as_posix(), text)
