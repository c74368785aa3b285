"""What datasets and training need from a tokenizer."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple, Protocol, SupportsBytes

import numpy as np
import numpy.typing as npt

from spikemesh.errors import DataError

Tokens = npt.NDArray[np.int64]
"""Token IDs. A *masked* token is read by the model but counts in no loss, and is stored as the negative number `~id`.

Only a tokenizer of Hugging Face masks any: its BOS, and the prompts of a run that trains on the assistant's turns.
"""

Messages = list[dict[str, object]]
"""A conversation in OpenAI's layout. Each turn has a `role`, and a string as its `content`.

An answer with a `weight` of 0 is read like a prompt.
"""
Tools = list[dict[str, object]]
"""The JSON schemas of the functions that the assistant may call."""
ChatTemplate = Callable[[Messages, Tools | None], bytes | DataError]
"""Returns the text of a conversation, or the reason why it must be skipped."""

BLOCK_BYTES = 1 << 16


class LazyBytes(Protocol):
    """Bytes, or a view of them whose slices are read on demand."""

    def __len__(self) -> int: ...
    def __getitem__(self, part: slice, /) -> SupportsBytes | memoryview: ...


class TokenBlock(NamedTuple):
    """Consecutive tokens [L] of a text, and the byte offset [L] at which each starts."""

    tokens: Tokens
    offsets: npt.NDArray[np.int64]


class TextTokenizer(Protocol):
    """Converts between bytes and tokens. Several threads may use it at once."""

    end_of_text: int
    """The token that precedes each document."""
    has_bos: bool
    """Whether that token is a BOS, which the model expects at the start of every sequence and never predicts."""
    stop_tokens: frozenset[int]
    """The tokens that end a generated text."""

    def __len__(self) -> int: ...

    def encode(self, text: str | bytes) -> Tokens:
        """Return the tokens [L] of a text, without an end-of-text token."""

    def iter_encode(self, text: LazyBytes, block_bytes: int = BLOCK_BYTES) -> Iterator[Tokens]:
        """Yield the same tokens in pieces, some of which may be empty. Read about `block_bytes` at a time."""

    def iter_blocks(self, text: LazyBytes, start: int, block_bytes: int) -> Iterator[TokenBlock]:
        """Yield a document's tokens for training, from the byte offset `start` on. That may lie within a character.

        They are those of `iter_encode`. With `has_bos`, EOS follows, because no other token would end the text.
        """

    def decode(self, tokens: Iterable[int]) -> bytes:
        """Return the bytes of some tokens."""

    def count_bytes(self, tokens: npt.NDArray[Any]) -> int:
        """Return the size of what the unmasked tokens decode to. The text may have differed, if it was normalized."""

    def remove_prompts(self, text: LazyBytes) -> LazyBytes:
        """Return a text without the parts whose tokens are masked."""


def unmask(tokens: Tokens) -> Tokens:
    """Return the IDs of all tokens."""
    return np.maximum(tokens, ~tokens)


def begin_sequence(tokens: Tokens, tokenizer: TextTokenizer) -> Tokens:
    """Return a sequence [L] that was cut out of a text, with a BOS in place of its first token if the model needs one.

    The second token is then masked, because the model would learn to start its texts in the middle of a sentence. If
    it is a BOS itself, the sequence starts there, and is one token shorter.
    """
    if tokenizer.has_bos and tokenizer.end_of_text in unmask(tokens[1:2]):
        return tokens[1:]
    if not tokenizer.has_bos or tokenizer.end_of_text in unmask(tokens[:1]):
        return tokens
    return np.concatenate([[~tokenizer.end_of_text], ~unmask(tokens[1:2]), tokens[2:]])
