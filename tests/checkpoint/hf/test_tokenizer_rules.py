"""Models whose tokenizers cut a text differently are not merged. The library `tokenizers` is the oracle."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from tokenizers import Tokenizer

from spikemesh.checkpoint import merge, verify
from spikemesh.errors import CheckpointError
from tests.checkpoint.hf.test_vocabulary import write_model

TEXT = "Abc abc <s> a"
TOKENS = ["<s>", "▁", "A", "a", "b", "c", "ab", "bc"]
MODEL = {"type": "BPE", "vocab": {token: i for i, token in enumerate(TOKENS)}, "merges": ["a b", "b c"]}
METASPACE = {"type": "Metaspace", "replacement": "▁", "prepend_scheme": "always", "split": False}
BOS = {"id": 0, "content": "<s>", "special": True, **dict.fromkeys(["single_word", "lstrip", "rstrip"], False)}
BOS |= {"normalized": False}
TOKENIZER = {"model": MODEL, "pre_tokenizer": METASPACE, "added_tokens": [BOS]}
SEQUENCE = {"Sequence": {"id": "A", "type_id": 0}}
TEMPLATE = {"type": "TemplateProcessing", "single": [SEQUENCE], "pair": [SEQUENCE], "special_tokens": {}}
OLD_LLAMA = [{"type": "Prepend", "prepend": "▁"}, {"type": "Replace", "pattern": {"String": " "}, "content": "▁"}]

HARMFUL: dict[str, dict[str, Any]] = {
    "normalizer": {"normalizer": {"type": "Lowercase"}},
    "pre_tokenizer": {"pre_tokenizer": METASPACE | {"prepend_scheme": "never"}},
    "post_processor": {"post_processor": {"type": "BertProcessing", "cls": ["<s>", 0], "sep": ["<s>", 0]}},
    "merges": {"model": MODEL | {"merges": ["b c", "a b"]}},
    "options of the token '<s>'": {"added_tokens": [BOS | {"lstrip": True}]},
}
HARMLESS: dict[str, dict[str, Any]] = {
    "pairs": {"model": MODEL | {"merges": [["a", "b"], ["b", "c"]], "byte_fallback": False, "dropout": None}},
    "sequence": {"pre_tokenizer": {"type": "Sequence", "pretokenizers": [METASPACE | {"add_prefix_space": True}]}},
    "empty template": {"post_processor": TEMPLATE},
    "decoder": {"decoder": {"type": "Fuse"}},
    "old Llama": {"normalizer": {"type": "Sequence", "normalizers": OLD_LLAMA}, "pre_tokenizer": None},
}


def write_models(folder: Path, name: str, contents: list[str]) -> list[Path]:
    models = [write_model(folder / f"m{number}", "", number + 1) for number in range(len(contents))]
    for model, content in zip(models, contents, strict=True):
        (model / "tokenizer.json").unlink()
        (model / name).write_text(content, "utf-8")
    return models


def encode(model: Path, text: str) -> list[int]:
    return list(Tokenizer.from_file(str(model / "tokenizer.json")).encode(text).ids)


@pytest.mark.parametrize("rule", HARMFUL)
def test_different_rule_needs_a_choice(folder: Path, rule: str) -> None:
    one, other = write_models(folder, "tokenizer.json", [json.dumps(TOKENIZER), json.dumps(TOKENIZER | HARMFUL[rule])])
    assert encode(one, TEXT) != encode(other, TEXT)
    with pytest.raises(CheckpointError, match=f"differ in their {rule}.*--aux-from"):
        merge([one, other], out=folder / "out")
    with pytest.raises(CheckpointError, match=f"differ in their {rule}"):
        merge([one], base=other, out=None)
    merge([one, other], out=folder / "out", aux_from=other)
    assert encode(folder / "out", TEXT) == encode(other, TEXT) and not verify(folder / "out", [one, other]).differences


@pytest.mark.parametrize("name", HARMLESS)
def test_same_rules_in_another_form_are_accepted(folder: Path, name: str) -> None:
    one, other = write_models(folder, "tokenizer.json", [json.dumps(TOKENIZER), json.dumps(TOKENIZER | HARMLESS[name])])
    assert encode(one, "Abc abc") == encode(other, "Abc abc")
    assert merge([one, other], out=None).tensors["norm.weight"] == 1.5


@pytest.mark.parametrize(
    ("name", "contents", "rule"),
    [
        ("tokenizer_config.json", ['{"do_lower_case": true}', "{}", '{"do_lower_case": false}'], "do_lower_case"),
        ("merges.txt", ["#version: 0.2\na b\nb c\n", "b c\na b\n"], "merges"),
        ("tokenizer.json", [json.dumps({"model": {"vocab": [["a", score]]}}) for score in (-1, -2)], "scores"),
    ],
)
def test_other_formats_are_compared(folder: Path, name: str, contents: list[str], rule: str) -> None:
    with pytest.raises(CheckpointError, match=f"differ in their {rule}"):
        merge(write_models(folder, name, contents), out=None)
