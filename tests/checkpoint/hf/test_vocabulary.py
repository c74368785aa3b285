"""Test that `--vocab` aligns the rows of embeddings and LM heads by token when tokenizers differ."""

from __future__ import annotations

import itertools
import json
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

from spikemesh.checkpoint import load_recipe, merge, preview, read_recipe_file, replay, to_toml, verify
from spikemesh.checkpoint.file_index import CACHE_VARIABLE
from spikemesh.checkpoint.hf.vocabulary import read_vocabulary
from spikemesh.checkpoint.io.hashing import CHUNK_BYTES
from spikemesh.errors import CheckpointError, InvalidData
from tests.checkpoint.files import Raw, f32, read_safetensors, values, write_safetensors

WIDTH = 3
EMBEDDING, HEAD = "model.embed_tokens.weight", "lm_head.weight"


def make_tokenizer_json(tokens: Sequence[str], added: Sequence[str] = ()) -> str:
    rest = [{"id": len(tokens) + i, "content": token, "special": True} for i, token in enumerate(added)]
    model = {"type": "WordLevel", "vocab": {token: i for i, token in enumerate(tokens)}}
    return json.dumps({"model": model, "added_tokens": rest})


def write_model(
    folder: Path, tokens: Sequence[str], by_token: dict[str, float], *, padding: int = 0, **others: Raw
) -> Path:
    """Write a model folder in which each token's row is filled with `by_token[token]`, and padding with -1."""
    folder.mkdir()
    rows = [by_token[token] for token in tokens] + [-1.0] * padding
    table = f32(*np.repeat(rows, WIDTH), shape=(len(rows), WIDTH))
    write_safetensors(folder / "model.safetensors", {EMBEDDING: table, HEAD: table, "norm.weight": f32(1), **others})
    (folder / "tokenizer.json").write_text(make_tokenizer_json(tokens[:1], tokens[1:]))
    (folder / "config.json").write_text(json.dumps({"vocab_size": len(rows)}))
    return folder


def read_rows(path: Path, name: str = EMBEDDING) -> list[float]:
    raw = read_safetensors(path / "model.safetensors" if path.is_dir() else path)[name]
    actual = np.array(values(raw)).reshape(raw.shape)
    assert (actual == actual[:, :1]).all()
    return actual[:, 0].tolist()


@pytest.fixture
def models(folder: Path) -> list[Path]:
    """A base, an input with reordered tokens and an extra one, and an input that lacks a token."""
    return [
        write_model(folder / "base", ["a", "b", "c"], {"a": 1, "b": 2, "c": 3}, padding=2),
        write_model(folder / "x", ["c", "new", "a", "b"], {"a": 3, "b": 2, "c": 7, "new": 9}),
        write_model(folder / "y", ["b", "a"], {"a": 5, "b": 10}),
    ]


def test_rows_are_aligned_by_token(folder: Path, models: list[Path]) -> None:
    """The deltas of x and y are +2 and +4 for `a`, 0 and +8 for `b`, and +4 (x only) for `c`."""
    base, *inputs = models
    report = merge(inputs, base=base, out=folder / "out", method="mean", vocab="base")
    assert read_rows(folder / "out") == read_rows(folder / "out", HEAD) == [4, 6, 7, -1, -1]
    assert report.alignment is not None and report.alignment.tensors == (HEAD, EMBEDDING)
    assert (report.alignment.num_rows, report.alignment.num_tokens) == (5, 3)
    assert report.alignment.dropped == {str(models[1]): ("new",)}
    assert (folder / "out" / "tokenizer.json").read_text() == (base / "tokenizer.json").read_text()
    assert json.loads((folder / "out" / "config.json").read_text()) == {"vocab_size": 5}
    assert verify(folder / "out", inputs, base=base).differences == ()
    assert preview(inputs, base=base, vocab="base").alignment == report.alignment


def test_row_in_only_one_input_is_unchanged(folder: Path, models: list[Path]) -> None:
    """No averaging method may count a missing row as zeros."""
    _, x, y = models
    for number, method in enumerate(("active-mean", "mean", "trimmed-mean", "sign-elect", "max-magnitude")):
        out = folder / f"{number}.safetensors"
        report = merge([x, y], out=out, method=method, vocab="base")
        assert report.alignment is not None
        if report.alignment.tokenizer == x / "tokenizer.json":
            assert read_rows(out)[:2] == [7, 9]
        else:
            assert len(read_rows(out)) == 2
    with_c = write_model(folder / "z", ["b", "a", "c"], {"a": 5, "b": 10, "c": 4})
    merge([y, with_c], base=with_c, out=folder / "base.safetensors", method="mean", vocab="base")
    assert read_rows(folder / "base.safetensors") == [10, 5, 4]


def test_alignment_ignores_order_grouping_and_duplicates(folder: Path, models: list[Path]) -> None:
    results = set()
    for number, order in enumerate(itertools.permutations(models)):
        out = folder / f"{number}.safetensors"
        merge([*order, order[0]], out=out, vocab="base")
        results.add(out.read_bytes())
    a, b, c = models
    merge([b, c], out=folder / "part.safetensors", vocab="base")
    merge([folder / "part.safetensors", a], out=folder / "whole.safetensors", vocab="base")
    results.add((folder / "whole.safetensors").read_bytes())
    assert len(results) == 1


def test_equal_vocabularies_give_the_tensors_of_a_plain_merge(folder: Path) -> None:
    """This includes the padding, which is merged by row index."""
    x, y = (write_model(folder / n, ["a", "b"], {"a": v, "b": 2 * v}, padding=1) for n, v in (("x", 1), ("y", 3)))
    merge([x, y], out=folder / "plain.safetensors")
    merge([x, y], out=folder / "matched.safetensors", vocab="base")
    assert read_safetensors(folder / "plain.safetensors") == read_safetensors(folder / "matched.safetensors")


def test_alignment_is_recorded_in_the_recipe_and_replayed(
    folder: Path, models: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    base, *inputs = models
    merge(inputs, base=base, out=folder / "out", vocab="base")
    recipe = load_recipe(folder / "out")
    assert recipe.vocab == "base" and len(recipe.vocab_hashes) == 3
    (folder / "recipe.toml").write_text(to_toml(recipe, {}))
    assert read_recipe_file(folder / "recipe.toml") == recipe
    monkeypatch.setenv(CACHE_VARIABLE, str(folder / "empty"))
    (folder / "models").mkdir()
    for path in models:
        path.rename(folder / "models" / path.name)
    replay(recipe, out=folder / "again", search_dirs=[folder / "models"])
    for name in ("model.safetensors", "tokenizer.json", "config.json"):
        assert (folder / "again" / name).read_bytes() == (folder / "out" / name).read_bytes()
    (folder / "models" / "x" / "tokenizer.json").write_text(make_tokenizer_json(["a", "new", "c", "b"]))
    with pytest.raises(CheckpointError, match="differs from the one recorded in the recipe"):
        replay(recipe, out=folder / "other", search_dirs=[folder / "models"])


def test_rows_can_span_tiles(folder: Path) -> None:
    """Compare with NumPy for rows that are larger than a tile."""
    rng = np.random.default_rng(7)
    width, names = CHUNK_BYTES // 4 + 5, list("abcde")
    tables, paths = [], []
    for number, tokens in enumerate((names, ["e", "x", "b", "d"])):
        path = write_model(folder / str(number), tokens, dict.fromkeys(tokens, 0.0))
        table = rng.integers(-9, 9, (len(tokens), width)).astype("<f4")
        write_safetensors(path / "model.safetensors", {EMBEDDING: Raw("F32", table.shape, table.tobytes())})
        tables.append(dict(zip(tokens, table, strict=True)))
        paths.append(path)
    merge(paths[1:], base=paths[0], out=folder / "out.safetensors", method="mean", vocab="base")
    raw = read_safetensors(folder / "out.safetensors")[EMBEDDING]
    expected = np.stack([tables[1].get(name, tables[0][name]) for name in names])
    assert np.array_equal(np.frombuffer(raw.data, "<f4").reshape(raw.shape), expected)


def test_take_requires_an_input_with_all_rows(folder: Path, models: list[Path]) -> None:
    base, *inputs = models
    with pytest.raises(CheckpointError, match="no row for 'c'"):
        merge(inputs, base=base, out=folder / "out", vocab="base", take=[f"{HEAD}=y"])
    merge(inputs, base=base, out=folder / "out", vocab="base", method="mean", take=[f"{HEAD}=x"])
    assert read_rows(folder / "out", HEAD) == [3, 2, 7, 0, 0] and read_rows(folder / "out") == [4, 6, 7, -1, -1]


def test_incompatible_vocabularies_are_rejected(folder: Path, models: list[Path]) -> None:
    base, x, y = models
    with pytest.raises(CheckpointError, match="incompatible tensors"):
        merge([x, y], out=folder / "out")
    with pytest.raises(CheckpointError, match="splits text differently"):
        merge([x, y], out=folder / "out", vocab="union")
    with pytest.raises(ValueError, match="slerp"):
        merge([x, y], out=folder / "out", vocab="base", method="slerp")
    with pytest.raises(CheckpointError, match="does not have the output's vocabulary"):
        merge([x, y], base=base, out=folder / "out", vocab="base", aux_from=x)
    with pytest.raises(CheckpointError, match="next to state dict 1"):
        merge([{EMBEDDING: np.zeros((2, 3), np.float32)}, x], out=folder / "out", vocab="base")
    short = write_model(folder / "short", ["a"], {"a": 1})
    (short / "tokenizer.json").write_text(make_tokenizer_json(["a", "b"]))
    with pytest.raises(CheckpointError, match="tokenizer does not belong to this model"):
        merge([x, short], out=folder / "out", vocab="base")
    document = json.loads((y / "tokenizer.json").read_text()) | {"decoder": {"type": "ByteLevel"}}
    (y / "tokenizer.json").write_text(json.dumps(document))
    with pytest.raises(CheckpointError, match="is a byte-level tokenizer"):
        merge([x, y], out=folder / "out", vocab="base")
    assert not (folder / "out").exists()


CORRUPT = """[]
{
{}
{"model": 1}
{"model": {"vocab": {}}}
{"model": {"vocab": {"a": -1}}}
{"model": {"vocab": {"a": 1e3}}}
{"model": {"vocab": {"a": true}}}
{"model": {"vocab": {"a": 99999999999}}}
{"model": {"vocab": {"a": 0, "b": 0}}}
{"model": {"vocab": [[1, 2]]}}
{"model": {"vocab": {"a": 0}}, "added_tokens": [{"id": 1, "content": "a"}]}"""


@pytest.mark.parametrize("text", [*CORRUPT.splitlines(), "[" * 5000])
def test_corrupt_tokenizer_is_rejected(folder: Path, models: list[Path], text: str) -> None:
    (models[1] / "tokenizer.json").write_text(text)
    with pytest.raises(InvalidData, match="is not a valid tokenizer vocabulary"):
        merge(models[1:], out=folder / "out", vocab="base")


def test_a_union_has_the_rows_and_tokens_of_all(folder: Path) -> None:
    base = write_model(folder / "base", ["a", "b"], {"a": 1, "b": 2}, padding=2)
    x = write_model(folder / "x", ["a", "b", "x", "shared"], {"a": 3, "b": 2, "x": 7, "shared": 2})
    y = write_model(
        folder / "y", ["a", "shared", "more", "most", "b"], {"a": 1, "b": 4, "shared": 4, "more": 5, "most": 6}
    )
    (base / "tokenizer_config.json").write_text('{"added_tokens_decoder": {"1": {"content": "b"}}}')
    results = set()
    for number, order in enumerate(([x, y], [y, x])):
        out = folder / str(number)
        report = merge(order, base=base, out=out, method="mean", vocab="union")
        assert report.alignment is not None and report.alignment.added == ("more", "most", "shared", "x")
        results.add(tuple((path.name, path.read_bytes()) for path in sorted(out.iterdir())))
    assert len(results) == 1
    assert read_rows(out) == read_rows(out, HEAD) == [2, 3, 5, 6, 3, 7]
    read = read_vocabulary(out)
    assert read is not None and read.tokens == {t: i for i, t in enumerate(["a", "b", "more", "most", "shared", "x"])}
    document = json.loads((out / "tokenizer.json").read_text())
    assert document["added_tokens"][-1] == {"id": 5, "content": "x", "special": True}
    decoder = json.loads((out / "tokenizer_config.json").read_text())["added_tokens_decoder"]
    assert decoder["5"] == {"content": "x", "special": True} and list(decoder) == ["1", "2", "3", "4", "5"]
    assert json.loads((out / "config.json").read_text()) == {"vocab_size": 6}
    assert verify(out, [x, y], base=base).differences == ()
    replay(load_recipe(out), out=folder / "again", search_dirs=[folder])
    assert {path.name: path.read_bytes() for path in (folder / "again").iterdir()} == dict(next(iter(results)))


def test_union_prefers_a_tokenizer_that_has_all_tokens(folder: Path) -> None:
    base = write_model(folder / "base", ["a"], {"a": 1})
    chats = [write_model(folder / f"chat{n}", ["a", "z", "end"], {"a": n, "z": n + 1, "end": n + 2}) for n in (2, 4)]
    for chat in chats:
        (chat / "chat_template.jinja").write_text("end")
    merge(chats, base=base, out=folder / "out", vocab="union")
    assert read_rows(folder / "out") == [3, 4, 5] and (folder / "out" / "chat_template.jinja").exists()


def test_all_vocabulary_sized_tensors_are_aligned(folder: Path) -> None:
    def others(n: int) -> dict[str, Raw]:
        names = ("decoder.bias", "layers.0.bias", "position.bias")
        return dict.fromkeys(names, f32(1, n)) | {"final_logits_bias": f32(1, n, shape=(1, 2))}

    inputs = [write_model(folder / t, ["a", t], {"a": 1, t: n}, **others(n)) for t, n in (("x", 2), ("y", 4))]
    merge(inputs, out=folder / "out", vocab="union")
    actual = read_safetensors(folder / "out" / "model.safetensors")
    assert values(actual["decoder.bias"]) == values(actual["final_logits_bias"]) == read_rows(folder / "out")
    assert values(actual["layers.0.bias"]) == values(actual["position.bias"]) == [1, 3]
    assert actual["final_logits_bias"].shape == (1, 3)


def test_union_ignores_order_and_grouping(folder: Path) -> None:
    """This holds without a base, and when an input is itself a merged folder."""
    a, b, c = (
        write_model(folder / str(number), tokens, {token: value + ord(token) for token in tokens})
        for number, (value, tokens) in enumerate(((1, "pqr"), (5, "pts"), (7, "prxq")))
    )
    (folder / "out").mkdir()
    merge([b, c], out=folder / "out" / "part", vocab="union")
    merge([folder / "out" / "part", a], out=folder / "out" / "parts", vocab="union")
    for number, order in enumerate(itertools.permutations((a, b, c))):
        merge(order, out=folder / "out" / str(number), vocab="union")
    read = [(folder / "out" / name) for name in ("parts", *map(str, range(6)))]
    assert len({tuple((f.name, f.read_bytes()) for f in sorted(path.iterdir())) for path in read}) == 1
    assert len(read_rows(read[0])) == 6


def test_union_keeps_trailing_padding_and_needs_a_folder(folder: Path) -> None:
    base = write_model(folder / "base", ["a", "b"], {"a": 1, "b": 2}, padding=3)
    x = write_model(folder / "x", ["a", "x"], {"a": 1, "x": 7})
    merge([x], base=base, out=folder / "out", vocab="union")
    assert read_rows(folder / "out") == [1, 2, 7, -1, -1]
    with pytest.raises(CheckpointError, match="Write to a folder"):
        merge([x], base=base, out=folder / "out.safetensors", vocab="union")
    with pytest.raises(ValueError, match="needs a base row for every token"):
        merge([x], base=base, out=folder / "no", vocab="union", method="sum")
    write_safetensors(x / "model.safetensors", {EMBEDDING: f32(1, 1, 1, 7, 7, 7, shape=(2, 3))})
    own = {EMBEDDING: f32(*range(6), shape=(2, 3)), HEAD: f32(*range(1, 7), shape=(2, 3))}
    write_safetensors(base / "model.safetensors", own)
    with pytest.raises(CheckpointError, match="no row for 'x'"):
        merge([x], base=base, out=folder / "no", vocab="union")


def test_union_does_not_leak_symlinked_files(folder: Path) -> None:
    base = write_model(folder / "base", ["a", "b"], {"a": 1, "b": 2})
    x = write_model(folder / "x", ["a", "x"], {"a": 1, "x": 7})
    (folder / "private.json").write_text('{"added_tokens_decoder": {}, "password": 1}')
    (base / "tokenizer_config.json").symlink_to(folder / "private.json")
    merge([x], base=base, out=folder / "out", vocab="union")
    assert sorted(path.name for path in (folder / "out").iterdir()) == [
        "config.json",
        "model.safetensors",
        "tokenizer.json",
    ]
    (base / "tokenizer.json").rename(folder / "tokenizer.json")
    (base / "tokenizer.json").symlink_to(folder / "tokenizer.json")
    with pytest.raises(CheckpointError, match="none to copy"):
        merge([x], base=base, out=folder / "no", vocab="union")


def test_union_rejects_a_replaced_token(folder: Path) -> None:
    base, x = (write_model(folder / name, ["a", "b"], {"a": 1, "b": 2}) for name in ("base", "x"))
    for path, added in ((base, "n"), (x, "b")):
        document = {"model": {"vocab": {"a": 0, "b": 1}}, "added_tokens": [{"id": 1, "content": added}]}
        (path / "tokenizer.json").write_text(json.dumps(document))
    with pytest.raises(CheckpointError, match="replaced 'b' with an added token"):
        merge([x], base=base, out=folder / "out", vocab="union")
    (x / "tokenizer.json").write_text('{"model": {"vocab": {"a": 0, "b": 1}}}')
    with pytest.raises(CheckpointError, match="replaced 'b' with an added token"):
        merge([x], base=base, out=folder / "out", vocab="union")


def test_added_token_can_replace_a_model_token(folder: Path, models: list[Path]) -> None:
    base, x, y = models
    (x / "tokenizer.json").write_text(
        json.dumps(
            {"model": {"vocab": {"c": 0, "reserved": 1, "a": 2, "b": 3}}, "added_tokens": [{"id": 1, "content": "n"}]}
        )
    )
    report = merge([x, y], base=base, out=folder / "out.safetensors", vocab="base")
    assert report.alignment is not None and report.alignment.dropped == {str(x): ("n",)}


def test_single_file_output_needs_no_config(folder: Path, models: list[Path]) -> None:
    for path in models:
        (path / "config.json").unlink()
    with pytest.raises(CheckpointError, match="is not in a model folder"):
        merge(models[1:], base=models[0], out=folder / "out", vocab="base")
    merge(models[1:], base=models[0], out=folder / "out.safetensors", vocab="base")


def test_other_vocabulary_formats(folder: Path, models: list[Path]) -> None:
    """Cover Unigram scores, `vocab.json` with `added_tokens.json`, and `vocab.txt`."""
    _, x, y = models
    pieces = {"model": {"type": "Unigram", "vocab": [["c", -1.0], ["new", -2.0], ["a", -2.5], ["b", -3.0]]}}
    (x / "tokenizer.json").write_text(json.dumps(pieces))
    (y / "tokenizer.json").unlink()
    (y / "vocab.json").write_text('{"b": 0}')
    (y / "added_tokens.json").write_text('{"a": 1}')
    merge([x, y], base=models[0], out=folder / "out.safetensors", method="mean", vocab="base")
    assert read_rows(folder / "out.safetensors") == [4, 6, 7, -1, -1]
    (y / "vocab.json").unlink()
    for text in ("b\n", "b", "b\r\n"):
        (y / "vocab.txt").write_bytes(text.encode())
        merge([x, y], base=models[0], out=folder / "out.safetensors", method="mean", vocab="base", force=True)
        assert read_rows(folder / "out.safetensors") == [4, 6, 7, -1, -1]
    (y / "vocab.txt").write_bytes(b"\xff")
    with pytest.raises(InvalidData, match=r"vocab\.txt is not a valid tokenizer vocabulary"):
        merge([x, y], base=models[0], out=folder / "bad.safetensors", vocab="base")


def test_head_bias_is_aligned(folder: Path, models: list[Path]) -> None:
    base, x, y = models
    names = ("cls.predictions.bias", "lm_head.decoder.bias")
    for path, numbers in ((base, (1, 2, 3, -1, -1)), (x, (7, 9, 3, 2)), (y, (10, 5))):
        tensors = read_safetensors(path / "model.safetensors") | dict.fromkeys(names, f32(*numbers))
        write_safetensors(path / "model.safetensors", tensors)
    merge([x, y], base=base, out=folder / "out", method="mean", vocab="base")
    result = read_safetensors(folder / "out" / "model.safetensors")
    assert [values(result[name]) for name in names] == [[4, 6, 7, -1, -1]] * 2


def test_token_conflicts_are_reported_without_vocab_option(folder: Path) -> None:
    """Conflicts with the base count too."""
    by_token = {"a": 1.0, "b": 2.0}
    one, other = write_model(folder / "one", ["a", "b"], by_token), write_model(folder / "other", ["b", "a"], by_token)
    same = write_model(folder / "same", ["a", "b"], {"a": 3.0, "b": 4.0})
    assert merge([one, same], out=None).token_conflicts is None
    assert merge([one, same], base=other, method="sum", out=None).token_conflicts is not None
    conflicts = merge([same, other], out=None).token_conflicts
    assert conflicts is not None and (conflicts.num_rows, conflicts.tokens) == (2, {str(same): "a", str(other): "b"})


@pytest.mark.parametrize("text", ['{"model":{"vocab":[[]]}}', "{", "", '{"model": 1}', " " * (1 << 10), None])
def test_corrupt_tokenizer_is_ignored_without_vocab_option(
    folder: Path, monkeypatch: pytest.MonkeyPatch, text: str | None
) -> None:
    monkeypatch.setattr("spikemesh.checkpoint.hf.vocabulary.MAX_BYTES", 1000)
    one, other = (write_model(folder / name, ["a"], {"a": value}) for name, value in (("one", 1), ("other", 2)))
    (other / "tokenizer.json").unlink()
    if text is None:
        (other / "tokenizer.json").mkdir()
    else:
        (other / "tokenizer.json").write_text(text)
    assert merge([one / "model.safetensors", other / "model.safetensors"], out=None).token_conflicts is None
