"""Retrieval from a reference text at generation time, without any training.

A `Datastore` is an index of the reference text. The *context* is the prompt plus the bytes generated so far. The
datastore finds the *match*, the longest suffix of the context that occurs in the reference text. It counts how often
each byte x follows the match in the reference text, and mixes these counts with the model's probabilities:

    p(x) = (count(x) + escape * model(x)) / (occurrences of the match + escape)
    escape = (number of distinct next bytes) * (BREAK_EVEN_MATCH / match length)**3

The model's prediction counts as `escape` additional occurrences. The reference text thus has more influence when the
match is longer, more frequent, and followed by fewer distinct bytes. The escape term follows PPM method C (Cleary and
Witten 1984), and the interpolation resembles kNN-LM (Khandelwal et al. 2020).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right

import numpy as np
import numpy.typing as npt

from spikemesh.models.graph import VOCAB_SIZE

BREAK_EVEN_MATCH = 20
"""A match of this many bytes that occurs once in the reference text has as much influence as the model.

The value was tuned on reference texts of 9 KB to 10 MB (docs/findings.md).
"""
MIN_MATCH, MAX_MATCH = 4, 32
"""The range of match lengths in bytes. Shorter matches are ignored, and longer ones count as `MAX_MATCH`."""
MAX_OCCURRENCES = 1 << 14
"""The maximum number of occurrences that are counted per lookup."""


class Datastore:
    """An index of a reference text, in which positions are sorted by the `MAX_MATCH` bytes that precede them."""

    PEAK_MEMORY_PER_BYTE = 48
    """Bytes of memory per byte of text while the index is built. The finished index needs 6 bytes per byte of text."""
    MAX_BYTES = 1 << 31

    def __init__(self, text: bytes) -> None:
        """Build the index, which takes about half a second per megabyte.

        Newlines are prepended to the text, so that even the text's first byte is preceded by `MAX_MATCH` bytes.
        """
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
        first, end = (
            bisect(self._positions, query[:length], key=lambda position: self._reversed[position : position + length])
            for bisect in (bisect_left, bisect_right)
        )
        return self._next_bytes[first : min(end, first + MAX_OCCURRENCES)], length

    def interpolate(self, logits: npt.NDArray[np.floating], context: bytes) -> npt.NDArray[np.floating]:
        """Mix the model's `logits` [256] for the byte after `context` with the counts from the reference text.

        Return the logits [256] of the mixture.
        """
        next_bytes, length = self.lookup(context)
        counts = np.bincount(next_bytes, minlength=VOCAB_SIZE)
        if not counts.any():
            return logits
        model_scores = np.exp(logits.astype(np.float64) - logits.max())
        escape = np.count_nonzero(counts) * (BREAK_EVEN_MATCH / length) ** 3
        mixed_counts = counts + escape * model_scores / model_scores.sum()
        mixed: npt.NDArray[np.float64] = np.log(np.maximum(mixed_counts, np.finfo(np.float64).tiny))
        return mixed


def _count_common_prefix(left: bytes, right: bytes) -> int:
    """Return the length of the common prefix."""
    return next((i for i, (a, b) in enumerate(zip(left, right, strict=False)) if a != b), min(len(left), len(right)))


def _build_suffix_array(text: npt.NDArray[np.uint8]) -> npt.NDArray[np.uint32]:
    """Sort the positions of `text` by the `MAX_MATCH` bytes that start there. Omit positions with fewer bytes left.

    The sort uses prefix doubling from 8 to 16 to 32 bytes (Manber and Myers 1993). The last pass is stable, so ties are
    ordered the same way on every machine.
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
