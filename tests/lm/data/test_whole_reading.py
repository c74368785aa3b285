"""Tests that nothing of a user's data is dropped or changed silently, with `datasets` as an oracle."""

from __future__ import annotations

import codecs
import csv
import io
import json
import random
from itertools import product
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from pyarrow import parquet

from spikemesh.errors import DataError
from spikemesh.lm.data import Corpus, DocumentStream
from spikemesh.lm.data.sources import list_dataset
from spikemesh.lm.dataset_setup import describe_corpus
from spikemesh.lm.tokenizer.protocol import Messages
from tests.lm.data.test_formats import datasets, read  # noqa: F401
from tests.support.datasets import LAYOUTS, MESSAGES, make_rows, to_json_lines, to_text, write_files

# ruff: noqa: F811 (The imported fixture is an argument of the tests.)

PARTS = ["once", "Jörg’s", "日本", ", ", ";", "\t", "|", '"', "\n", "\n\n", " ", "\\", "\u2028"]
STORIES = ["A" + "".join(random.Random(seed).choices(PARTS, k=12)) + "." for seed in range(30)]
LINE_ENDS = ["\n", "\r\n", "\r"]
ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-32"]


def to_csv(rows: list[list[Any]], delimiter: str = ",", **options: Any) -> str:
    file = io.StringIO()
    csv.writer(file, delimiter=delimiter, lineterminator="\n", **options).writerows(rows)
    return file.getvalue()


TABLE = [["id", "text"], *map(list, enumerate(STORIES))]
OBJECTS = [json.dumps({"text": story}, ensure_ascii=False) for story in STORIES]
SAMPLES = {
    "lines.txt": "\n<|endoftext|>\n".join(STORIES),
    "spaces.txt": " <|endoftext|> ".join(STORIES) + "\n",
    "empty stories.txt": "<|endoftext|>\n\n<|endoftext|>".join(["", *STORIES, ""]),
    "commas.csv": to_csv(TABLE),
    "semicolons.CSV": to_csv(TABLE, ";"),
    "tabs.csv": to_csv(TABLE, "\t"),
    "pipes.csv": to_csv(TABLE, "|", quoting=csv.QUOTE_ALL),
    "tabs.tsv": to_csv([["a, b, c", "text"], *TABLE[1:]], "\t"),
    "announced.csv": "sep=;\n" + to_csv(TABLE, ";"),
    "heading.csv": to_csv([["", "Text ", ""], *([*row, ""] for row in TABLE[1:])]),
    "one column.csv": to_csv([row[1:] for row in TABLE], ";"),
    "empty rows.csv": to_csv([line for row in TABLE for line in ([], ["", ""], row)]),
    "empty rows.jsonl": "\n\n".join(["", *OBJECTS, '{"text": ""}']),
    "array.json": "[\n" + ",\n".join(OBJECTS) + "\n]",
}


@pytest.mark.parametrize("name", SAMPLES)
def test_variants_of_a_sample_give_the_same_documents(tmp_path: Path, name: str) -> None:
    for line_end, encoding in product(LINE_ENDS, ENCODINGS):
        write_files(tmp_path, {name: SAMPLES[name].replace("\n", line_end).encode(encoding)})
        if line_end == "\r" and name.endswith(".jsonl"):
            with pytest.raises(DataError, match="Each line must be"):
                read(tmp_path)
        else:
            assert read(tmp_path) == STORIES, (line_end, encoding)


@pytest.mark.parametrize("name", SAMPLES)
@pytest.mark.parametrize("encoding", ["cp1252", "shift_jis", "utf-16-le"])
def test_other_encoding_is_named_and_never_read(tmp_path: Path, name: str, encoding: str) -> None:
    write_files(tmp_path, {name: SAMPLES[name].encode(encoding, errors="ignore")})
    with pytest.raises(DataError, match=f"{name}: .*UTF-(8|16)"):
        read(tmp_path)


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("mark", [b"", codecs.BOM_UTF8])
def test_one_invalid_byte_anywhere_costs_its_document_and_is_reported(tmp_path: Path, mark: bytes, seed: int) -> None:
    rows = [row.encode() for row in make_rows(range(900))]
    index = random.Random(seed).randrange(len(rows))
    damaged = [*rows[:index], rows[index] + b"\x92", *rows[index + 1 :]]
    stream = DocumentStream(write_files(tmp_path, {"a.txt": mark + b"<|endoftext|>".join(damaged)}))
    assert list(stream) == rows[:index] + rows[index + 1 :] and "not UTF-8" in stream.skipped["a.txt"]


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("id,text\n1,one, two\n", "line 2: it has 3 cells"),
        ('id\ttext\n1\t"Hi," she said\n', "line 2: a quote"),
        ('id,text\n1,"cut\n2,a\n3,b\n', "line 2: a quote"),
        ("text,text\na,b\n", "several columns"),
        ("My stories\nid,text\n1,a\n", "first line must name the columns"),
    ],
)
def test_ambiguous_table_is_refused_with_the_cause(tmp_path: Path, content: str, cause: str) -> None:
    with pytest.raises(DataError, match=cause):
        read(write_files(tmp_path, {"a.csv": content.encode()}))


@pytest.mark.long
@pytest.mark.parametrize("line_end", LINE_ENDS)
def test_text_and_tables_are_those_of_datasets(datasets: Any, tmp_path: Path, line_end: str) -> None:
    path = tmp_path / "a.txt"
    path.write_bytes("\n".join(STORIES).replace("\n", line_end).encode())
    assert read(path) == list(datasets.Dataset.from_text(str(path), sample_by="document")["text"])
    for delimiter in ",;\t":
        path = tmp_path / f"{ord(delimiter)}.csv"
        datasets.Dataset.from_dict({"id": range(30), "text": STORIES}).to_csv(
            path, sep=delimiter, lineterminator=line_end, quoting=csv.QUOTE_NONNUMERIC
        )
        assert read(path) == list(datasets.Dataset.from_csv(str(path), sep=delimiter)["text"]) == STORIES


FOLDERS = [
    "stories.jsonl stories_test.jsonl",
    "stories.jsonl stories-dev.jsonl eval2.jsonl",
    "data.jsonl valid-00-of-01.jsonl",
    "all.jsonl more.jsonl most.jsonl train.jsonl test.jsonl",
    "a.jsonl test/0.jsonl val/0.jsonl",
    "training/a.jsonl testing/a.jsonl",
    "data/train-00000-of-00001.jsonl data/test-00000-of-00001.jsonl",
    "contest.jsonl latest.jsonl",
]


@pytest.mark.long
@pytest.mark.parametrize("names", FOLDERS)
def test_splits_are_held_out_as_in_datasets(datasets: Any, tmp_path: Path, names: str) -> None:
    write_files(tmp_path, {name: to_json_lines([name]) for name in names.split()})
    patterns = datasets.data_files.get_data_patterns(tmp_path.as_posix())
    files = datasets.data_files.DataFilesDict.from_patterns(patterns, tmp_path.as_posix())
    expected = {split: {Path(path).relative_to(tmp_path).as_posix() for path in files[split]} for split in files}
    test = expected.get("test", set())
    validation = expected.get("validation", set())
    listing, skipped = list_dataset(tmp_path)
    assert skipped.keys() == test and {file.name for file in listing.validation} == validation
    # `datasets` drops the files whose names say nothing.
    assert {file.name for file in listing.train} == set(names.split()) - test - validation


def echo(messages: Messages, tools: object) -> bytes:
    """Like many chat templates, this ignores the roles that it does not know."""
    known = [turn for turn in messages if turn["role"] in ("system", "user", "assistant")]
    return json.dumps([{"role": turn["role"], "content": turn["content"]} for turn in known]).encode()


def write_row(folder: Path, row: dict[str, Any], suffix: str = ".jsonl") -> Path:
    path = folder / f"a{suffix}"
    if suffix == ".parquet":
        parquet.write_table(pa.Table.from_pylist([row]), path)
    else:
        path.write_bytes((to_csv([list(row), list(row.values())]) if suffix == ".csv" else json.dumps(row)).encode())
    return path


@pytest.mark.parametrize("row", LAYOUTS, ids=" ".join)
def test_layout_is_read_whole_whichever_of_its_columns_is_named(tmp_path: Path, row: dict[str, Any]) -> None:
    is_flat = not any(isinstance(value, list) for value in row.values())
    columns = [name for name in row if not name.lower().startswith(("system", "history"))]
    for suffix, column in product([".jsonl", ".parquet", *[".csv"] * is_flat], ["text", *columns]):
        path = write_row(tmp_path, row, suffix)
        assert list(DocumentStream(path, column, chat_template=echo)) == [echo(MESSAGES, None)]
        (plain,) = read(path, column)
        assert all(turn["content"] in plain for turn in MESSAGES)
        assert not Corpus.load(path, column=column).unused


def test_named_columns_are_read_in_their_order(tmp_path: Path) -> None:
    path = write_row(tmp_path, {"output": "3", "Frage": "Add.", "instruction": "Think.", "a,b": "c"})
    assert read(path, "Frage,output") == ["Add.\n\n3"] and read(path, "output,") == ["3"] and read(path, "a,b") == ["c"]
    with pytest.raises(DataError, match="its columns are"):
        read(path, "Typo,output")


def test_history_precedes_the_prompt(tmp_path: Path) -> None:
    path = write_row(tmp_path, {"instruction": "c", "output": "d", "history": [["a", "b"]]})
    assert read(path) == ["user: a\n\nassistant: b\n\nuser: c\n\nassistant: d\n"]


@pytest.mark.parametrize("suffix", [".jsonl", ".parquet"])
@pytest.mark.parametrize("template", [None, echo])
def test_each_field_is_used_or_named(tmp_path: Path, suffix: str, template: Any) -> None:
    answer = {"role": "assistant", "content": "b", "reasoning_content": "Hmm."}
    rows = [
        ({"text": "a", "title": "b", "system": "c"}, ["system", "title"]),
        ({"prompt": "a", "chosen": "b", "rejected": "c"}, ["rejected"]),
        ({"messages": [MESSAGES[1], answer], "source": "c"}, ["reasoning_content", "source"]),
        ({"messages": MESSAGES, "system": "Another."}, ["system"]),
        ({"text": [{"role": "user", "content": [{"type": "image"}, {"type": "text", "text": "a"}]}]}, None),
    ]
    for row, unused in rows[: None if suffix == ".jsonl" else -1]:
        notice = describe_corpus(Corpus.load(write_row(tmp_path, row, suffix), chat_template=template))
        assert notice.fields["unused_fields"] == (unused or ["image"]) and (unused or ["image"])[0] in notice.text


def test_no_turn_vanishes_in_a_template(tmp_path: Path) -> None:
    chats = [MESSAGES, [*MESSAGES, {"role": "narrator", "content": "3"}], MESSAGES]
    write_files(tmp_path, {"a.jsonl": to_text([json.dumps({"messages": chat}) for chat in chats])})
    stream = DocumentStream(tmp_path, chat_template=echo)
    assert len(list(stream)) == 2 and "turn 4, whose role is 'narrator'" in stream.skipped["a.jsonl"]


def test_model_without_masks_never_reads_a_masked_answer(tmp_path: Path) -> None:
    turns = [("human", "a", 0), ("gpt", "wrong", 0), ("human", "no", 0), ("gpt", "right", 1)]
    chat: list[Any] = [{"from": role, "value": text, "weight": weight} for role, text, weight in turns]
    assert read(write_row(tmp_path, {"text": chat})) == ["human: a\n\nhuman: no\n\ngpt: right\n"]
    chat[1]["weight"] = 0.5
    with pytest.raises(DataError, match="only 0 and 1"):
        read(write_row(tmp_path, {"text": chat}))
