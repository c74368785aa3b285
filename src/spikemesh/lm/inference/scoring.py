"""Measure a model's loss on every byte of a stream of documents, in constant memory and without torch.

Each document starts from the model's initial state, and the state is carried to its end. Its first byte is predicted
from a newline, as sampling does for an empty prompt.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Protocol, SupportsBytes

from spikemesh.lm.inference.runtime import BLOCK_BYTES, Runtime
from spikemesh.utils.progress import SILENT, Progress


class LazyBytes(Protocol):
    """Bytes, or a view of them whose slices are read on demand."""

    def __len__(self) -> int: ...
    def __getitem__(self, part: slice, /) -> SupportsBytes: ...


@dataclass
class Score:
    """Totals over all scored documents. A word is a run of bytes between ASCII whitespace."""

    total_nats: float = 0.0
    num_bytes: int = 0
    num_words: int = 0
    num_documents: int = 0


def score_documents(runtime: Runtime, documents: Iterable[LazyBytes], progress: Progress = SILENT) -> Score:
    """Sum the next-byte loss over all `documents`. `progress` advances by one per byte."""
    score = Score()
    session = runtime.new_session()
    for document in documents:
        last_byte = b"\n"
        session.reset()
        session.feed(last_byte)
        for start in range(0, len(document), BLOCK_BYTES):
            block = bytes(document[start : start + BLOCK_BYTES])
            score.total_nats += session.score(block)
            score.num_bytes += len(block)
            # A word that continues from the previous block has already been counted.
            score.num_words += len((last_byte + block).split()) - len(last_byte.split())
            last_byte = block[-1:]
            progress.advance(len(block))
        score.num_documents += 1
    return score
