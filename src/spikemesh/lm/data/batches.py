"""Encode a text on demand, and take sequences of its tokens.

A sequence starts at a byte offset, and the text is encoded from there on. Workers take their training batches from
`stream`, and the functions here serve calibration and evaluation.

Shape letters: B is the number of sequences and L is the sequence length. Sequences for next-token prediction have L + 1
tokens, so that they include the last target.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cached_property

import numpy as np
import numpy.typing as npt

from spikemesh.errors import DataError
from spikemesh.lm.data.documents import Text, find_spaced_slices, to_documents
from spikemesh.lm.tokenizer.protocol import BLOCK_BYTES, TextTokenizer, TokenBlock, Tokens, begin_sequence, unmask

NUM_PROBES = 64
PROBE_BYTES = 2048
"""The bytes per token of a text are measured on this many evenly spaced pieces of this size."""


class TokenizedText:
    """A text that is encoded on demand. The end-of-text token precedes each of its documents.

    The first document follows the last one again, so a sequence may start anywhere and have any length. If the model
    expects a BOS, each sequence starts with one. Some `Tokens` may be masked.

    Attributes:
        text: The documents.
        tokenizer: Encodes the text.
        num_bytes: The size of the text.
    """

    def __init__(self, text: Text, tokenizer: TextTokenizer) -> None:
        self.text = to_documents(text)
        self.tokenizer = tokenizer
        self.num_bytes = len(text)
        self._separator = ~tokenizer.end_of_text if tokenizer.has_bos else tokenizer.end_of_text

    @cached_property
    def _probe(self) -> Tokens:
        return np.concatenate(self.encode_spaced_pieces(num_pieces=NUM_PROBES, piece_bytes=PROBE_BYTES))

    @cached_property
    def bytes_per_token(self) -> float:
        """The mean size of a token in a fixed sample of the text. Raise `DataError` if the text is empty."""
        tokens = unmask(self._probe)
        num_bytes = self.tokenizer.count_bytes(tokens)
        if num_bytes == 0:
            raise DataError("the model's tokenizer drops all of this text.", hint="Use another dataset.")
        return num_bytes / len(tokens)

    def encode_spaced_pieces(self, *, num_pieces: int, piece_bytes: int) -> list[Tokens]:
        """Encode evenly spaced pieces of the text. The end-of-text token separates a piece's documents.

        Raises:
            DataError: If the text is empty.
        """
        if self.num_bytes == 0:
            raise DataError("there is no text to train or evaluate on.", hint="Use a larger dataset.")
        pieces = []
        for part in find_spaced_slices(self.num_bytes, num_pieces, piece_bytes):
            first, *others = (self.tokenizer.encode(bytes(document)) for document in self.text[part].documents)
            pieces.append(np.concatenate([first, *(np.append(self._separator, tokens) for tokens in others)]))
        return pieces

    def estimate_bytes(self, num_tokens: int) -> int:
        """Return the size that `num_tokens` tokens usually have, but at most that of the text."""
        return min(self.num_bytes, round(num_tokens * self.bytes_per_token))

    def read(self, starts: Iterable[int], num_tokens: int) -> Tokens:
        """Return the first `num_tokens` tokens from each byte offset in `starts` [B], as [B, num_tokens]."""
        return np.stack([self._read_sequence(start, num_tokens) for start in starts])

    def find_offsets(self, first_token: int, stride: int) -> npt.NDArray[np.int64]:
        """Encode the whole text, and return the byte offsets of the tokens `first_token + i * stride`."""
        found = [np.empty(0, np.int64)]
        next_token = first_token  # Counted from the start of the current block.
        for tokens, offsets in self._iter_blocks(0, BLOCK_BYTES):
            if next_token < len(tokens):
                found.append(offsets[next_token::stride].copy())  # A view would keep the whole block in memory.
                next_token += stride * len(found[-1])
            next_token -= len(tokens)
        return np.concatenate(found)

    def _read_sequence(self, start: int, num_tokens: int) -> Tokens:
        block_bytes = max(1024, self.estimate_bytes(num_tokens) // 2)
        pieces = []
        num_missing = num_tokens + 1  # `begin_sequence` may drop one.
        while True:
            for tokens, _ in self._iter_blocks(start, block_bytes):
                pieces.append(tokens[:num_missing])
                num_missing -= len(pieces[-1])
                if num_missing == 0:
                    return begin_sequence(np.concatenate(pieces), self.tokenizer)[:num_tokens]
            start = 0

    def _iter_blocks(self, start: int, block_bytes: int) -> Iterator[TokenBlock]:
        """Yield the tokens from the byte offset `start` to the end of the text, in pieces."""
        for document, offset in self.text.iter_documents(start):
            if offset == 0:
                yield TokenBlock(np.array([self._separator], np.int64), np.array([start], np.int64))
            for tokens, offsets in self.tokenizer.iter_blocks(document, offset, block_bytes):
                yield TokenBlock(tokens, offsets + (start - offset))
            start += len(document) - offset


def sample_batch(text: TokenizedText, *, seed: int, step: int, batch_size: int, seq_len: int) -> Tokens:
    """Sample sequences [B, L + 1] at random offsets that depend only on `seed` and `step`."""
    rng = np.random.default_rng([seed, step])
    starts = rng.integers(max(1, text.num_bytes), size=batch_size)
    return text.read(starts.tolist(), seq_len + 1)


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
