"""What a merge says of rows that stand for tokens."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from spikemesh.cli.render.text import shown, some

if TYPE_CHECKING:
    from spikemesh.checkpoint.hf.vocab_alignment import MatchedRows
    from spikemesh.checkpoint.hf.vocabulary import MixedRows


def rows_said(matched: MatchedRows) -> Iterator[str]:
    """Whose tokens the rows are, and which are not among them."""
    padding = matched.num_rows - matched.num_tokens
    yield (
        f"Rows of {some(matched.tensors)} are matched by tokens, and are those of {shown(matched.tokenizer)}: "
        f"{matched.num_rows}{f', of which {padding} stand for no token' if padding else ''}."
    )
    if matched.added:
        yield f"Tokens of others that follow those ({len(matched.added)}): {some(matched.added)}."
    for path, tokens in matched.without_row.items():
        yield f"Tokens of {shown(path)} that are not among them, left out ({len(tokens)}): {some(tokens)}."


def mixed_said(mixed: MixedRows) -> str:
    """Rows that were not matched, although they stand for different tokens."""
    tokens = " and ".join(f"{token[:50]!r} in {shown(path)}" for path, token in mixed.tokens.items())
    return (
        f"Rows for different tokens become one by their place ({mixed.num_rows}): row {mixed.first} is {tokens}. "
        "--vocab base or --vocab union keeps them apart."
    )
