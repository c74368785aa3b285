"""Test that models with different vocabularies are not merged."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

import pytest

from spikemesh.checkpoint import merge, preview, verify
from spikemesh.checkpoint.hf.vocabulary import read_vocabulary
from spikemesh.errors import CheckpointError
from tests.checkpoint.files import f32, read_safetensors, values, write_safetensors

EMBEDDING = "model.embed_tokens.weight"


def make_tokenizer_json(tokens: Sequence[str], added: Sequence[str] = ()) -> str:
    added_tokens = [{"id": len(tokens) + i, "content": token, "special": True} for i, token in enumerate(added)]
    model = {"type": "WordLevel", "vocab": {token: i for i, token in enumerate(tokens)}}
    return json.dumps({"model": model, "added_tokens": added_tokens})


def write_model(
    folder: Path, tokens: str, value: float, *, names: Sequence[str] = (EMBEDDING,), num_rows: int = 4
) -> Path:
    """Write a model with one token per letter of `tokens`, whose tensors are all filled with `value`."""
    folder.mkdir()
    table = f32(*[value] * num_rows, shape=(num_rows, 1))
    write_safetensors(folder / "model.safetensors", {"norm.weight": f32(value), **dict.fromkeys(names, table)})
    (folder / "tokenizer.json").write_text(make_tokenizer_json(tokens))
    (folder / "config.json").write_text("{}")
    return folder


@pytest.mark.parametrize("name", [EMBEDDING, "lm_head.weight", "any.name"])
@pytest.mark.parametrize(
    ("tokens", "difference"), [("acb", "id 1 is 'b'.*but 'c'"), ("abcd", "id 3 is unused.*but 'd'")]
)
def test_different_vocabularies_are_refused(folder: Path, name: str, tokens: str, difference: str) -> None:
    one = write_model(folder / "one", "abc", 1, names=[name])
    other = write_model(folder / "other", tokens, 3, names=[name])
    message = f"different vocabularies.*'{name}'.*{difference}.*mergekit"
    with pytest.raises(CheckpointError, match=message):
        merge([one, other], out=folder / "out")
    with pytest.raises(CheckpointError, match=message):
        merge([one], base=other, out=folder / "out")
    with pytest.raises(CheckpointError, match=message):
        preview([one / "model.safetensors", other / "model.safetensors"])
    assert not list(folder.glob("out*"))


def test_vocabularies_of_different_sizes_are_refused(folder: Path) -> None:
    one = write_model(folder / "one", "abc", 1, names=["any.name"], num_rows=3)
    other = write_model(folder / "other", "abcd", 3, names=["any.name"], num_rows=4)
    with pytest.raises(CheckpointError, match="different vocabularies, use mergekit"):
        merge([one, other], out=folder / "out")


def test_embedding_with_fewer_rows_than_tokens_is_checked(folder: Path) -> None:
    inputs = [write_model(folder / "one", "abcde", 1), write_model(folder / "other", "bacde", 3)]
    with pytest.raises(CheckpointError, match="different vocabularies"):
        merge(inputs, out=None)


def test_vocabulary_is_checked_in_a_later_stage(folder: Path) -> None:
    sources = [write_model(folder / "a", "abc", 1), write_model(folder / "b", "abc", 2)]
    merge(sources, out=folder / "ab.safetensors")
    with pytest.raises(CheckpointError, match="different vocabularies"):
        merge([folder / "ab.safetensors", write_model(folder / "c", "cba", 3)], sources=sources, out=None)


def test_all_rows_may_be_taken_from_one_input(folder: Path) -> None:
    names = [EMBEDDING, "lm_head.weight"]
    inputs = [write_model(folder / "one", "abc", 1, names=names), write_model(folder / "other", "cba", 3, names=names)]
    with pytest.raises(CheckpointError, match="different vocabularies"):
        merge(inputs, out=folder / "out", take=["model.*=other", "lm_head.*=one"])
    merge(inputs, out=folder / "out", take=["model.*=other", "lm_head.*=other"], aux_from=inputs[1])
    merged = read_safetensors(folder / "out" / "model.safetensors")
    assert values(merged[EMBEDDING]) == [3] * 4
    assert values(merged["norm.weight"]) == [2]
    assert (folder / "out" / "tokenizer.json").read_text() == make_tokenizer_json("cba")


def test_output_never_gets_the_tokenizer_of_other_rows(folder: Path) -> None:
    inputs = [write_model(folder / "one", "abc", 1), write_model(folder / "other", "cba", 3)]
    take = ["model.*=other"]
    with pytest.raises(CheckpointError, match=r"does not fit the rows.*--aux-from.*other"):
        merge(inputs, out=folder / "out", take=take, aux_from=inputs[0])
    assert not list(folder.glob("out*"))
    merge(inputs, out=folder / "out", take=take, weights=[3, 1])
    assert (folder / "out" / "tokenizer.json").read_text() == make_tokenizer_json("cba")


def test_model_may_be_wider_than_its_vocabulary(folder: Path) -> None:
    inputs = [write_model(folder / "one", "abc", 1), write_model(folder / "other", "cba", 3)]
    for value, path in enumerate(inputs):
        tensors = {EMBEDDING: f32(*[value] * 4, shape=(4, 1)), "norm.weight": f32(*[value + 1] * 8)}
        write_safetensors(path / "model.safetensors", tensors)
    assert merge(inputs, out=None, take=["model.*=one"]).tensors["norm.weight"].tolist() == [1.5] * 8


def test_sentencepiece_models_are_compared(folder: Path) -> None:
    inputs = [write_model(folder / "one", "abc", 1), write_model(folder / "other", "abc", 3)]
    for path in inputs:
        (path / "tokenizer.model").write_text(path.name)
    merge(inputs, out=None)  # tokenizer.json takes precedence.
    for path in inputs:
        (path / "tokenizer.json").unlink()
    with pytest.raises(CheckpointError, match=r"different SentencePiece models.*mergekit"):
        merge(inputs, out=None)
    (inputs[1] / "tokenizer.model").write_text("one")
    merge(inputs, out=None)


def test_verify_does_not_depend_on_tokenizer_files(folder: Path) -> None:
    inputs = [write_model(folder / "one", "abc", 1), write_model(folder / "other", "abc", 3)]
    merge(inputs, out=folder / "out")
    (folder / "other" / "tokenizer.json").write_text(make_tokenizer_json("cba"))
    assert verify(folder / "out", inputs).differences == ()


@pytest.mark.parametrize(
    "files",
    [
        {"tokenizer.json": make_tokenizer_json("a", added="bc")},
        {"tokenizer.json": '{"model": {"vocab": [["a", -1.0], ["b", -2], ["c", -3.0]]}, "added_tokens": null}'},
        {"tokenizer.json": '{"model": {"vocab": {"a":0,"x":1,"c":2}}, "added_tokens": [{"id": 1, "content": "b"}]}'},
        {"vocab.json": '{"b": 1, "a": 0}', "added_tokens.json": '{"c": 2}'},
        {"vocab.txt": "a\nb", "added_tokens.json": '{"c": 2}'},
        {"vocab.txt": "a\r\nb\r\nc\r\n"},
    ],
)
def test_equal_vocabularies_in_other_formats_are_accepted(folder: Path, files: dict[str, str]) -> None:
    one = write_model(folder / "one", "abc", 1)
    other = write_model(folder / "other", "abc", 3)
    (other / "tokenizer.json").unlink()
    for name, text in files.items():
        (other / name).write_bytes(text.encode())
    assert read_vocabulary(other).tokens == {0: "a", 1: "b", 2: "c"}
    assert merge([one, other], out=None).tensors["norm.weight"] == 2


@pytest.mark.parametrize(
    "data",
    [b"", b"{", b"[]", b'{"model": 1}', b'{"model": {"vocab": [[]]}}', b'{"x":' + b"[" * 5000],
    ids=lambda data: repr(data[:30]),
)
def test_unreadable_tokenizer_is_skipped_but_the_others_are_compared(folder: Path, data: bytes) -> None:
    unreadable = write_model(folder / "unreadable", "abc", 1)
    (unreadable / "tokenizer.json").write_bytes(data)
    one = write_model(folder / "one", "abc", 3)
    assert merge([unreadable, one], out=None).tensors["norm.weight"] == 2
    with pytest.raises(CheckpointError, match="different vocabularies"):
        merge([unreadable, one, write_model(folder / "other", "cba", 5)], out=None)


def test_oversized_tokenizer_is_not_read(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("spikemesh.checkpoint.hf.vocabulary.MAX_BYTES", 10)
    assert read_vocabulary(write_model(folder / "model", "abc", 1)) is None
