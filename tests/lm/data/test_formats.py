"""Tests that a dataset's format, encoding and splits are respected, or that loading it fails with advice."""

from __future__ import annotations

import gzip
import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from pyarrow import ipc, parquet

from spikemesh.errors import DataError, MissingPackage
from spikemesh.lm.data import Corpus, DocumentStream
from spikemesh.lm.dataset_setup import describe_corpus
from testbed.network.dataset_server import REPO, DatasetServer
from tests.support.datasets import to_parquet

GERMAN = "Über den Wolken muß die Freiheit wohl grenzenlos sein.\n" * 700
CHINESE = "春眠不觉晓，处处闻啼鸟。" * 1001


def get_splits(corpus: Corpus) -> list[list[str]]:
    """Return the documents that are trained on, and those that are held out."""
    texts = (corpus.train_text, corpus.held_out_text)
    return [[bytes(document).decode() for document in text.documents] for text in texts]


def read(path: Path | str, column: str = "text") -> list[str]:
    return [document.decode() for document in DocumentStream(path, column)]


def write_files(folder: Path, files: Mapping[str, str | bytes]) -> None:
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        data = content.encode() if isinstance(content, str) else content
        (folder / name).write_bytes(gzip.compress(data) if name.endswith(".gz") else data)


@pytest.mark.parametrize("name", ["a.txt", "a.txt.gz"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_byte_order_mark_selects_the_encoding(tmp_path: Path, name: str, encoding: str) -> None:
    write_files(tmp_path, {name: f"\ufeff{CHINESE}".encode(encoding)})
    assert read(tmp_path) == [CHINESE]


@pytest.mark.parametrize(
    ("name", "content", "advice"),
    [
        ("a.txt", GERMAN.encode("latin-1"), "not UTF-8; convert it with `iconv"),
        ("a.txt", CHINESE.encode()[:200], "cut short within its last character"),
        ("a.txt.gz", CHINESE.encode("gbk"), "not UTF-8; convert it with `iconv"),
        ("a.jsonl", '{"id": "7", "dialog": [{"role": "user", "content": "Hi"}]}', "such as 'dialog' .--column"),
        ("a.json", '[{"input_ids": [1, 2]}]', "tokenized"),
        ("a.json", '[{"text": "cut', "not JSON"),
        ("a.csv.gz", "body\none row\n", "such as 'body'"),
        ("a.parquet", "version https://git-lfs.github.com/spec/v1\noid sha256:0\n", "git lfs pull"),
        ("a.arrow", b"\xff\xff\xff\xff\x10\0\0\0cut", "damaged"),
    ],
    ids=lambda value: str(value)[:12],
)
def test_unusable_data_is_not_replaced_by_its_readme(tmp_path: Path, name: str, content: Any, advice: str) -> None:
    write_files(tmp_path, {name: content, "README.md": GERMAN * 9, "run.sh": "ls"})
    for path in (tmp_path, tmp_path / name):
        with pytest.raises(DataError, match=f"{name}: .*{advice}"):
            Corpus.load(path)


def test_skipped_text_is_reported_before_other_files(tmp_path: Path) -> None:
    latin = GERMAN[:999].encode("latin-1")
    write_files(tmp_path, {".hidden": "x", "a.txt": GERMAN, "b.png": bytes(10**6), "c.txt": latin})
    first, *others = Corpus.load(tmp_path).skipped
    assert first == "c.txt" and sorted(others) == [".hidden", "b.png"]


ROWS = [{"id": 1, "text": 'a, "b"\nc'}, {"id": 2, "text": None}, {"id": 3, "text": "é"}]
LINES = "\n".join(map(json.dumps, ROWS))
TABLES = {
    "array.json": json.dumps(ROWS, indent=1),
    "strings.json": json.dumps([row["text"] for row in ROWS]),
    "lines.json.gz": LINES,
    "bom.jsonl": "\ufeff" + LINES,
}


def test_all_tables_give_the_same_rows(tmp_path: Path) -> None:
    write_files(tmp_path, TABLES)
    table = pa.Table.from_pylist(ROWS)
    with ipc.new_stream(str(tmp_path / "a.arrow"), table.schema) as stream:
        stream.write_table(table)
    parquet.write_table(table.set_column(1, "text", table["text"].dictionary_encode()), tmp_path / "a.parquet")
    for path in tmp_path.iterdir():
        assert read(path) == ['a, "b"\nc', "é"], path.name


@pytest.mark.long
@pytest.mark.parametrize("name", ["a.feather", "a.arrow"])
def test_other_tables_are_refused_with_a_conversion_that_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    import pandas

    monkeypatch.chdir(tmp_path)
    pandas.DataFrame(ROWS).to_feather(name)
    with pytest.raises(DataError, match="must be converted") as refusal:
        read(name)
    command = str(refusal.value).split("`")[1]
    exec(command.replace("OLD", name), {})
    assert read("NEW.jsonl") == ['a, "b"\nc', "é"]


def test_only_parquet_and_arrow_need_an_extra(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_files(tmp_path, {"a.txt": "plain", "b.jsonl.gz": '{"text": "row"}'})
    parquet.write_table(pa.Table.from_pylist(ROWS), tmp_path / "c.parquet")
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    assert read(tmp_path / "a.txt") + read(tmp_path / "b.jsonl.gz") == ["plain", "row"]
    with pytest.raises(DataError, match='install "pyarrow'):
        read(tmp_path / "c.parquet")


def test_parquet_file_is_recognized_by_its_content_and_suggests_its_column(tmp_path: Path) -> None:
    path = tmp_path / "train-00000"
    parquet.write_table(pa.table({"id": [1, 2], "body": ["one", None]}), path)
    assert read(path, "body") == ["one"]
    with pytest.raises(DataError, match=r"'text' \(its columns are 'id', 'body'.* such as 'body'"):
        Corpus.load(path)


PARTS = [{"type": "image_url", "image_url": {"url": "x"}}, {"type": "text", "text": "Hi"}]
CHAT = [{"role": "user", "content": PARTS}, {"role": "bot", "tool_calls": []}, {"role": "bot", "content": "Yes?"}]


@pytest.mark.parametrize("turns", [CHAT, [{"from": "user", "value": "Hi"}, {"from": "bot", "value": "Yes?"}]])
def test_chat_turns_are_joined(tmp_path: Path, turns: object) -> None:
    write_files(tmp_path, {"a.jsonl": json.dumps({"turns": turns})})
    assert read(tmp_path, "turns") == ["user: Hi\n\nbot: Yes?\n"]


@pytest.mark.parametrize(
    "names",
    [
        ("wiki.train.raw", "wiki.valid.raw", "wiki.test.raw"),
        ("train.txt.gz", "dev.txt.gz", "test.txt.gz"),
        ("data/train/test.md", "data/val/0.md", "data/test/0.md"),
    ],
)
def test_own_splits_are_respected(tmp_path: Path, names: tuple[str, str, str]) -> None:
    write_files(tmp_path, dict(zip(names, ("learn " * 99, "tune", "score"), strict=True)))
    write_files(tmp_path, {"README.md": GERMAN, "load.py": "pass"})
    corpus = Corpus.load(tmp_path)
    assert get_splits(corpus) == [["learn " * 99], ["tune"]]
    assert corpus.skipped.keys() == {"README.md", "load.py", names[2]}
    assert describe_corpus(corpus).fields["has_validation_split"]
    assert read(tmp_path) == ["score"] and read(tmp_path / names[0]) == ["learn " * 99]
    (tmp_path / names[1]).unlink()
    (train,), (held_out,) = get_splits(Corpus.load(tmp_path))
    assert train + held_out == "learn " * 99


@pytest.mark.parametrize(
    "names",
    [("train.py", "test.py"), ("a.txt", "contest.txt"), ("train.txt", "a.txt"), ("test_0.txt", "test_1.txt")],
)
def test_ordinary_files_are_not_taken_for_splits(tmp_path: Path, names: tuple[str, ...]) -> None:
    write_files(tmp_path, {name: name.ljust(99) for name in (*names, "README.md")})
    assert not Corpus.load(tmp_path).skipped


# Datasets that the `datasets` library writes, or that are on the Hub

SPLITS = {split: [f"{split} {number}" for number in range(5)] for split in ("train", "validation", "test")}


@pytest.fixture
def datasets(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Any:
    import datasets as module

    monkeypatch.setattr(module.config, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(module.config, "HF_DATASETS_CACHE", tmp_path_factory.mktemp("cache"))
    return module


@pytest.mark.long
def test_folder_from_save_to_disk(datasets: Any, tmp_path: Path) -> None:
    splits = {split: datasets.Dataset.from_dict({"text": texts}) for split, texts in SPLITS.items()}
    datasets.DatasetDict(splits).save_to_disk(tmp_path)
    datasets.load_from_disk(tmp_path / "train").map(lambda row: {"text": row["text"].upper()})  # writes a cache file
    corpus = Corpus.load(tmp_path)
    assert [*get_splits(corpus), read(tmp_path)] == list(SPLITS.values())
    assert read(tmp_path / "train") == SPLITS["train"]


@pytest.mark.long
def test_chat_turns_of_mixed_layout_in_arrow(datasets: Any, tmp_path: Path) -> None:
    write_files(tmp_path, {"a.jsonl": json.dumps({"turns": CHAT})})
    datasets.Dataset.from_json(str(tmp_path / "a.jsonl")).save_to_disk(tmp_path / "saved")
    assert read(tmp_path / "saved", "turns") == ["user: Hi\n\nbot: Yes?\n"]


def test_splits_of_a_hub_dataset_are_respected(server: DatasetServer) -> None:
    server.files = {f"data/{split}-00000-of-00001.parquet": to_parquet(texts) for split, texts in SPLITS.items()}
    assert [*get_splits(Corpus.load(f"hf:{REPO}")), read(f"hf:{REPO}")] == list(SPLITS.values())


def test_hub_name_needs_its_prefix_and_the_library(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "huggingface_hub", None)
    with pytest.raises(DataError, match="use hf:owner/name"):
        Corpus.load("owner/name")
    with pytest.raises(MissingPackage, match=r'install .*"huggingface_hub'):
        Corpus.load("hf:owner/name")
