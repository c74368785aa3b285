"""Tests that unusual but valid files are read, and that damage is cheap and is reported with its cause and place."""

from __future__ import annotations

import gzip
import json
import tracemalloc
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import pyarrow as pa
import pytest
from pyarrow import parquet

from spikemesh.errors import DataError
from spikemesh.lm.data import Corpus, DocumentStream, formats
from spikemesh.lm.data.decoding import tables
from spikemesh.lm.data.decoding.rows import Row
from spikemesh.lm.data.files import RangeFile
from spikemesh.lm.dataset_setup import describe_corpus
from tests.support.datasets import ENCODERS, make_rows, to_json_lines, write_files

ROWS = make_rows(range(200))
DOCUMENTS = [row.encode() for row in ROWS]
OBJECTS = [{"text": row, "score": float("nan")} for row in ROWS]
LINES = to_json_lines(ROWS)
ZSTD = ENCODERS["a.jsonl.zst"]
SKIPPABLE_FRAME = b"\x50\x2a\x4d\x18\4\0\0\0size"


def iter_rows(name: str, data: bytes, offsets: slice = slice(None)) -> Iterator[Row]:
    file = RangeFile(lambda offset, num_bytes: data[offset : offset + num_bytes], len(data))
    return formats.iter_rows(file, name, range(len(data))[offsets], "text")


VARIANTS = {
    "AA/wiki_00": LINES,
    "part.0001.gz": gzip.compress(b"\n" + LINES),
    "long-first-line": LINES.replace(b"1", b'"' + b"x" * 20_000 + b'"', 1),
    "array": json.dumps(OBJECTS).encode(),
    "array.jsonl": json.dumps(OBJECTS, indent=1).encode(),
    "from-jq.json": "\n".join(json.dumps(row, indent=2, ensure_ascii=False) for row in OBJECTS).encode(),
    "from-pzstd.jsonl.zst": SKIPPABLE_FRAME + ZSTD(ROWS[:9]) + SKIPPABLE_FRAME + ZSTD(ROWS[9:]),
}


@pytest.mark.parametrize("name", VARIANTS)
def test_variants_of_json_give_their_rows(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "JSON_BLOCK_BYTES", 7)
    assert list(iter_rows(name, VARIANTS[name])) == DOCUMENTS


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("page", b"{{template}}\n{{other}}\n"),
        ("post.md", b'{"title": "Front matter"}\nThe post.\n'),
        ("a.txt", b'{"text": "meant as text"}\n'),
        ("a.py", b'END = "<|endoftext|>"\n# The token <|endoftext|> ends a text.\n'),
    ],
)
def test_text_that_only_resembles_a_format_stays_whole(name: str, text: bytes) -> None:
    assert list(iter_rows(name, text)) == [text]


@pytest.mark.usefixtures("small_pieces")
@pytest.mark.parametrize("name", ["a.txt", "a.txt.gz"])
@pytest.mark.parametrize("layout", [b"\n%s\n", b" %s\r\n", b"\n%s ", b"%s", b" %s ", b"\r\n\r\n%s\r\n\r\n"])
def test_separated_stories_are_documents_across_segments(name: str, layout: bytes) -> None:
    stories = [b"Once\n" * 50 + document for document in DOCUMENTS[:100]]
    data = b"".join(story + layout % b"<|endoftext|>" for story in stories)
    data = gzip.compress(data) if name.endswith(".gz") else data
    rows = [*iter_rows(name, data, slice(999)), *iter_rows(name, data, slice(999, None))]
    assert rows == stories


def test_row_of_a_table_is_not_separated() -> None:
    assert len(list(iter_rows("a.jsonl", to_json_lines(["a\n<|endoftext|>\nb"])))) == 1


@pytest.mark.parametrize("start", [b"", SKIPPABLE_FRAME])
def test_long_zstd_window_is_refused_for_its_memory(start: bytes) -> None:
    frame = b"\x28\xb5\x2f\xfd\0\xa8\x19\0\0abc"  # 0xa8 asks for a window of 2 GiB.
    with pytest.raises(DataError, match="2 GiB of memory"):
        list(iter_rows("a.zst", start + frame))


@pytest.mark.parametrize(
    ("values", "text"),
    [
        (pa.array(["é".encode()]), "é"),
        (pa.array([b"a"], pa.large_binary()).dictionary_encode(), "a"),
        (pa.array([[{"role": b"user", "content": b"Hi"}]]), "user: Hi\n"),
    ],
)
def test_strings_that_are_typed_as_bytes_are_read(tmp_path: Path, values: pa.Array, text: str) -> None:
    parquet.write_table(pa.table({"body": values}), tmp_path / "a.parquet")
    assert list(DocumentStream(tmp_path, "body")) == [text.encode()]
    with pytest.raises(DataError, match="such as 'body'"):
        DocumentStream(tmp_path)


@pytest.mark.parametrize("value", [b"\x89PNG", b"a\0b\0"])
def test_other_bytes_are_refused(tmp_path: Path, value: bytes) -> None:
    parquet.write_table(pa.table({"text": [value]}), tmp_path / "a.parquet")
    with pytest.raises(DataError, match="bytes that are not text"):
        DocumentStream(tmp_path)


@pytest.mark.parametrize("name", ["a.jsonl", "a.jsonl.gz"])
@pytest.mark.parametrize(("line", "cause"), [(b'{"text": "cu', "not JSON"), (b'"\xe9"', "not UTF-8"), (b"{}", "a row")])
def test_bad_line_is_reported_with_its_number(tmp_path: Path, name: str, line: bytes, cause: str) -> None:
    data = to_json_lines(ROWS[:149]) + b"\n" + line + b"\n" + LINES
    write_files(tmp_path, {name: gzip.compress(data) if name.endswith(".gz") else data})
    report = repr(describe_corpus(Corpus.load(tmp_path)))
    assert f"{name}: only 1 row (line 151: {cause}" in report
    assert "files skipped" not in report


def test_bad_line_in_a_later_piece_is_reported_with_its_offset() -> None:
    *_, error = iter_rows("a.jsonl", LINES + b"{cut", slice(999, None))
    assert f"the line at byte {len(LINES)}:" in str(error)


@pytest.mark.parametrize(("end", "cause"), [(b"", "row 201"), (b', {"te', "row 201"), (b"][]", "continues after")])
def test_damaged_array_keeps_the_rows_before(end: bytes, cause: str) -> None:
    rows = iter_rows("a.json", VARIANTS["array"][:-1] + end)
    assert list(islice(rows, len(ROWS))) == DOCUMENTS
    with pytest.raises(DataError, match=cause):
        next(rows)


@pytest.mark.long
@pytest.mark.usefixtures("any_expansion")
@pytest.mark.parametrize(
    ("start", "item", "cause"),
    [(b"[", b"{},", "row 1: .*no text"), (b'{"text": [', b"{},", "line 1: larger"), (b"[[", b"[],", "row 1: .*larger")],
)
def test_small_file_with_millions_of_values_takes_little_memory(start: bytes, item: bytes, cause: str) -> None:
    data = gzip.compress(start + item * 8_000_000 + b"0]")
    tracemalloc.start()
    try:
        with pytest.raises(DataError, match=cause):
            row = next(iter_rows("a.json.gz", data))
            assert isinstance(row, DataError)
            raise row
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 100e6
