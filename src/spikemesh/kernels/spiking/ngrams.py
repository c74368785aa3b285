"""Map the most recent bytes of a sequence to a row of an n-gram embedding table.

The model adds these rows to the embedding of the current byte, which gives it the recent context at little cost.

Each table has an integer *order*, which determines how the row is chosen. With a positive order n, the row index is a
hash of the last n bytes. With the special order `WORD`, the row index is a hash of the current word. With the special
order `LINE`, it is the position in the current line.

The functions accept both NumPy arrays and torch tensors of int64, so they multiply by booleans instead of calling
`where`. `runtime/spikemesh.c` must select the same rows, and changing a hash invalidates every trained table.

Shapes: T tokens of history, B batch.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

WORD, LINE = 0, -1
"""Special orders for the word table and the line-position table."""
MAX_WORD = 16
"""A word's row depends only on this many characters at the end of the word."""


def context_length(order: int, num_rows: int) -> int:
    """Return how many of the most recent tokens determine the row."""
    if order == LINE:
        return num_rows - 1
    if order == WORD:
        return MAX_WORD
    return order


def lookup_rows(order: int, num_rows: int, history: Any, *, length: int) -> Any:
    """Return the table row for each of the last `length` tokens, as [length, B].

    `history` [T, B] must hold at least `length + context_length(order, num_rows) - 1` tokens. Use -1 for positions
    before the start of a sequence.
    """
    context = context_length(order, num_rows)
    history = history[len(history) - length - context + 1 :]
    if order == LINE:
        return line_rows(history, context)
    if order == WORD:
        history = to_word_chars(history)
    recent = [history[context - 1 - k : context - 1 - k + length] for k in range(context)]
    return (word_rows if order == WORD else ngram_rows)(recent, num_rows)


def to_word_chars(tokens: Any) -> Any:
    """Lowercase ASCII letters, keep digits, `_`, `'` and non-ASCII bytes, and map everything else to 0."""
    lowercase = tokens | 32  # In ASCII, the two cases differ in this bit.
    latin = (lowercase >= ord("a")) & (lowercase <= ord("z"))
    digits = (tokens >= ord("0")) & (tokens <= ord("9"))
    others = digits | (tokens == ord("_")) | (tokens == ord("'")) | (tokens >= 128)
    return latin * lowercase + others * tokens


def ngram_rows(recent: Sequence[Any], num_rows: int) -> Any:
    """Hash an n-gram. `recent` holds its bytes, newest first, with -1 for missing ones."""
    value: Any = 0
    for tokens in recent:
        value = _mix(value, tokens + 1)
    return _to_row(value, num_rows)


def word_rows(recent: Sequence[Any], num_rows: int) -> Any:
    """Hash the current word. `recent` holds `to_word_chars` of the last `MAX_WORD` bytes, newest first."""
    value: Any = 0
    in_word: Any = 1
    for letters in recent:
        in_word = in_word * (letters > 0)
        value = value + in_word * (_mix(value, letters) - value)  # Stops changing at the start of the word.
    return _to_row(value, num_rows)


def line_rows(history: Any, context: int) -> Any:
    """Return each token's position in its line: the number of bytes since the last newline, capped at `context`.

    The first `context - 1` tokens of `history` only provide context and get no result. A token with no newline before
    it gets the value `context`, because the start of its line is unknown.
    """
    count = (history != ord("\n")) * 1
    window = 1
    while window < context:  # `count` is capped at `window` so far, and each pass raises that cap by `extension`
        extension = min(window, context - window)
        # A count at the cap may be too low. The token `extension` back is in the same line, so count on from there.
        count = count[extension:] + (count[extension:] == window) * (count[:-extension] + extension - window)
        window += extension
    return count


def _mix(value: Any, item: Any) -> Any:
    """Take one step of a polynomial hash. Keeping 31 bits ensures that no product overflows int64."""
    return (value * 1_000_003 + item) & 0x7FFFFFFF


def _to_row(value: Any, num_rows: int) -> Any:
    """Spread hashes over the rows with Knuth's multiplicative hash, without its poorly mixed low bits."""
    return (value * 2_654_435_761 >> 7) % num_rows
