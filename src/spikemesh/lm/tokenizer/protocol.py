"""What datasets and training need from a tokenizer."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple, Protocol, SupportsBytes

import numpy as np
import numpy.typing as npt

from spikemesh.errors import DataError

Tokens = npt.NDArray[np.int64]

Messages = list[dict[str, object]]
"""A conversation in OpenAI's layout. Each turn has a `role`, and a string as its `content`."""
ChatTemplate = Callable[[Messages], bytes | DataError]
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
    stop_tokens: frozenset[int]
    """The tokens that end a generated text."""

    def __len__(self) -> int: ...

    def encode(self, text: str | bytes) -> Tokens:
        """Return the tokens [L] of a text, without an end-of-text token."""

    def iter_encode(self, text: LazyBytes, block_bytes: int = BLOCK_BYTES) -> Iterator[Tokens]:
        """Yield the same tokens in pieces, some of which may be empty. Read about `block_bytes` at a time."""

    def iter_blocks(self, text: LazyBytes, start: int, block_bytes: int) -> Iterator[TokenBlock]:
        """Like `iter_encode`, from the byte offset `start` on. That may lie within a character."""

    def decode(self, tokens: Iterable[int]) -> bytes:
        """Return the bytes of some tokens."""

    def count_bytes(self, tokens: npt.NDArray[Any]) -> int:
        """Return the size of what an array of tokens decodes to. The text may have differed, if it was normalized."""
