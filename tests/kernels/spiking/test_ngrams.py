"""Test how the most recent bytes select a row of an n-gram, word or line table."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.kernels.spiking.ngrams import LINE, MAX_WORD, WORD, context_length, lookup_rows

NUM_ROWS = 1 << 20


def compute_rows(order: int, text: bytes, *, num_rows: int = NUM_ROWS) -> list[int]:
    """Return the row for each byte of `text`, and check that NumPy and torch agree."""
    padding = [-1] * (context_length(order, num_rows) - 1)
    history = np.array([*padding, *text], np.int64)[:, None]
    rows = lookup_rows(order, num_rows, history, length=len(text))
    assert np.array_equal(rows, lookup_rows(order, num_rows, torch.from_numpy(history), length=len(text)).numpy())
    return rows[:, 0].tolist()  # type: ignore[no-any-return]


@given(st.text("ab\n", max_size=40).map(str.encode), st.integers(2, 20))
def test_line_row_is_the_position_in_the_line(text: bytes, num_rows: int) -> None:
    """The position is capped at the last row, which is also used before the first newline."""
    expected = [
        min(num_rows - 1, end - text.rfind(b"\n", 0, end) - 1) if b"\n" in text[:end] else num_rows - 1
        for end in range(1, len(text) + 1)
    ]
    assert compute_rows(LINE, text, num_rows=num_rows) == expected


@pytest.mark.parametrize(("one", "other"), [(b"in the", b"on The"), (b"x=value_1", b"(value_1")])
def test_word_row_ignores_context_and_case(one: bytes, other: bytes) -> None:
    assert compute_rows(WORD, one)[-3:] == compute_rows(WORD, other)[-3:]


def test_word_row_depends_on_every_letter() -> None:
    words = [b"the", b"then", b"hen", b"ethn", b"a" * MAX_WORD]
    assert len({compute_rows(WORD, word)[-1] for word in words}) == len(words)


@pytest.mark.parametrize("order", [2, 3])
def test_ngram_row_depends_only_on_the_last_bytes(order: int) -> None:
    one = compute_rows(order, b"abcxyz")
    other = compute_rows(order, b"qrsxyz")
    assert one[-1] == other[-1] and one[-4] != other[-4]
