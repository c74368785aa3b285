"""Learn merges with Hugging Face's `tokenizers` library, and describe a tokenizer in that library's format.

The library identifies a token by its *spelling*, in which each byte is one printable character.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from itertools import count
from typing import Any

import msgspec

from spikemesh.lm.tokenizer.bpe import END_OF_TEXT, MAX_TOKEN_BYTES, Tokenizer

END_OF_TEXT_NAME = "<|end of text|>"
"""No spelling contains a blank, so no merge can collide with this name."""

MIN_FREQUENCY = 10
"""A rarer pair is not merged. The model could not learn its token, and the token could reveal a private string."""

_LETTER = r"[A-Za-z\x{80}-\x{10FFFF}]"
_SYMBOL = r"[!-/:-@\[-`{-~]"
_SPACE = r"[\x00- \x7F]"
WORD_PATTERN = rf"(?: |{_SYMBOL})?{_LETTER}{{1,32}}| ?[0-9]{{1,32}}| ?{_SYMBOL}{{1,32}}|{_SPACE}{{1,32}}"
"""Matches the same words as `sm_measure_word` in the C runtime."""


def learn_tokenizer(sample: Iterable[bytes], vocab_size: int) -> Tokenizer:
    """Learn a tokenizer of up to `vocab_size` tokens. A small sample may give fewer.

    Args:
        sample: Pieces of text. Bytes that are not valid UTF-8 are ignored, because the library reads only strings.
        vocab_size: The number of tokens, including the 256 bytes and the end-of-text token.
    """
    import tokenizers

    spellings = spell_bytes()
    learner = tokenizers.Tokenizer.from_str(json.dumps(_describe({}, [])))
    trainer = tokenizers.trainers.BpeTrainer(
        vocab_size=vocab_size - 1,  # It does not know the end-of-text token.
        min_frequency=MIN_FREQUENCY,
        initial_alphabet=spellings,
        max_token_length=MAX_TOKEN_BYTES + 1,  # The library's limit is exclusive.
        show_progress=False,
    )
    learner.train_from_iterator((text.decode(errors="ignore") for text in sample), trainer)

    # The library numbers its tokens in another order, so find ours by their spellings.
    ids = {spelling: byte for byte, spelling in enumerate(spellings)}
    merges: list[tuple[int, int]] = []
    for left, right in json.loads(learner.to_str())["model"]["merges"]:
        # Skip what `Tokenizer` would refuse, so that this does not depend on how a version reads the limits.
        if left in ids and right in ids and left + right not in ids and len(left + right) <= MAX_TOKEN_BYTES:
            merges.append((ids[left], ids[right]))
            ids[left + right] = END_OF_TEXT + len(merges)
    return Tokenizer(merges)


def describe_tokenizer(tokenizer: Tokenizer) -> dict[str, Any]:
    """Return the contents of a `tokenizer.json` that gives the same IDs. This does not need the library."""
    byte_spellings = spell_bytes()
    spellings = ["".join(byte_spellings[byte] for byte in token) for token in tokenizer.token_bytes]
    spellings[END_OF_TEXT] = END_OF_TEXT_NAME
    vocabulary = {spelling: token for token, spelling in enumerate(spellings)}
    # The other form of a merge is one string, which the library would skip as a comment if it began with "#version".
    merges = [[spellings[left], spellings[right]] for left, right in tokenizer.merges]
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    end_of_text = {"id": END_OF_TEXT, "content": END_OF_TEXT_NAME, "special": True, **flags}
    return _describe(vocabulary, merges) | {"added_tokens": [end_of_text]}


class _Model(msgspec.Struct):
    vocab: dict[str, int]
    merges: list[tuple[str, str]]


def parse_description(description: dict[str, Any]) -> Tokenizer:
    """Invert `describe_tokenizer`. Raise `ValueError` if the untrusted `description` has other tokens than ours."""
    try:
        model = msgspec.convert(description["model"], _Model)
        tokenizer = Tokenizer((model.vocab[left], model.vocab[right]) for left, right in model.merges)
    except (KeyError, msgspec.ValidationError) as error:
        raise ValueError(f"it is no byte-level BPE tokenizer ({error!s:.100})") from error
    if describe_tokenizer(tokenizer)["model"]["vocab"] != model.vocab:
        raise ValueError("its vocabulary does not follow from its merges")
    return tokenizer


def _describe(vocabulary: dict[str, int], merges: list[list[str]]) -> dict[str, Any]:
    split = {"type": "Split", "pattern": {"Regex": WORD_PATTERN}, "behavior": "Isolated", "invert": False}
    byte_level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": False, "use_regex": False}
    return {
        "version": "1.0",
        "pre_tokenizer": {"type": "Sequence", "pretokenizers": [split, byte_level]},
        "decoder": byte_level,
        "model": {"type": "BPE", "vocab": vocabulary, "merges": merges},
    }


def spell_bytes() -> list[str]:
    """Return each byte's character. A visible Latin-1 byte is itself, and the others are those from U+0100 on."""
    unused = map(chr, count(0x100))
    return [char if char.isprintable() and char != " " else next(unused) for char in map(chr, range(256))]
