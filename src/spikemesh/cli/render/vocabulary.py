"""Describe how a merge treated the embedding rows of models with different vocabularies."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from spikemesh.cli.render.text import escape_name, format_count, format_names

if TYPE_CHECKING:
    from spikemesh.checkpoint.hf.vocab_alignment import AlignmentReport
    from spikemesh.checkpoint.hf.vocabulary import TokenConflicts


def describe_alignment(report: AlignmentReport) -> Iterator[str]:
    """Yield lines that name the output vocabulary and the tokens that were added or dropped."""
    padding = report.num_rows - report.num_tokens
    yield (
        f"Aligned {format_names(report.tensors)} by token to {escape_name(report.tokenizer)}: "
        f"{format_count(report.num_rows, 'row')}{f', including {padding} of padding' if padding else ''}."
    )
    if report.added:
        yield f"Appended {format_count(len(report.added), 'token')} from other inputs: {format_names(report.added)}."
    for path, tokens in report.dropped.items():
        yield (
            f"Dropped {format_count(len(tokens), 'token')} of {escape_name(path)} that the output vocabulary lacks: "
            f"{format_names(tokens)}."
        )


def describe_conflicts(conflicts: TokenConflicts) -> str:
    """Return a warning that embedding rows with the same index were merged although they are for different tokens."""
    tokens = " and ".join(f"{token[:50]!r} in {escape_name(path)}" for path, token in conflicts.tokens.items())
    return (
        f"The tokenizers disagree on {format_count(conflicts.num_rows, 'row')}, so different tokens get merged: row "
        f"{conflicts.first_row} is {tokens}. Use --vocab base or --vocab union to align rows by token."
    )
