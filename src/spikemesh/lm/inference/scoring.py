"""Measure a model's loss on every byte of a stream of documents, in constant memory and without torch.

Each document starts from the model's initial state, and the state is carried to its end. Its first byte is predicted
from a newline, as sampling does for an empty prompt.

Shapes: L bytes in a block.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Protocol, SupportsBytes

import numpy as np
import numpy.typing as npt

from spikemesh.lm.inference.engine import EventEngine
from spikemesh.lm.model.layout import VOCAB_SIZE
from spikemesh.utils.progress import SILENT, Progress

BLOCK_BYTES = 128
"""The number of bytes whose logits are collected for one log-softmax."""

IS_SPACE = np.array([bytes([byte]).isspace() for byte in range(VOCAB_SIZE)])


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


def score_documents(engine: EventEngine, documents: Iterable[LazyBytes], progress: Progress = SILENT) -> Score:
    """Sum the next-byte loss over all `documents`. `progress` advances by one per byte."""
    score = Score()
    for document in documents:
        session = engine.new_session()
        last_byte = b"\n"
        for start in range(0, len(document), BLOCK_BYTES):
            block = bytes(document[start : start + BLOCK_BYTES])
            inputs = np.frombuffer(last_byte + block[:-1], np.uint8)
            targets = np.frombuffer(block, np.uint8)
            last_byte = block[-1:]
            logits = np.empty((len(block), VOCAB_SIZE), np.float32)
            for position, token in enumerate(inputs.tolist()):
                logits[position] = session.step(token)
            score.total_nats += float(_compute_losses_(logits, targets).sum(dtype=np.float64))
            score.num_bytes += len(block)
            score.num_words += int(np.count_nonzero(IS_SPACE[inputs] & ~IS_SPACE[targets]))
            progress.advance(len(block))
        score.num_documents += 1
    return score


def _compute_losses_(logits: npt.NDArray[np.float32], targets: npt.NDArray[np.uint8]) -> npt.NDArray[np.float32]:
    """Return the cross-entropy [L] in nats, and overwrite `logits` [L, 256]."""
    logits -= logits.max(axis=1, keepdims=True)
    target_logits = logits[np.arange(len(targets)), targets]
    losses: npt.NDArray[np.float32] = np.log(np.exp(logits, out=logits).sum(axis=1)) - target_logits
    return losses
