"""A byte bigram baseline, which any trained model should beat.

It uses additive (Lidstone) smoothing. It is fitted on the training text and evaluated on the held-out text.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.lm.data.documents import Text

BLOCK_BYTES = 16 << 20
NUM_BYTE_VALUES = 256
PSEUDO_COUNT = 0.05
"""Added to the count of every bigram, so that an unseen one does not get probability 0."""


def bigram_loss(train: Text, held_out: Text) -> float:
    """Return the mean of `-log p(byte | previous byte)` over the held-out text, in nats per byte."""
    counts = _count_bigrams(train) + PSEUDO_COUNT
    log_p = np.log(counts / counts.sum(axis=1, keepdims=True))
    return float(-np.average(log_p, weights=_count_bigrams(held_out)))


def _count_bigrams(text: Text) -> npt.NDArray[np.int64]:
    """Count how often each byte is followed by each other one, as [256, 256]."""
    counts = np.zeros(NUM_BYTE_VALUES**2, np.int64)
    for start in range(0, len(text) - 1, BLOCK_BYTES):
        block = np.asarray(text[start : start + BLOCK_BYTES + 1])
        counts += np.bincount(block[:-1].astype(np.int32) * NUM_BYTE_VALUES + block[1:], minlength=len(counts))
    return counts.reshape(NUM_BYTE_VALUES, NUM_BYTE_VALUES)
