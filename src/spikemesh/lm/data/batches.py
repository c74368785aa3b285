"""Sample batches of tokens from a text, for training and for evaluation.

Nothing is encoded in advance. A sequence starts at a byte offset, and the text is encoded from there on. A batch
depends only on `(seed, step)`, so a resumed run sees the same batches as an uninterrupted one.

A *span* is a series of consecutive sequences. The model's recurrent neuron state is carried from one sequence of a span
to the next, for truncated backpropagation through time (TBPTT).

Shape letters: B is the number of sequences and L is the sequence length. Sequences for next-token prediction have L + 1
tokens, so that they include the last target.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from spikemesh.errors import DataError
from spikemesh.lm.data.documents import ConcatenatedText, Text, find_spaced_slices
from spikemesh.lm.tokenizer.bpe import END_OF_TEXT, Tokenizer, Tokens

NUM_PROBES = 64
PROBE_BYTES = 2048
"""The bytes per token of a text are measured on this many evenly spaced pieces of this size."""

GOLDEN_RATIO = (1 + 5**0.5) / 2

INTERLEAVE_STEPS = 8
"""The number of training steps from one sequence of a span to the next sequence of that span.

The steps in between train on other spans. With a value of 1, the model would see the same passage for many steps in a
row and overfit to it (see docs/findings.md).
"""


class TokenizedText:
    """A text that is encoded on demand. The end-of-text token precedes each of its documents.

    The first document follows the last one again, so a sequence may start anywhere and have any length.

    Attributes:
        tokenizer: Encodes the text.
        num_bytes: The size of the text.
    """

    def __init__(self, text: Text, tokenizer: Tokenizer) -> None:
        self._text = text if isinstance(text, ConcatenatedText) else ConcatenatedText([text.tobytes()])
        self.tokenizer = tokenizer
        self.num_bytes = len(text)

    @cached_property
    def bytes_per_token(self) -> float:
        """The mean size of a token in a fixed sample of the text. Raise `DataError` if the text is empty."""
        tokens = np.concatenate(self.encode_spaced_pieces(num_pieces=NUM_PROBES, piece_bytes=PROBE_BYTES))
        return self.tokenizer.count_bytes(tokens) / len(tokens)

    def encode_spaced_pieces(self, *, num_pieces: int, piece_bytes: int) -> list[Tokens]:
        """Encode evenly spaced pieces of the text. The end-of-text token separates a piece's documents.

        Raises:
            DataError: If the text is empty.
        """
        if self.num_bytes == 0:
            raise DataError("there is no text to train or evaluate on.", hint="Use a larger dataset.")
        pieces = []
        for part in find_spaced_slices(self.num_bytes, num_pieces, piece_bytes):
            first, *others = (self.tokenizer.encode(bytes(document)) for document in self._text[part].documents)
            pieces.append(np.concatenate([first, *(np.append(END_OF_TEXT, tokens) for tokens in others)]))
        return pieces

    def estimate_bytes(self, num_tokens: int) -> int:
        """Return the size that `num_tokens` tokens usually have, but at most that of the text."""
        return min(self.num_bytes, round(num_tokens * self.bytes_per_token))

    def read(self, starts: Iterable[int], num_tokens: int) -> Tokens:
        """Return the first `num_tokens` tokens from each byte offset in `starts` [B], as [B, num_tokens]."""
        return np.stack([self._read_sequence(start, num_tokens) for start in starts])

    def _read_sequence(self, start: int, num_tokens: int) -> Tokens:
        pieces = []
        num_missing = num_tokens
        for tokens in self._iter_tokens(start, block_bytes=max(1024, self.estimate_bytes(num_tokens) // 2)):
            pieces.append(tokens[:num_missing])
            num_missing -= len(pieces[-1])
            if num_missing == 0:
                break
        return np.concatenate(pieces)

    def _iter_tokens(self, start: int, block_bytes: int) -> Iterator[Tokens]:
        """Yield the tokens from the byte offset `start` on, in pieces and without end."""
        while True:
            for document, offset in self._text.iter_documents(start):
                if offset == 0:
                    yield np.array([END_OF_TEXT], np.int64)
                rest = memoryview(document)[offset:] if isinstance(document, bytes) else document[offset:]
                yield from self.tokenizer.iter_encode(rest, block_bytes)
            start = 0


def sample_batch(text: TokenizedText, *, seed: int, step: int, batch_size: int, seq_len: int) -> Tokens:
    """Sample sequences [B, L + 1] at random offsets that depend only on `seed` and `step`."""
    rng = np.random.default_rng([seed, step])
    starts = rng.integers(max(1, text.num_bytes), size=batch_size)
    return text.read(starts.tolist(), seq_len + 1)


class TBPTTBatch(NamedTuple):
    """A batch with one sequence from each of B spans."""

    tokens: Tokens
    """The sequences [B, L + 1]."""
    resets: npt.NDArray[np.bool_]
    """A mask [B] of the rows that start a span. Their neuron state is reset first."""


def sample_tbptt_batch(
    text: TokenizedText, *, seed: int, step: int, batch_size: int, seq_len: int, span_sequences: int
) -> TBPTTBatch:
    """Sample a batch in which each row continues where it ended `INTERLEAVE_STEPS` steps earlier.

    After `span_sequences` sequences, a row starts a new span. The rows are staggered, so they start new spans at
    different steps. Spans are shortened if `text` is too short for them. They are drawn without replacement, so each
    epoch reads nearly all of `text` once.
    """
    span_sequences = min(span_sequences, text.num_bytes // text.estimate_bytes(seq_len))
    span_bytes = text.estimate_bytes(span_sequences * seq_len)
    # Steps take turns between `INTERLEAVE_STEPS` groups of B spans. A row has read `row_steps` sequences in its group,
    # counting a head start that staggers the rows. `number` gives each (span index, group, row) a span of its own.
    group_step, group = divmod(step, INTERLEAVE_STEPS)
    sequences = []
    resets = []
    for row in range(batch_size):
        row_steps = group_step + row * span_sequences // batch_size
        span_index, position = divmod(row_steps, span_sequences)
        number = (span_index * INTERLEAVE_STEPS + group) * batch_size + row
        start = find_span(text.num_bytes, span_bytes, [seed], number)
        # Only encoding the span from its start says where this sequence begins. That is cheap next to a training step.
        (span,) = text.read([start], (position + 1) * seq_len + 1)
        sequences.append(span[position * seq_len :])
        resets.append(position == 0)
    return TBPTTBatch(np.stack(sequences), np.array(resets))


def count_spans(num_bytes: int, span_bytes: int) -> int:
    """Return the number of spans in one epoch of a text. The bytes that are left over let their boundaries move."""
    return max(1, num_bytes // span_bytes - 1)


def find_span(num_bytes: int, span_bytes: int, seeds: Sequence[int], number: int) -> int:
    """Return the offset of the `number`-th span that is drawn from a text.

    Each epoch cuts the text into spans at new boundaries, and visits them with a stride that is coprime to their count.
    Unlike a shuffled list, this needs no memory for a large text.
    """
    num_spans = count_spans(num_bytes, span_bytes)
    epoch, index = divmod(number, num_spans)
    rng = np.random.default_rng([*seeds, epoch])
    shift = int(rng.integers(num_bytes - num_spans * span_bytes + 1))
    first = int(rng.integers(num_spans))
    stride = int(num_spans / GOLDEN_RATIO)  # This spreads any run of consecutive spans evenly over the text.
    while math.gcd(stride, num_spans) != 1:
        stride += 1
    return shift + (first + index * stride) % num_spans * span_bytes


def take_spaced_sequences(text: TokenizedText, *, num_sequences: int, seq_len: int) -> Tokens:
    """Take evenly spaced sequences [B, L] from `text`, without randomness."""
    last_start = text.num_bytes - text.estimate_bytes(seq_len)
    starts = np.linspace(0, last_start, num_sequences).astype(np.int64)
    return text.read(starts.tolist(), seq_len)


def take_eval_sequences(text: TokenizedText, *, num_sequences: int, seq_len: int) -> Tokens:
    """Take evenly spaced sequences [B, L + 1]. A short text reduces B and L, so that little of it is read twice."""
    num_tokens = round(text.num_bytes / text.bytes_per_token)
    seq_len = min(seq_len, num_tokens)
    num_sequences = max(1, min(num_sequences, num_tokens // seq_len))
    return take_spaced_sequences(text, num_sequences=num_sequences, seq_len=seq_len + 1)
