"""Measure a model's loss on every byte of a stream of documents, in constant memory and without torch.

Each document starts from the model's initial state, and the state is carried to its end. Its first byte is predicted
from a newline, as sampling does for an empty prompt.

Shapes: B documents in a batch, L bytes in a block.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Protocol, SupportsBytes

import numpy as np
import numpy.typing as npt

from spikemesh.inference.engine import EventEngine
from spikemesh.models.graph import VOCAB_SIZE
from spikemesh.progress import SILENT, Progress

BLOCK_BYTES = 128
"""The bytes per document whose logits are collected for one log-softmax. A full batch then takes 4 MB."""

SORTED_DOCUMENTS = 2048
"""The number of documents that are sorted by length at a time, so that a batch needs little padding."""

MAX_BATCH, MIN_BATCH = 32, 8
"""A batch costs about as much as `MIN_BATCH` single documents of its greatest length."""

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
    """Sum the next-byte loss over all `documents`. `progress` advances by one per byte.

    Documents are scored in batches. The engine's logits for one document do not depend on the rest of its batch.
    """
    score = Score()
    for batch in _iter_batches(iter(documents), 1 if engine.is_block_sparse else MAX_BATCH):
        for logits, inputs, targets, is_text in _iter_blocks(engine, batch):
            losses = _compute_losses_(logits, targets)[is_text]
            score.total_nats += float(losses.sum(dtype=np.float64))
            score.num_bytes += len(losses)
            score.num_words += int(np.count_nonzero(IS_SPACE[inputs] & ~IS_SPACE[targets] & is_text))
            progress.advance(len(losses))
        score.num_documents += len(batch)
    return score


def _iter_batches(documents: Iterator[LazyBytes], max_size: int) -> Iterator[list[LazyBytes]]:
    """Group documents of similar length, longest first. A document that is much longer than the rest stays alone."""
    while waiting := sorted(islice(documents, SORTED_DOCUMENTS), key=len, reverse=True):
        while waiting:
            size = max_size if sum(map(len, waiting[:max_size])) >= MIN_BATCH * len(waiting[0]) else 1
            yield waiting[:size]
            del waiting[:size]


def _iter_blocks(
    engine: EventEngine, batch: Sequence[LazyBytes]
) -> Iterator[tuple[npt.NDArray[np.float32], npt.NDArray[np.uint8], npt.NDArray[np.uint8], npt.NDArray[np.bool_]]]:
    """Yield the logits [L, B, 256], the input bytes, the target bytes and a mask that excludes padding [L, B]."""
    session, lengths = engine.new_session(len(batch)), np.array([*map(len, batch)])
    last_bytes = np.full((1, len(batch)), ord("\n"), np.uint8)
    for start in range(0, max_length := int(lengths.max()), BLOCK_BYTES):
        end = min(start + BLOCK_BYTES, max_length)
        padded = b"".join(bytes(document[start:end]).ljust(end - start) for document in batch)
        targets = np.frombuffer(padded, np.uint8).reshape(len(batch), -1).T
        inputs, last_bytes = np.concatenate([last_bytes, targets[:-1]]), targets[-1:]
        logits = np.empty((*inputs.shape, VOCAB_SIZE), np.float32)
        for position, tokens in enumerate(inputs):
            logits[position] = session.step(tokens)
        yield logits, inputs, targets, np.arange(start, end)[:, None] < lengths


def _compute_losses_(logits: npt.NDArray[np.float32], targets: npt.NDArray[np.uint8]) -> npt.NDArray[np.float32]:
    """Return the cross-entropy [L, B] in nats, and overwrite `logits`."""
    logits -= logits.max(axis=2, keepdims=True)
    target_logits = np.take_along_axis(logits, targets[..., None], axis=2)[..., 0]
    losses: npt.NDArray[np.float32] = np.log(np.exp(logits, out=logits).sum(axis=2)) - target_logits
    return losses
