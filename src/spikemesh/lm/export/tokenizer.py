"""Describe the exported model's tokenizer in the format of the `tokenizers` library. A token's ID is its byte.

The model has only 256 tokens, so the special tokens of transformers must reuse the IDs of bytes.
"""

from __future__ import annotations

from itertools import count
from typing import Any

from spikemesh.lm.model.layout import VOCAB_SIZE

SPECIAL_IDS = {"pad": 0xFD, "eos": 0xFE, "bos": 0xFF}
"""The special tokens take the IDs of bytes that never occur in UTF-8."""


def build_tokenizer() -> dict[str, Any]:
    """Return the contents of `tokenizer.json`: a byte-level BPE model without merges."""
    specials = {byte: f"<|{role}|>" for role, byte in SPECIAL_IDS.items()}
    # The `ByteLevel` step spells a visible Latin-1 byte as itself, and the others as characters from U+0100 on.
    unused = map(chr, count(0x100))
    spellings = [char if char.isprintable() and char != " " else next(unused) for char in map(chr, range(VOCAB_SIZE))]
    vocabulary = {specials.get(byte, spelling): byte for byte, spelling in enumerate(spellings)}
    byte_level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": False, "use_regex": False}
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    return {
        "version": "1.0",
        "added_tokens": [{"id": byte, "content": text, "special": True, **flags} for byte, text in specials.items()],
        "pre_tokenizer": byte_level,
        "decoder": byte_level,
        "model": {"type": "BPE", "vocab": vocabulary, "merges": []},
    }


def build_tokenizer_config() -> dict[str, Any]:
    """Return the contents of `tokenizer_config.json`."""
    return {
        "tokenizer_class": "PreTrainedTokenizerFast",
        **{f"{role}_token": f"<|{role}|>" for role in SPECIAL_IDS},
        "split_special_tokens": True,  # A text that contains "<|bos|>" is encoded as those seven bytes.
        "clean_up_tokenization_spaces": False,
        "model_input_names": ["input_ids", "attention_mask"],
        "padding_side": "left",
    }
