"""What datasets and training need from a tokenizer."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Protocol, SupportsBytes

import numpy as np
import numpy.typing as npt

Tokens = npt.NDArray[np.int64]

BLOCK_BYTES = 1 << 16


class LazyBytes(Protocol):
    """Bytes, or a view of them whose slices are read on demand."""

    def __len__(self) -> int: ...
    def __getitem__(self, part: slice, /) -> SupportsBytes | memoryview: ...


class TextTokenizer(Protocol):
    """Converts between bytes and tokens. Several threads may use it at once."""

    end_of_text: int
    """The token that precedes each document."""
    token_sizes: npt.NDArray[Any]
    """The number of bytes of each token."""

    def __len__(self) -> int: ...

    def encode(self, text: str | bytes) -> Tokens:
        """Return the tokens [L] of a text, without an end-of-text token."""

    def iter_encode(self, text: LazyBytes, block_bytes: int = BLOCK_BYTES) -> Iterator[Tokens]:
        """Yield the same tokens in pieces, some of which may be empty. Read about `block_bytes` at a time."""

    def decode(self, tokens: Iterable[int]) -> bytes:
        """Return the bytes of some tokens."""

    def count_bytes(self, tokens: npt.NDArray[Any]) -> int:
        """Return the number of bytes in an array of tokens of any shape."""
