"""Texts that probe the rule for cutting words, and tokenizers whose merges apply to a given text."""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise

from hypothesis import strategies as st

from spikemesh.lm.tokenizer import Tokenizer

CHARACTERS = "aZ09 \n\t\0\x7f'.!/:@[`{~\x80\x85\xa0é٣\u2028\u3000語😀\U0010ffff"
"""The ends of each class, characters of every length, and some that Unicode counts as spaces or digits."""

_counts = st.sampled_from([1, 1, 2, 3, 31, 32, 33, 34, 64, 65])
_runs = st.builds(str.__mul__, st.sampled_from(CHARACTERS), _counts)
valid_texts = st.lists(_runs | st.text(CHARACTERS, max_size=6) | st.text(max_size=4), max_size=12).map("".join)

_invalid_runs = st.builds(bytes.__mul__, st.sampled_from([b"\x80", b"\xff", b"\xe8\xaa"]), st.integers(1, 140))
any_bytes = st.lists(valid_texts.map(str.encode) | _invalid_runs | st.binary(max_size=8), max_size=4).map(b"".join)


@st.composite
def tokenizers(draw: st.DrawFn, text: bytes) -> Tokenizer:
    """Merge random neighbors among the tokens of `text`. Some of these merges cross the end of a word."""
    random = draw(st.randoms(use_true_random=True))
    tokenizer = Tokenizer()
    for _ in range(draw(st.integers(10, 40))):
        tokens = tokenizer.encode(text).tolist()
        if pairs := sorted(set(pairwise(tokens))):
            with suppress(ValueError):  # The token is too long, or exists already.
                tokenizer = Tokenizer([*tokenizer.merges, random.choice(pairs)])
    return tokenizer
