"""Retrieval from a reference text at generation time, without any training.

The datastore finds the longest suffix of the context that occurs in its text, counts the bytes that followed those
occurrences, and mixes the counts with the model's prediction:

    p(x) = (count(x) + escape * model(x)) / (occurrences + escape)
    escape = (number of distinct next bytes) * (BREAK_EVEN_MATCH / match length)**3

The text thus has more influence when its matches are longer, more frequent and more consistent. The escape term follows
PPM method C (Cleary and Witten 1984), and the interpolation resembles kNN-LM (Khandelwal et al. 2020). The model's own
copy head (`snn.copy_head`) is separate and sees only the last 4,096 bytes.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right

import numpy as np
import numpy.typing as npt

from spikemesh.models.graph import VOCAB_SIZE

BREAK_EVEN_MATCH = 20
"""Match length at which one occurrence weighs as much as the model. Tuned on 9 KB to 10 MB (docs/findings.md)."""
MIN_MATCH, MAX_MATCH = 4, 32
"""The shortest match that is used and the longest match that is searched for, in bytes."""
MAX_OCCURRENCES = 1 << 14
"""The maximum number of occurrences that are counted per lookup."""


class Datastore:
    """An index of a text that finds each position by the `MAX_MATCH` bytes before it."""

    PEAK_MEMORY_PER_BYTE = 48
    """Bytes of memory per byte of text while the index is built. The finished index needs 6."""
    MAX_BYTES = 1 << 31

    def __init__(self, text: bytes) -> None:
        """Build the index, which takes about half a second per megabyte. The text is left-padded with newlines."""
        if len(text) > self.MAX_BYTES:
            raise ValueError(f"a datastore can hold at most {self.MAX_BYTES} bytes, got {len(text)}")
        self._reversed = (b"\n" * MAX_MATCH + text)[::-1]  # reversing turns a suffix search into a prefix search
        data = np.frombuffer(self._reversed, np.uint8)
        positions = _build_suffix_array(data[1:])
        self._next_bytes, self._positions = data[positions], positions + np.uint32(1)

    def lookup(self, context: bytes) -> tuple[npt.NDArray[np.uint8], int]:
        """Find the longest suffix of `context` that occurs in the text.

        Returns:
            The byte that followed each occurrence, and the match length. The array is empty if the match is shorter
            than `MIN_MATCH`.
        """
        query = context[: -MAX_MATCH - 1 : -1]
        index = bisect_left(self._positions, query, key=lambda start: self._reversed[start : start + MAX_MATCH])
        # In sorted order, the longest match is next to the query's insertion point.
        neighbors = [self._reversed[i : i + MAX_MATCH] for i in self._positions[max(0, index - 1) : index + 1]]
        length = max((_count_common_prefix(query, other) for other in neighbors), default=0)
        if length < MIN_MATCH:
            return self._next_bytes[:0], length
        first, last = (
            bisect(self._positions, query[:length], key=lambda position: self._reversed[position : position + length])
            for bisect in (bisect_left, bisect_right)
        )
        return self._next_bytes[first : min(last, first + MAX_OCCURRENCES)], length

    def interpolate(self, logits: npt.NDArray[np.floating], context: bytes) -> npt.NDArray[np.floating]:
        """Mix the model's `logits` [256] for the byte after `context` with the counts from the text."""
        next_bytes, length = self.lookup(context)
        counts = np.bincount(next_bytes, minlength=VOCAB_SIZE)
        if not counts.any():
            return logits
        model_weights = np.exp(logits.astype(np.float64) - logits.max())
        escape = np.count_nonzero(counts) * (BREAK_EVEN_MATCH / length) ** 3
        weights = counts + escape * model_weights / model_weights.sum()
        mixed: npt.NDArray[np.float64] = np.log(np.maximum(weights, np.finfo(np.float64).tiny))
        return mixed


def _count_common_prefix(left: bytes, right: bytes) -> int:
    """Return the length of the common prefix."""
    return next((i for i, (a, b) in enumerate(zip(left, right, strict=False)) if a != b), min(len(left), len(right)))


def _build_suffix_array(text: npt.NDArray[np.uint8]) -> npt.NDArray[np.uint32]:
    """Sort the positions of `text` by the `MAX_MATCH` bytes that start there, omitting those too close to the end.

    This uses prefix doubling from 8 to 16 to 32 bytes (Manber and Myers 1993). Ties keep their order on every machine.
    """
    if len(text) < MAX_MATCH:
        return np.empty(0, np.uint32)
    ranks = np.zeros(len(text) - 7, np.uint64)
    for start in range(8):
        ranks = ranks << np.uint64(8) | text[start : start + len(ranks)]
    for length in (8, 16):
        order = np.argsort(ranks)
        ordered = ranks[order]
        ranks[order] = np.cumsum(np.append(False, ordered[1:] != ordered[:-1]))
        ranks = ranks[:-length] << np.uint64(32) | ranks[length:]
    return np.argsort(ranks, kind="stable").astype(np.uint32)
