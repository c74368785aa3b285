"""Training text as bytes: one byte is one token.

What is different here: which text is held out depends on names and sizes alone, so every volunteer holds out the same
text without talking to anyone; and a batch is a pure function of (seed, step), so a resumed run draws the batches that
an uninterrupted one would have drawn.
"""

from __future__ import annotations

import hashlib
import heapq
import os
import sysconfig
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from spikemesh.errors import DataError
from spikemesh.progress import SILENT, Progress
from spikemesh.train.data.discovery import Document, find_text
from spikemesh.train.data.documents import Text, beginnings, text_of, windows_of

HELD_OUT_PERCENT = 5
MOST_HELD_OUT_PERCENT = 10

LEAST_OF_MEAN = 4
"""A share of whole documents has at least a quarter of what the mean one has."""

WHOLE_BYTES = 64 << 10
"""A document up to this size is held out whole or not at all. Of a larger one the end is."""

COLUMN = "text"
"""Where rows have their text, unless somebody says otherwise."""

_NOT_THE_LIBRARY = frozenset({"test", "tests", "idle_test", "site-packages", "dist-packages", "__pycache__"})

_Split = tuple[tuple[Document, ...], tuple[Document, ...]]


@dataclass(frozen=True, eq=False)
class Corpus:
    """Documents in name order, split into `train` and `held_out`."""

    train: tuple[Document, ...]
    held_out: tuple[Document, ...]
    left_out: Mapping[str, str] = field(default_factory=dict)
    """What lies there too and is not used, with the reason."""

    @classmethod
    def standard_library(cls) -> Corpus:
        """The text of the running Python's own standard library, without tests and installed packages.

        All of its documents are held out whole or not at all, also the large ones: results of runs were measured so.
        """
        found = sorted(_library(Path(sysconfig.get_path("stdlib"))), key=lambda d: d.name)
        return cls(tuple(d for d in found if not _is_chosen(d.name)), tuple(d for d in found if _is_chosen(d.name)))

    @classmethod
    def load(
        cls, path: str | os.PathLike[str] | None = None, *, column: str = COLUMN, progress: Progress = SILENT
    ) -> Corpus:
        """The text in a file or a folder; None is the standard library. See `found` for what can be read.

        In rows of a .jsonl or .parquet `column` holds the text. Raises `DataError` when there is nothing to read.
        """
        if path is None:
            return cls.standard_library()
        if path == "":
            raise DataError("expected a file or a folder with text, got an empty name")
        found = find_text(Path(path), column, progress)
        return cls.of(found.documents, found.left_out)

    @classmethod
    def of(cls, documents: Iterable[Document], left_out: Mapping[str, str] | None = None) -> Corpus:
        """Split so that 5 to 10 % of the bytes are held out, from small documents whole, from large ones the end."""
        found = sorted((d for d in documents if len(d.text)), key=lambda d: d.name)
        left_out = left_out or {}
        if not found:
            why = "".join(f"; {name} is {reason}" for name, reason in list(left_out.items())[:3])
            raise DataError(f"expected text, found no non-empty document; check the path{why}")
        return cls(*_split(found), left_out)

    def share(self, index: int, num_shares: int) -> Text:
        """The training text of volunteer `index` of `num_shares`: whole documents, balanced by size.

        Too few or too unequal documents for that are cut into equal pieces instead.
        """
        if not 0 <= index < num_shares:
            raise ValueError(f"a share's index is 0..{num_shares - 1}, got {index}")
        if len(self.train) >= num_shares:
            shares = _deal(self.train, num_shares)
            sizes = [sum(len(d.text) for d in share) for share in shares]
            if min(sizes) * num_shares * LEAST_OF_MEAN >= sum(sizes):
                return _joined(shares[index])
        text = self.train_text
        bounds = np.linspace(0, len(text), num_shares + 1).astype(np.int64)
        return text[int(bounds[index]) : int(bounds[index + 1])]

    @property
    def train_text(self) -> Text:
        return _joined(self.train)

    @property
    def held_out_text(self) -> Text:
        return _joined(self.held_out)


def batch(text: Text, *, seed: int, step: int, batch_size: int, num_tokens: int) -> npt.NDArray[np.int64]:
    """`batch_size` windows of `num_tokens` + 1 bytes at places drawn from (seed, step): [B, L + 1]."""
    _require_window(text, num_tokens)
    rng = np.random.default_rng([seed, step])
    return windows_of(text, rng.integers(0, len(text) - num_tokens, size=batch_size), num_tokens + 1)


INTERLEAVED = 8
"""Steps from one window of a passage to the next. With 1, weights follow the text at hand: see docs/lab-notes.md."""


class Windows(NamedTuple):
    """One window of each of B passages."""

    tokens: npt.NDArray[np.int64]
    """[B, L + 1]."""
    begins: npt.NDArray[np.bool_]
    """[B, L]: which of the tokens that are read are the first of a document or a passage."""


def passage_batch(text: Text, *, seed: int, step: int, batch_size: int, num_tokens: int, num_windows: int) -> Windows:
    """As `batch`, but each row goes on where it ended `INTERLEAVED` steps before, until it has read `num_windows`.

    Then it begins another passage, the rows in turn. A text that is shorter than a passage has shorter ones.
    """
    _require_window(text, num_tokens)
    num_windows = min(num_windows, (len(text) - 1) // num_tokens)
    turn, group = divmod(step, INTERLEAVED)
    passages, done = np.divmod(turn + np.arange(batch_size) * num_windows // batch_size, num_windows)
    last = len(text) - num_windows * num_tokens
    drawn = {
        number: np.random.default_rng([seed, group, number]).integers(0, last, batch_size)
        for number in set(passages.tolist())
    }
    starts = np.array([drawn[number][row] for row, number in enumerate(passages.tolist())]) + done * num_tokens
    begins = beginnings(text, starts, num_tokens)
    begins[:, 0] |= done == 0
    return Windows(windows_of(text, starts, num_tokens + 1), begins)


def spread_windows(text: Text, *, num_windows: int, num_tokens: int) -> npt.NDArray[np.int64]:
    """`num_windows` windows of `num_tokens` bytes spread evenly over training text: [B, L]. Nothing is drawn."""
    _require_window(text, num_tokens)
    starts = np.arange(num_windows) * (len(text) - num_tokens) // num_windows
    return windows_of(text, starts, num_tokens)


def _require_window(text: Text, num_tokens: int) -> None:
    if len(text) <= num_tokens + 1:
        raise DataError(
            f"expected more than {num_tokens + 1} bytes of training text per volunteer, got {len(text)}; "
            "give more text, fewer volunteers or a shorter context"
        )


def held_out_windows(text: Text, *, num_bytes: int, num_tokens: int) -> npt.NDArray[np.int64]:
    """Windows of `num_tokens` + 1 bytes spread evenly over the held-out text, about `num_bytes` in all: [W, L + 1]."""
    if len(text) < 2:
        raise DataError(f"expected at least 2 bytes of held-out text, got {len(text)}; give more text")
    length = min(num_tokens, len(text) - 1)
    num_windows = max(1, min(num_bytes, len(text) - 1) // length)
    starts = np.linspace(0, len(text) - length - 1, num_windows).astype(np.int64)
    return windows_of(text, starts, length + 1)


def held_out_passages(text: Text, *, num_bytes: int, num_tokens: int, num_rows: int) -> list[Windows]:
    """`num_rows` passages spread evenly over the held-out text, about `num_bytes` in all, window after window."""
    if len(text) < 2:
        raise DataError(f"expected at least 2 bytes of held-out text, got {len(text)}; give more text")
    length = min(num_tokens, len(text) - 1)
    num_windows = max(1, min(num_bytes, len(text) - 1) // (num_rows * length))
    starts = np.linspace(0, len(text) - num_windows * length - 1, num_rows).astype(np.int64)
    windows = []
    for number in range(num_windows):
        places = starts + number * length
        begins = beginnings(text, places, length)
        begins[:, 0] |= number == 0
        windows.append(Windows(windows_of(text, places, length + 1), begins))
    return windows


def _name_hash(name: str) -> int:
    return int.from_bytes(hashlib.sha256(os.fsencode(name)).digest()[:8], "big")


def _is_chosen(name: str) -> bool:
    return _name_hash(name) % 100 < HELD_OUT_PERCENT


def _split(documents: Sequence[Document]) -> _Split:
    """Large documents are cut. Small ones are chosen by the hash of their name, as long as they fit into 10 %.

    So a document that is added moves no other one, except in a text so small that one document is much of it.
    """
    num_bytes = sum(len(d.text) for d in documents)
    cut = {d.name for d in documents if len(d.text) > WHOLE_BYTES}
    small = sorted((d for d in documents if d.name not in cut), key=lambda d: _name_hash(d.name))
    chosen = [d for d in small if _is_chosen(d.name)] or ([] if cut else small[:1])
    whole, left = set[str](), num_bytes * MOST_HELD_OUT_PERCENT // 100
    left -= sum(len(d.text) - _cut_at(d) for d in documents if d.name in cut)
    for document in chosen:
        if len(document.text) <= left:
            whole.add(document.name)
            left -= len(document.text)
    if not cut and not whole:
        cut = {d.name for d in documents}
    train = [Document(d.name, d.text[: _cut_at(d)]) if d.name in cut else d for d in documents if d.name not in whole]
    ends = [Document(d.name, d.text[_cut_at(d) :]) if d.name in cut else d for d in documents if d.name in cut | whole]
    if not any(len(d.text) for d in train):
        raise DataError(f"expected a longer text than {num_bytes} bytes in {documents[0].name}; give more text")
    return tuple(train), tuple(ends)


def _cut_at(document: Document) -> int:
    return len(document.text) * (100 - HELD_OUT_PERCENT) // 100


def _deal(documents: Iterable[Document], num_shares: int) -> list[list[Document]]:
    """Largest first, each to the share that holds least so far; ties by name, so everybody deals alike."""
    shares: list[list[Document]] = [[] for _ in range(num_shares)]
    sizes = [(0, number) for number in range(num_shares)]
    for document in sorted(documents, key=lambda d: (-len(d.text), d.name)):
        size, smallest = sizes[0]
        shares[smallest].append(document)
        heapq.heapreplace(sizes, (size + len(document.text), smallest))
    return [sorted(share, key=lambda d: d.name) for share in shares]


def _joined(documents: Iterable[Document]) -> Text:
    return text_of([d.text for d in documents])


def _library(root: Path) -> Iterator[Document]:
    for folder, folders, files in os.walk(root):
        folders[:] = sorted(name for name in folders if name not in _NOT_THE_LIBRARY and not name.startswith("."))
        for path in (Path(folder, file) for file in sorted(files)):
            if path.suffix.lower() == ".py" and not path.is_symlink() and (text := path.read_bytes()):
                yield Document(path.relative_to(root).as_posix(), text)
