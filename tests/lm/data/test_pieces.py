"""Tests that the pieces of a dataset hold each of its rows once, and that bad rows and files cost only themselves."""

from __future__ import annotations

import contextlib
import gzip
import random
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from spikemesh.errors import DataError
from spikemesh.lm.data import Corpus, formats, listing, reader
from spikemesh.lm.data.decoding import tables
from spikemesh.lm.data.decoding.rows import Row
from spikemesh.lm.data.files import RangeFile
from spikemesh.lm.data.listing import PIECE_BYTES, DataFile, PieceTable
from spikemesh.utils.retry import Retrier
from tests.support.datasets import (
    ENCODERS,
    find_numbers,
    make_rows,
    open_cache,
    read_numbers,
    to_json_lines,
    to_text,
    write_files,
)

ROWS = make_rows(range(3000))


def read_range(data: bytes, name: str, offsets: range) -> list[Row]:
    file = RangeFile(lambda offset, num_bytes: data[offset : offset + num_bytes], len(data))
    return list(formats.iter_rows(file, name, offsets, "text"))


@settings(max_examples=30)
@given(st.lists(st.integers(1, 9) | st.integers(1, 5 * PIECE_BYTES), min_size=1, max_size=9))
def test_pieces_have_equal_sizes_and_cover_each_byte_once(sizes: list[int]) -> None:
    files = [DataFile(str(number), size) for number, size in enumerate(sizes)]
    table = PieceTable(files)
    piece_sizes = [sum(len(part.offsets) for part in piece) for piece in table]
    assert max(piece_sizes) <= min(PIECE_BYTES, min(piece_sizes) + 1)
    for file in files:
        ranges = [part.offsets for piece in table for part in piece if part.file == file]
        assert [0, *(offsets.stop for offsets in ranges)] == [*(offsets.start for offsets in ranges), file.num_bytes]


@pytest.mark.usefixtures("small_pieces")
@pytest.mark.parametrize("name", ENCODERS)
def test_any_partition_of_a_file_yields_its_text_once_and_in_order(name: str) -> None:
    data = ENCODERS[name](ROWS)
    line_start = data.find(b"\n", 999) + 1
    cuts = {0, 1, line_start, 5000, *random.Random(name).sample(range(len(data)), 9), len(data) - 1, len(data)}
    parts = [read_range(data, name, range(start, stop)) for start, stop in pairwise(sorted(cuts))]
    documents = [row for part in parts for row in part]
    if ".txt" in name:
        assert b"".join(documents) == to_text(ROWS)  # type: ignore[arg-type]
        assert all(isinstance(text, bytes) and text[:1] in b"<" for text in documents), "segments end with lines"
    else:
        assert documents == [row.encode() for row in ROWS]
    if name not in ("array.json", "a.jsonl.zst"):  # A file of this size is decoded in one go.
        assert sum(map(bool, parts)) > 1, "a large file is spread over several pieces"


@pytest.mark.usefixtures("small_pieces")
def test_text_without_lines_is_cut_anyway() -> None:
    data = "語".encode() * 20_000
    documents = read_range(data, "a.txt", range(7777)) + read_range(data, "a.txt", range(7777, len(data)))
    assert len(documents) == 12 and b"".join(documents) == data  # type: ignore[arg-type]


@pytest.mark.parametrize("name", ENCODERS)
def test_damage_anywhere_raises_only_data_errors(name: str) -> None:
    intact = ENCODERS[name](ROWS[:60])
    rng = random.Random(name)
    for _ in range(40):
        data = bytearray(intact[: rng.choice([len(intact), rng.randrange(1, len(intact))])])
        data[rng.randrange(len(data))] = rng.randrange(256)
        with contextlib.suppress(DataError):
            read_range(bytes(data), name, range(len(data)))


@pytest.mark.usefixtures("small_pieces", "nothing_held_out")
def test_bad_rows_and_files_cost_only_themselves(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "MAX_ROW_BYTES", 9000)
    bad_lines = [b'{"text": "cut\n', b'{"body": "x"}\n', b"[" * 5000 + b"\n", b"\xff\n", b"x" * 30_000 + b"\n"]
    files = {
        "a.jsonl": b"".join(to_json_lines(ROWS[200 * n : 200 * n + 200]) + line for n, line in enumerate(bad_lines)),
        "cut.jsonl.gz": gzip.compress(to_json_lines(ROWS[1000:]))[:-100],
        "gone.txt": b"It is deleted after the listing.",
        "image.png": bytes(10**6),
        "key.pem": b"-----BEGIN " + b"PRIVATE KEY-----\n<9999>",
    }
    data = write_files(tmp_path / "data", files)
    cache = open_cache(data, tmp_path / "cache")
    (data / "gone.txt").unlink()
    numbers = read_numbers(cache)
    assert numbers == list(range(len(numbers))) and 2700 < len(numbers) < 3000
    assert cache.reader.skipped.num_rows == len(bad_lines)
    assert cache.reader.skipped.files.keys() == files.keys() - {"a.jsonl"}


@pytest.mark.usefixtures("small_pieces")
@pytest.mark.parametrize("name", ["a.jsonl", "lines.json.gz", "a.parquet"])
def test_dataset_with_a_wrong_column_is_refused_long_before_its_end(tmp_path: Path, name: str) -> None:
    data = to_json_lines(ROWS[:900]) if "json" in name else ENCODERS[name](ROWS[:900])
    data = data.replace(b"text", b"body")
    data = gzip.compress(data) if name.endswith(".gz") else data
    files = {f"{number}{name}": data for number in range(100)} | {"good.txt": to_text(ROWS[:9])}
    cache = open_cache(write_files(tmp_path / "data", files), tmp_path / "cache")
    with pytest.raises(DataError, match=r"cannot use most of the dataset.*such as 'body' \(--column"):
        for index in range(len(cache) // 2):
            cache.load(index)


@pytest.mark.usefixtures("small_pieces", "nothing_held_out")
@pytest.mark.parametrize("num_missing", [10, 30])
def test_only_a_majority_of_missing_files_ends_the_reading(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, num_missing: int
) -> None:
    """Only one in several pieces of a compressed file has rows, but a missing file fails in all of its pieces."""
    monkeypatch.setattr(listing, "PIECE_BYTES", 1000)
    content = gzip.compress(to_json_lines(ROWS[:100]))
    data = write_files(tmp_path / "data", {f"{number}.jsonl.gz": content for number in range(40)})
    cache = open_cache(data, tmp_path / "cache", Retrier())
    for number in range(num_missing):
        (data / f"{number}.jsonl.gz").unlink()
    with pytest.raises(DataError, match="cannot use most") if num_missing > 20 else contextlib.nullcontext():
        assert len(read_numbers(cache)) == 100 * (40 - num_missing)


def test_range_within_a_long_line_reads_little(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(formats, "READ_BYTES", 1000)
    offsets = []

    def read(offset: int, num_bytes: int) -> bytes:
        offsets.append(offset)
        return b"{" * num_bytes

    assert not list(formats.iter_rows(RangeFile(read, 10**6), "a.json", range(5000, 9000), "text"))
    assert max(offsets) < 11_000


@pytest.mark.usefixtures("any_expansion")
def test_decompression_bomb_is_cut_off(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "MAX_PIECE_BYTES", 3 << 20)
    bomb = gzip.compress(b"a" * (1 << 20)) * 20
    cache = open_cache(write_files(tmp_path / "data", {"a.gz": bomb}), tmp_path / "cache")
    assert 0 < len(cache.load(0)) <= 3 << 20 and cache.reader.skipped.files.keys() == {"a.gz"}


@pytest.mark.usefixtures("small_pieces")
def test_held_out_rows_depend_on_neither_the_files_nor_the_pieces(tmp_path: Path) -> None:
    """Adding, repeating or converting rows does not move any row into or out of the training text."""
    held_out = []
    for name, rows in (("a.jsonl", ROWS), ("a.parquet", 2 * ROWS[::-1] + make_rows(range(3000, 3500)))):
        data = write_files(tmp_path / name, {name: ENCODERS[name](rows)})
        numbers = set(find_numbers(bytes(Corpus.load(data, min_bytes=10**9).held_out_text)))
        assert numbers.isdisjoint(read_numbers(open_cache(data, tmp_path / "cache")))
        held_out.append(numbers & set(range(3000)))
    assert held_out[0] == held_out[1] and 100 < len(held_out[0]) < 200


@pytest.mark.usefixtures("nothing_held_out")
def test_cache_notices_damage_and_edits(tmp_path: Path) -> None:
    data = write_files(tmp_path / "data", {"a.jsonl": to_json_lines(ROWS[:300])})
    folder = tmp_path / "cache"
    assert read_numbers(open_cache(data, folder)) == list(range(300))
    (path,) = folder.iterdir()
    intact = path.read_bytes()
    for damaged in (b"", intact[:-1], intact[9:], intact[:-99] + bytes(9) + intact[-90:]):
        path.write_bytes(damaged)
        assert read_numbers(open_cache(data, folder)) == list(range(300))
    write_files(data, {"a.jsonl": to_json_lines(ROWS[:400])})
    cache = open_cache(data, folder)
    assert read_numbers(cache) == list(range(400))
    cache.release([])
    assert not path.exists() and len(list(folder.iterdir())) == 1, "a small dataset stays, but not its old version"
