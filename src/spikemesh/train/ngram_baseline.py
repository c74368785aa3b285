"""What counting alone achieves on the same held-out text: the floor under every claim about a model.

Byte unigram and bigram with additive smoothing (Lidstone), fitted on the training files, in nats per byte.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import numpy.typing as npt

from spikemesh.models import VOCAB
from spikemesh.train.data.corpus import Corpus
from spikemesh.train.data.documents import MAX_IN_MEMORY_BYTES, Text

PSEUDO_COUNT = 0.05


def unigram_loss(corpus: Corpus) -> float:
    """Mean of -log p(byte) over the held-out text."""
    return _loss(corpus, 1)


def bigram_loss(corpus: Corpus) -> float:
    """Mean of -log p(byte | the byte before it) over the held-out text."""
    return _loss(corpus, 2)


def _loss(corpus: Corpus, order: int) -> float:
    counts = np.full(VOCAB**order, PSEUDO_COUNT)
    for codes in _codes(corpus.train_text, order):
        counts += np.bincount(codes, minlength=len(counts))
    rows = counts.reshape(-1, VOCAB)
    log_p = np.log(rows / rows.sum(axis=1, keepdims=True)).reshape(-1)
    found = [(log_p[codes].sum(), len(codes)) for codes in _codes(corpus.held_out_text, order)]
    return float(-sum(total for total, _ in found) / sum(number for _, number in found))


def _codes(text: Text, order: int) -> Iterator[npt.NDArray[np.integer]]:
    """A number for each byte, or for each pair of neighbours, stretch by stretch."""
    for start in range(0, len(text) - order + 1, MAX_IN_MEMORY_BYTES):
        part = np.asarray(text[start : start + MAX_IN_MEMORY_BYTES + order - 1])
        yield part if order == 1 else part[:-1].astype(np.int32) * VOCAB + part[1:]
