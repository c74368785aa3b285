"""Tests that the `tokenizers` library agrees with our encoder, and of the merges that it learns."""

from __future__ import annotations

import argparse
import json
from pathlib import Path

import pytest
import tokenizers as library
from hypothesis import given, settings
from hypothesis import strategies as st

from spikemesh.lm.tokenizer import BYTE_VOCAB_SIZE, Tokenizer
from spikemesh.lm.tokenizer.bpe import MAX_TOKEN_BYTES
from spikemesh.lm.tokenizer.library import MIN_FREQUENCY, describe_tokenizer, learn_tokenizer
from testbed.runtime.tokenizer import make_tokenizer
from tests.lm.tokenizer.strategies import tokenizers, valid_texts

SAMPLE = Path(argparse.__file__).read_bytes()[:20_000].splitlines(keepends=True)


def assert_same_ids(tokenizer: Tokenizer, text: str) -> None:
    theirs = library.Tokenizer.from_str(json.dumps(describe_tokenizer(tokenizer)))
    ids = tokenizer.encode(text).tolist()
    assert theirs.encode(text).ids == ids
    assert theirs.decode(ids) == text


@pytest.mark.long
@settings(max_examples=150)
@given(st.data(), valid_texts)
def test_ids_equal_those_of_the_library(data: st.DataObject, text: str) -> None:
    assert_same_ids(data.draw(tokenizers(text.encode())), text)


def test_every_pair_of_ascii_characters_is_cut_as_the_library_does() -> None:
    pairs = [(left, right) for left in range(128) for right in range(128)]
    assert_same_ids(Tokenizer(pairs), "".join(f"{left:c}{right:c}語語\n" for left, right in pairs))


def test_merge_that_looks_like_a_comment_of_the_library_is_kept() -> None:
    assert_same_ids(make_tokenizer(["#versions"]), "#versions")


def test_learning_is_deterministic_and_fills_the_vocabulary() -> None:
    tokenizer = learn_tokenizer(SAMPLE, 400)
    assert len(tokenizer) == 400
    assert learn_tokenizer(reversed(SAMPLE), 400).merges == tokenizer.merges
    assert len(tokenizer.encode(" self")) == 1
    assert_same_ids(tokenizer, b"".join(SAMPLE).decode())


def test_learned_tokens_are_bounded() -> None:
    tokenizer = learn_tokenizer([f" {'語' * 99} {'=' * 99} {'a' * 99}".encode()] * MIN_FREQUENCY, 1000)
    assert max(map(len, tokenizer.token_bytes)) == MAX_TOKEN_BYTES


def test_rare_strings_are_not_learned() -> None:
    tokenizer = learn_tokenizer([b"secret"] * (MIN_FREQUENCY - 1) + [b"known"] * MIN_FREQUENCY, 1000)
    assert b"known" in tokenizer.token_bytes
    assert all(token in b"known" for token in tokenizer.token_bytes[BYTE_VOCAB_SIZE:])


@pytest.mark.parametrize("sample", [[], [b""], [b"\xff\x80" * 100]])
def test_sample_without_text_gives_no_merges(sample: list[bytes]) -> None:
    assert learn_tokenizer(sample, 1000).merges == ()
