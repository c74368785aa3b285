"""Record which bytes of a dataset a worker reads.

As a program, this is the command line with one of two changes:

    python -m benchmarks.swarm.open_data_parts.spans record FILE join ...   appends each span that it reads to FILE
    python -m benchmarks.swarm.open_data_parts.spans hurry N join ...       trains on only every Nth span of a piece

The second goes through a dataset as fast as a GPU would, or faster, although it trains on a CPU.
"""

from __future__ import annotations

import json
import runpy
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock
from weakref import WeakKeyDictionary

import numpy as np
import numpy.typing as npt

from spikemesh.lm.data import TokenizedText, stream
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.data.pieces import PieceCache
from spikemesh.lm.tokenizer import Tokens

PROGRAM = sys.executable, "-m", "benchmarks.swarm.open_data_parts.spans"


class Span(NamedTuple):
    """The `num_bytes` from the offset `start` of a piece. After the piece's end, they continue at its start."""

    piece: int
    piece_bytes: int
    start: int
    num_bytes: int


class Coverage:
    """Counts the bytes of spans.

    Attributes:
        num_read_bytes: The size of all spans.
        num_distinct_bytes: The number of bytes of the dataset that are in at least one of them.
    """

    def __init__(self) -> None:
        self.num_read_bytes = 0
        self.num_distinct_bytes = 0
        self._is_read: dict[int, npt.NDArray[np.bool_]] = {}

    @property
    def num_repeated_bytes(self) -> int:
        return self.num_read_bytes - self.num_distinct_bytes

    def add(self, span: Span) -> None:
        if span.piece not in self._is_read:
            self._is_read[span.piece] = np.zeros(span.piece_bytes, np.bool_)
        is_read = self._is_read[span.piece]
        offsets = (span.start + np.arange(min(span.num_bytes, span.piece_bytes))) % span.piece_bytes
        self.num_read_bytes += span.num_bytes
        self.num_distinct_bytes += int(np.count_nonzero(~is_read[offsets]))
        is_read[offsets] = True


@contextmanager
def record_spans(pieces_class: Any, on_span: Callable[[Span], None]) -> Iterator[None]:
    """Call `on_span` whenever a stream reads a span from an instance of `pieces_class`."""
    indices = WeakKeyDictionary[ConcatenatedText, int]()
    load = pieces_class.load

    def load_and_remember(pieces: object, index: int) -> ConcatenatedText:
        text: ConcatenatedText = load(pieces, index)
        indices[text] = index
        return text

    class RecordingText(TokenizedText):
        def read(self, starts: Iterable[int], num_tokens: int) -> Tokens:
            (start,) = starts
            tokens = super().read([start], num_tokens)
            num_bytes = self.tokenizer.count_bytes(tokens[:, :-1])  # The last token is only a target.
            on_span(Span(indices[self.text], self.num_bytes, start, num_bytes))
            return tokens

    with (
        mock.patch.object(pieces_class, "load", load_and_remember),
        mock.patch.object(stream, "TokenizedText", RecordingText),
    ):
        yield


def read_spans(path: Path) -> list[Span]:
    """Return the spans that the program has recorded so far. Its last line may be incomplete."""
    *lines, _ = path.read_text().split("\n")
    return [Span(*json.loads(line)) for line in lines]


@contextmanager
def _record_to_file(path: str) -> Iterator[None]:
    with (
        Path(path).open("a", buffering=1) as file,  # Each line is written at once, so SIGKILL loses none.
        record_spans(PieceCache, lambda span: print(json.dumps(span), file=file)),
    ):
        yield


@contextmanager
def _hurry(factor: int) -> Iterator[None]:
    class ThinnedText(TokenizedText):
        def find_offsets(self, first_token: int, stride: int) -> npt.NDArray[np.int64]:
            return super().find_offsets(first_token, stride)[::factor]

    with mock.patch.object(stream, "TokenizedText", ThinnedText):
        yield


if __name__ == "__main__":
    mode = sys.argv.pop(1)
    argument = sys.argv.pop(1)
    with _record_to_file(argument) if mode == "record" else _hurry(int(argument)):
        runpy.run_module("spikemesh", run_name="__main__")
