"""A handmade tokenizer, for tests that must tell tokens from bytes. It needs neither data nor `tokenizers`."""

from __future__ import annotations

from collections.abc import Iterable

from spikemesh.lm.tokenizer import Tokenizer


def make_tokenizer(words: Iterable[str | bytes]) -> Tokenizer:
    """Return a tokenizer that encodes each of `words` as one token. Each must be a single word for the encoder."""
    tokenizer = Tokenizer()
    for word in words:
        while len(tokens := tokenizer.encode(word).tolist()) > 1:
            tokenizer = Tokenizer([*tokenizer.merges, tokens[:2]])
    return tokenizer


WORDS = (" the", " and", " of", " to", " in", " is", " was", " a", " self", " return", " because", "er", "ing", "    ")
TOKENIZER = make_tokenizer([*WORDS, "é", "語"])
"""Has 297 tokens: common words of English and Python, two whole characters, and the first two bytes of one of them."""

OTHER_TOKENIZER = make_tokenizer(["é", "語", *WORDS])
"""Has the same tokens as `TOKENIZER` under other IDs, so that only the merges tell their models apart."""

VOCAB_SIZE = 304
"""A model of this size has some IDs that these tokenizers do not use."""
