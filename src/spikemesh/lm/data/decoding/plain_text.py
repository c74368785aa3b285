"""Cut plain text into segments that can be read alone, and those into documents."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import IO

from spikemesh.errors import DataError
from spikemesh.lm.data.decoding.encoding import HEAD_BYTES, WrongEncoding, find_problem
from spikemesh.lm.data.files import RangeFile
from spikemesh.lm.data.layout import DATA_SUFFIXES

SEGMENT_BYTES = 1 << 20
MAX_LINE_REST_BYTES = 16 << 10
"""A segment is extended by at most this much to reach a separator or the end of a line."""

SEPARATOR = re.compile(rb"<\|endoftext\|>(?:\s*[\r\n]|[ \t]*)")
SEPARATOR_IN_CODE = re.compile(
    rb"""<\|endoftext\|> (?:
        [ \t\r]* (?:\n|\Z)         # at the end of a line,
        | (?<=^<\|endoftext\|>)    # at its start,
        | (?=[\w\x80-\xff])        # or directly before a word
    )""",
    re.MULTILINE | re.VERBOSE,
)
"""Source code and manuals that only mention the marker stay whole."""

REST_OF_CHARACTER = re.compile(rb"[\x80-\xbf]{0,3}")
LEGACY_INVALID_FRACTION = 0.002


class TextSplitter:
    """Reads the documents of one file.

    Args:
        suffix: The file's extension.
        legacy: See `RunDataset.is_legacy`.
    """

    def __init__(self, suffix: str, *, legacy: bool) -> None:
        self._legacy = legacy
        self._separator = SEPARATOR if suffix in DATA_SUFFIXES and not legacy else SEPARATOR_IN_CODE

    def read_segment(self, file: RangeFile, offset: int) -> Sequence[bytes | DataError]:
        """Return the documents of the segment at `offset`, which is a multiple of `SEGMENT_BYTES`."""
        data = file.read_at(offset, SEGMENT_BYTES + MAX_LINE_REST_BYTES)
        start = self._find_end(data, 0) if offset else 0
        return self._split(data[start : self._find_end(data, SEGMENT_BYTES)])

    def iter_stream(self, stream: IO[bytes]) -> Iterator[bytes | DataError]:
        rest = b""
        while data := rest + stream.read(SEGMENT_BYTES + MAX_LINE_REST_BYTES - len(rest)):
            end = self._find_end(data, SEGMENT_BYTES)
            yield from self._split(data[:end])
            rest = data[end:]

    def _find_end(self, data: bytes, offset: int) -> int:
        """Return the offset after the next separator, or else newline. If both are too far away, end a character."""
        # The segments on both sides look at exactly these bytes, so they agree.
        rest = data[offset : offset + MAX_LINE_REST_BYTES]
        if separator := self._separator.search(rest):
            return offset + separator.end()
        if b"\n" in rest or self._legacy:
            return offset + rest.find(b"\n") + 1
        return offset + len(rest) - len(REST_OF_CHARACTER.sub(b"", rest, count=1))

    def _split(self, text: bytes) -> Sequence[bytes | DataError]:
        if b"\r" in text and not self._legacy:  # As in Python's text mode, which `datasets` uses.
            text = text.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
        documents = self._separator.split(text) if b"|" in text else [text]
        if self._legacy:
            return _check_as_legacy(text, documents)
        if len(documents) > 1:
            documents = list(filter(None, map(bytes.rstrip, documents)))
        if find_problem(text) is None:
            return documents
        return [find_problem(document) or document for document in documents]


def _check_as_legacy(text: bytes, documents: list[bytes]) -> Sequence[bytes | DataError]:
    """Such a run has trained on text with a few invalid bytes, and may have no other."""
    problem = find_problem(text[:HEAD_BYTES])
    num_invalid_bytes = len(text) - len(text.decode(errors="ignore").encode())
    if num_invalid_bytes > LEGACY_INVALID_FRACTION * len(text):
        problem = find_problem(text)
    elif isinstance(problem, WrongEncoding):
        problem = None
    if problem is not None:
        return [problem]
    return documents if len(documents) == 1 else [document for document in documents if document.strip()]
