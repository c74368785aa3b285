"""Recall from a text of any length: a model goes by what stands there without having learned it.

The last bytes of what is written are looked up. What followed in the text, at the places where the most of them agree,
comes before what the model expects; the more so, the more such places there are, the more alike they are and the more
bytes agree:

    p(x) = (count(x) + escape * model(x)) / (places + escape)
    escape = kinds * (EQUAL / agreeing)**3

with `kinds` the number of different bytes that followed: one place where `EQUAL` bytes agree has as much to say as the
model. So compressors go back from a long context to a shorter one (PPM, Cleary and Witten 1984; its method C escapes by
`kinds`), and so language models use a datastore (kNN-LM, Khandelwal et al. 2020). Nothing is learned for it. What a
model recalls by itself, of its last 4,096 bytes, is in `snn/copy_head.py`.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right

import numpy as np
import numpy.typing as npt

from spikemesh.models.graph import VOCAB

EQUAL = 20
"""Found by trial, with texts of 9 KB to 10 MB: docs/lab-notes.md, 2026-12-24."""
LEAST, MOST = 4, 32
"""Bytes that must agree, and that are compared."""
MOST_COUNTED = 1 << 14
"""Places; of more, the last ones of the text."""


class Datastore:
    """A text of N bytes, in which each place is found by the `MOST` bytes before it."""

    BYTES_EACH = 48
    """Memory for each byte of the text while places are sorted. Six stay."""
    MOST_BYTES = 1 << 31

    def __init__(self, text: bytes) -> None:
        """Sorts the places, half a second for a megabyte. Before the text are line breaks."""
        if len(text) > self.MOST_BYTES:
            raise ValueError(f"expected at most {self.MOST_BYTES} bytes, got {len(text)}")
        self._turned = (b"\n" * MOST + text)[::-1]  # so what stands before a place begins there
        letters = np.frombuffer(self._turned, np.uint8)
        places = _sorted_places(letters[1:])
        self._followers, self._places = letters[places], places + np.uint32(1)

    def followers(self, written: bytes) -> tuple[npt.NDArray[np.uint8], int]:
        """What followed at each place where the most last bytes of `written` agree, and how many do.

        None if that is fewer than `LEAST`.
        """
        context = written[: -MOST - 1 : -1]
        near = bisect_left(self._places, context, key=lambda place: self._turned[place : place + MOST])
        beside = [self._turned[place : place + MOST] for place in self._places[max(0, near - 1) : near + 1]]
        length = max((_num_alike(context, other) for other in beside), default=0)
        if length < LEAST:
            return self._followers[:0], length
        first, last = (
            bisect(self._places, context[:length], key=lambda place: self._turned[place : place + length])
            for bisect in (bisect_left, bisect_right)
        )
        return self._followers[first : min(last, first + MOST_COUNTED)], length

    def blended(self, logits: npt.NDArray[np.floating], written: bytes) -> npt.NDArray[np.floating]:
        """Logits [256] for the byte behind `written`, from those that the model has."""
        followers, length = self.followers(written)
        counts = np.bincount(followers, minlength=VOCAB)
        if not counts.any():
            return logits
        expected = np.exp(logits.astype(np.float64) - logits.max())
        escape = np.count_nonzero(counts) * (EQUAL / length) ** 3
        weights = counts + escape * expected / expected.sum()
        blended: npt.NDArray[np.float64] = np.log(np.maximum(weights, np.finfo(np.float64).tiny))
        return blended


def _num_alike(one: bytes, other: bytes) -> int:
    """First bytes that are the same in both."""
    return next(
        (place for place, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), min(len(one), len(other))
    )


def _sorted_places(text: npt.NDArray[np.uint8]) -> npt.NDArray[np.uint32]:
    """Places of `text` [N] in the order of the `MOST` bytes from there on; the last ones, which have fewer, left out.

    Sorted by eight bytes first, then by the ranks of two halves, twice (Manber and Myers 1993). Equal ones keep their
    order, whatever the machine.
    """
    if len(text) < MOST:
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
