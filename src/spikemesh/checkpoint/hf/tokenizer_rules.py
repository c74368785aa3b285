"""Read how a tokenizer turns text into tokens, apart from its vocabulary, in a form that can be compared.

Two models with one vocabulary have still learned from different tokens if only one of them lowercases its text. Each
version of transformers saves the same rules in another way, and those differences are removed here. Decoding, padding,
truncation and offsets do not change the tokens of a text, so they are left out.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from itertools import zip_longest
from pathlib import Path
from typing import Any

import numpy as np

from spikemesh.checkpoint.hf.vocabulary import TOKENIZER_JSON, read_as_utf8

TOKENIZER_CONFIG = "tokenizer_config.json"
MERGES_TXT = "merges.txt"
RULE_FILES = (TOKENIZER_JSON, TOKENIZER_CONFIG, MERGES_TXT)

CONFIG_KEYS = ("do_lower_case", "strip_accents", "tokenize_chinese_chars", "add_prefix_space")
"""transformers prefers these to the rules in `tokenizer.json`."""
ADDED_TOKEN_KEYS = ("lstrip", "rstrip", "single_word")

HARMLESS_STEP_KEYS = ("trim_offsets", "str_rep")
STEP_DEFAULTS: dict[str, dict[str, Any]] = {
    "ByteLevel": {"use_regex": True},
    "Metaspace": {"prepend_scheme": "always", "split": True},
}
MODEL_KEYS = ("continuing_subword_prefix", "end_of_word_suffix", "byte_fallback", "ignore_merges")

OLD_LLAMA_NORMALIZER = [
    {"type": "Prepend", "prepend": "\u2581"},
    {"type": "Replace", "pattern": {"String": " "}, "content": "\u2581"},
]
LLAMA_PRE_TOKENIZER = {"type": "Metaspace", "replacement": "\u2581", "prepend_scheme": "always", "split": False}

Rules = dict[str, object]


def read_rules(folder: Path) -> Rules:
    """Return the rules that the files in `folder` state, by a name for messages. Unknown formats state none."""
    rules: Rules = {}
    for iter_rules in (_iter_merges_txt, _iter_config, _iter_tokenizer_json):
        with suppress(ValueError, TypeError, LookupError, AttributeError, RecursionError):
            rules.update(iter_rules(folder))
    return rules


def find_differing_rule(rules: Rules, other_rules: Rules) -> tuple[str, object, object] | None:
    """Return the first rule that both state differently, and its values. Of lists, return the first differing items."""
    for name, value in rules.items():
        other = other_rules.get(name, value)
        if value == other:
            continue
        if isinstance(value, list) and isinstance(other, list):
            value, other = next(pair for pair in zip_longest(value, other) if pair[0] != pair[1])
        return name, value, other
    return None


def _iter_merges_txt(folder: Path) -> Iterator[tuple[str, object]]:
    lines = read_as_utf8(folder / MERGES_TXT).splitlines()
    if pairs := [line.decode().split(" ") for line in lines if line and not line.startswith(b"#version")]:
        yield "merges", [f"{left} {right}" for left, right in pairs]


def _iter_config(folder: Path) -> Iterator[tuple[str, object]]:
    config = json.loads(read_as_utf8(folder / TOKENIZER_CONFIG))
    yield from ((key, config[key]) for key in CONFIG_KEYS if config.get(key) is not None)


def _iter_tokenizer_json(folder: Path) -> Iterator[tuple[str, object]]:
    tokenizer = json.loads(read_as_utf8(folder / TOKENIZER_JSON))
    normalizer = _list_steps(tokenizer.get("normalizer"))
    pre_tokenizer = _list_steps(tokenizer.get("pre_tokenizer"))
    if normalizer == OLD_LLAMA_NORMALIZER and not pre_tokenizer:
        normalizer = []
        pre_tokenizer = [LLAMA_PRE_TOKENIZER]
    yield "normalizer", normalizer
    yield "pre_tokenizer", pre_tokenizer
    steps = _list_steps(tokenizer.get("post_processor"))
    yield "post_processor", [template for step in steps if (template := _describe_template(step)) != "$A"]

    model = tokenizer["model"]
    yield from ((key, model.get(key) or False) for key in MODEL_KEYS)
    yield "merges", [merge if isinstance(merge, str) else " ".join(merge) for merge in model.get("merges") or ()]
    if isinstance(model["vocab"], list):  # Versions write a float32 with different numbers of digits.
        yield "scores", [float(np.float32(score)) for _, score in model["vocab"]]
    for token in tokenizer.get("added_tokens") or ():
        yield f"options of the token {token['content']!r:.50}", [key for key in ADDED_TOKEN_KEYS if token.get(key)]


def _list_steps(step: Any) -> list[dict[str, Any]]:
    """Flatten a part of the pipeline, and give each step the fields that the newest version would."""
    if not step:
        return []
    if step["type"] == "Sequence":
        parts = step.get("normalizers") or step.get("pretokenizers") or step.get("processors") or ()
        return [inner for part in parts for inner in _list_steps(part)]
    fields = STEP_DEFAULTS.get(step["type"], {}) | {key: step[key] for key in step if key not in HARMLESS_STEP_KEYS}
    if step["type"] == "Metaspace":
        # "first" is transformers' repair of "always", and differs from it only after a special token.
        is_prepended = fields.pop("add_prefix_space", True) and fields["prepend_scheme"] != "never"
        fields["prepend_scheme"] = "always" if is_prepended else "never"
    return [fields]


def _describe_template(step: dict[str, Any]) -> str:
    """Return the tokens that a step of the post-processor puts around a text, as in "[CLS] $A [SEP]"."""
    if "cls" in step:
        return f"{step['cls'][0]} $A {step['sep'][0]}"
    parts = step.get("single", [{}])
    return " ".join(part["SpecialToken"]["id"] if "SpecialToken" in part else "$A" for part in parts)
