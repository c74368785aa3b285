"""Byte unigram and bigram baselines, which any trained model should beat.

Both use additive (Lidstone) smoothing. They are fitted on the training text and evaluated on the held-out text.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import numpy.typing as npt

from spikemesh.lm.data.corpus import Corpus
from spikemesh.lm.data.documents import MAX_IN_MEMORY_BYTES, Text
from spikemesh.lm.model.layout import VOCAB_SIZE

PSEUDO_COUNT = 0.05
"""Added to the count of every n-gram, so that an unseen n-gram does not get probability 0."""


def unigram_loss(corpus: Corpus) -> float:
    """Return the mean of `-log p(byte)` over the held-out text, in nats per byte."""
    return _ngram_loss(corpus, 1)


def bigram_loss(corpus: Corpus) -> float:
    """Return the mean of `-log p(byte | previous byte)` over the held-out text, in nats per byte."""
    return _ngram_loss(corpus, 2)


def _ngram_loss(corpus: Corpus, order: int) -> float:
    counts = np.full(VOCAB_SIZE**order, PSEUDO_COUNT)
    for ids in _iter_ngram_ids(corpus.train_text, order):
        counts += np.bincount(ids, minlength=len(counts))
    rows = counts.reshape(-1, VOCAB_SIZE)
    log_p = np.log(rows / rows.sum(axis=1, keepdims=True)).reshape(-1)
    block_sums = [(log_p[ids].sum(), len(ids)) for ids in _iter_ngram_ids(corpus.held_out_text, order)]
    return float(-sum(total for total, _ in block_sums) / sum(count for _, count in block_sums))


def _iter_ngram_ids(text: Text, order: int) -> Iterator[npt.NDArray[np.integer]]:
    """Yield an integer id for each unigram or bigram of `text`, in blocks that fit in memory."""
    for start in range(0, len(text) - order + 1, MAX_IN_MEMORY_BYTES):
        block = np.asarray(text[start : start + MAX_IN_MEMORY_BYTES + order - 1])
        yield block if order == 1 else block[:-1].astype(np.int32) * VOCAB_SIZE + block[1:]
