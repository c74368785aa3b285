"""Tests that no row with a wrong checksum is used, and that a small file cannot cause much work."""

from __future__ import annotations

import cProfile
import gc
import gzip
import io
import json
import random
import sys
import tracemalloc
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from os.path import commonprefix
from typing import Any

import pyarrow as pa
import pytest
from pyarrow import ipc, parquet

from spikemesh.errors import DataError
from spikemesh.lm.data import formats
from spikemesh.lm.data.decoding import parquet_pages, tables
from spikemesh.lm.data.decoding.conversations import Conversation
from spikemesh.lm.data.decoding.rows import Row
from spikemesh.lm.data.files import RangeFile
from spikemesh.lm.data.formats import Survey
from spikemesh.utils.files.parquet_header import read_page_header
from tests.support.datasets import make_rows, to_json_lines

ROWS = make_rows(range(300))
# pyarrow writes no checksum, so this file is made by hand. It is decoded in more than one step of 1 MiB.
ZSTD_WITH_CHECKSUM = b"".join(
    [
        b"\x50\x2a\x4d\x18\0\x10\0\0" + bytes(4096),  # Padding, which keeps it within the limit of decoding.
        b"\x28\xb5\x2f\xfd\x04\x38",  # The header.
        b'\x98\0\0"Once upon a time"\n',  # A row as it is.
        b"\x02\x35\x0c " * 11 + b"\x03\x35\x0c ",  # Runs of 100,000 blanks.
        b"\x22\x0a\x77\x4e",  # The checksum.
    ]
)

each_reader = pytest.mark.parametrize("is_sample", [False, True], ids=["piece", "sample"])


def read(name: str, data: bytes, *, is_sample: bool) -> tuple[list[Row], DataError | None]:
    """Return the rows of a file, and the error that has ended them."""
    file = RangeFile(lambda offset, num_bytes: data[offset : offset + num_bytes], len(data))
    survey = Survey([range(len(data))] if is_sample else [])
    rows = list[Row]()
    try:
        rows.extend(formats.iter_rows(file, name, range(len(data)), "text", survey))
    except DataError as error:
        return rows, error
    return rows, None


def to_parquet(values: Any, **options: Any) -> bytes:
    sink = pa.BufferOutputStream()
    parquet.write_table(pa.table({"text": values}), sink, store_schema=False, write_statistics=False, **options)
    return bytes(sink.getvalue())


def to_arrow(values: Any) -> bytes:
    table = pa.table({"text": values})
    sink = pa.BufferOutputStream()
    with ipc.new_stream(sink, table.schema, options=ipc.IpcWriteOptions(compression="zstd")) as stream:
        stream.write_table(table)
    return bytes(sink.getvalue())


CHECKED_FILES = {
    "a.parquet": to_parquet(ROWS, compression="none", write_page_checksum=True, row_group_size=50),
    "plain.parquet": to_parquet(ROWS, compression="none", write_page_checksum=True, use_dictionary=False),
    "a.jsonl.gz": gzip.compress(to_json_lines(ROWS), compresslevel=0),
    "a.jsonl.zst": ZSTD_WITH_CHECKSUM,
}


@each_reader
@pytest.mark.parametrize("name", CHECKED_FILES)
def test_no_row_with_a_flipped_bit_is_used(name: str, is_sample: bool) -> None:
    """These files store their text as it is, so only a checksum can tell that a letter has changed."""
    intact = CHECKED_FILES[name]
    intact_rows, error = read(name, intact, is_sample=is_sample)
    assert intact_rows and error is None
    for row in random.Random(0).choices(intact_rows, k=5):
        assert isinstance(row, bytes)
        data = bytearray(intact)
        data[intact.index(row[:5]) + 2] ^= 1
        rows, error = read(name, bytes(data), is_sample=is_sample)
        assert rows == intact_rows[: len(rows)] and "damaged" in str(error)


@pytest.mark.parametrize("compress", [gzip.compress, partial(pa.compress, codec="zstd", asbytes=True)])
@pytest.mark.parametrize("is_cut", [False, True])
def test_bad_end_keeps_the_rows_before(compress: Callable[[bytes], bytes], is_cut: bool) -> None:
    part = compress(to_json_lines(make_rows(range(1000))))
    rows, error = read("a.jsonl", part + (part[:30] if is_cut else b"appended"), is_sample=False)
    assert len(rows) > 500 and "damaged" in str(error)


def repeat(start: bytes, item: bytes, codec: str = "gzip") -> bytes:
    """Return a compressed file that stays just within the limit of bytes, so that only its lines or rows exceed it."""
    noise = random.Random(0).randbytes(2000).hex().encode()
    return bytes(pa.compress(start + item * (1_200_000 // len(item)) + noise, codec))


def refer_to_one_string(count: int) -> pa.Array:
    return pa.DictionaryArray.from_arrays(pa.array([0] * count, pa.int8()), ["a" * 500_000])


def in_one_list(values: pa.Array) -> pa.Array:
    return pa.ListArray.from_arrays([0, len(values)], values)


def understate_pages(data: bytes) -> bytes:
    """Make the footer of a Parquet file with one large column claim that its pages decode to 1 byte."""
    size = parquet.read_metadata(pa.BufferReader(data)).row_group(0).column(0).total_uncompressed_size
    varint = bytes((2 * size >> shift) & 0x7F | 0x80 * (shift < 21) for shift in (0, 7, 14, 21))
    assert varint in data
    return data.replace(varint, b"\x82\x80\x80\0")


DELTAS = {"use_dictionary": False, "column_encoding": "DELTA_BYTE_ARRAY"}
BOMBS: dict[str, Callable[[], bytes]] = {
    "blank lines.jsonl": lambda: repeat(b"", b"\n"),
    "blank lines in zstd.jsonl": lambda: repeat(b"", b"\n", "zstd"),
    "blank lines in UTF-16.jsonl": lambda: repeat(b"\xff\xfe", b"\n\0"),
    "tiny rows.json": lambda: repeat(b"[", b'""'),
    "tiny values.jsonl": lambda: repeat(b'{"text": [', b"[],"),
    "blanks.json": lambda: gzip.compress(b"[" + b" " * 5_000_000),
    "separators.txt": lambda: gzip.compress(b"<|endoftext|>\n" * 500_000),
    "nulls.parquet": lambda: to_parquet(pa.nulls(2_000_000, pa.string())),
    "list of nulls.parquet": lambda: to_parquet(in_one_list(pa.nulls(2_000_000, pa.string()))),
    "dictionary.parquet": lambda: to_parquet(refer_to_one_string(256), compression="zstd"),
    "list of references.parquet": lambda: to_parquet(in_one_list(refer_to_one_string(256)), compression="zstd"),
    "list of prefixes.parquet": lambda: to_parquet([["a" * 500_000] * 64], compression="zstd", **DELTAS),
    "wide nulls.parquet": lambda: to_parquet(in_one_list(pa.nulls(256, pa.binary(500_000)))),
    "blank lines.csv": lambda: repeat(b"text\n", b"\n"),
    "tiny cells.csv": lambda: repeat(b"id,text\n", b","),
    "page.parquet": lambda: to_parquet(["a" * 20_000_000], compression="zstd"),
    "understated page.parquet": lambda: understate_pages(to_parquet(["a" * 20_000_000], compression="zstd")),
    "nulls.arrow": lambda: to_arrow(pa.nulls(1_000_000)),
    "list of nulls.arrow": lambda: to_arrow(in_one_list(pa.nulls(1_000_000))),
    "struct.arrow": lambda: to_arrow(pa.StructArray.from_arrays([in_one_list(pa.nulls(1_000_000))], ["a"])),
    "map.arrow": lambda: to_arrow(pa.MapArray.from_arrays([0, 1], ["a"], in_one_list(pa.nulls(1_000_000)))),
    "runs.arrow": lambda: to_arrow(pa.RunEndEncodedArray.from_arrays([1], in_one_list(pa.nulls(1_000_000)))),
    "large list.arrow": lambda: to_arrow(pa.LargeListArray.from_arrays([0, 1_000_000], pa.nulls(1_000_000))),
    "dictionary.arrow": lambda: to_arrow(refer_to_one_string(256)),
    "list of references.arrow": lambda: to_arrow(in_one_list(refer_to_one_string(256))),
    "JSON.arrow": lambda: to_arrow(pa.array(["[" + "[]," * 100_000 + "[]]"], pa.json_())),
}


def measure(name: str, data: bytes, *, is_sample: bool) -> tuple[int, DataError | None, int]:
    """Read a file, and return the number of function calls, the error, and the peak of pyarrow's allocations."""
    num_calls = 0
    idle_bytes = pa.total_allocated_bytes()
    peak_bytes = 0

    def count_call(*_: object) -> None:
        nonlocal num_calls, peak_bytes
        num_calls += 1
        peak_bytes = max(peak_bytes, pa.total_allocated_bytes() - idle_bytes)

    sys.setprofile(count_call)
    try:
        _, error = read(name, data, is_sample=is_sample)
    finally:
        sys.setprofile(None)
    return num_calls, error, peak_bytes


@each_reader
@pytest.mark.parametrize("name", BOMBS)
def test_work_is_bounded_by_the_stored_size(name: str, is_sample: bool) -> None:
    """Function calls and pyarrow's allocations stand for the time, which would depend on the machine."""
    data = BOMBS[name]()
    max_cost = tables.MIN_MAX_COST + 256 * len(data)
    num_calls, error, peak_bytes = measure(name, data, is_sample=is_sample)
    assert "decodes to far more" in str(error)
    assert num_calls < max_cost and peak_bytes < 4 * max_cost + formats.LARGE_READ_BYTES


MAX_BATCH_BYTES = 1 << 20
PADDED: dict[str, tuple[Callable[[], bytes], str | None]] = {
    "page.parquet": (BOMBS["page.parquet"], "at once"),
    "understated page.parquet": (BOMBS["understated page.parquet"], "at once"),
    "list of nulls.parquet": (BOMBS["list of nulls.parquet"], "at once"),
    "wide nulls.parquet": (BOMBS["wide nulls.parquet"], "at once"),
    "prefixes.parquet": (lambda: to_parquet(["a" * 100_000] * 256, compression="zstd", **DELTAS), "at once"),
    "list of references.parquet": (
        lambda: to_parquet(in_one_list(refer_to_one_string(4)), compression="zstd"),
        "a row",
    ),
    "dictionary.parquet": (lambda: to_parquet(refer_to_one_string(64), compression="zstd"), None),
    "string.arrow": (lambda: to_arrow(["a" * 20_000_000]), "at once"),
    "dictionary.arrow": (lambda: to_arrow(pa.array(["a" * 20_000_000]).dictionary_encode()), "at once"),
    "list of nulls.arrow": (lambda: to_arrow(in_one_list(pa.nulls(10_000))), "a row"),
}


@each_reader
@pytest.mark.usefixtures("any_expansion")
@pytest.mark.parametrize("name", PADDED)
def test_memory_is_bounded_whatever_the_size(name: str, is_sample: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Padding raises the limit of a file's work, as `any_expansion` does."""
    monkeypatch.setattr(tables, "MIN_BATCH_BYTES", MAX_BATCH_BYTES)
    monkeypatch.setattr(tables, "MAX_ROW_COST", MAX_BATCH_BYTES)
    make_file, cause = PADDED[name]
    _, error, peak_bytes = measure(name, make_file(), is_sample=is_sample)
    assert error is None if cause is None else cause in str(error)
    assert peak_bytes < 6 * MAX_BATCH_BYTES + formats.LARGE_READ_BYTES


@pytest.mark.parametrize("encode", [partial(to_parquet, compression="zstd"), to_arrow])
def test_large_page_of_ordinary_text_is_read(encode: Callable[[Any], bytes], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "MIN_BATCH_BYTES", 0)
    texts = [random.Random(seed).randbytes(500).hex() for seed in range(300)]
    assert read("a", encode(texts), is_sample=False) == ([text.encode() for text in texts], None)
    monkeypatch.setattr(tables, "MAX_BATCH_BYTES", 200_000)
    assert "at once" in str(read("a", encode(texts), is_sample=False)[1])


@pytest.mark.parametrize("name", ["a.jsonl", "a.parquet", "a.arrow"])
def test_short_and_mostly_empty_rows_are_within_the_limit(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "MIN_MAX_COST", 0)
    rng = random.Random(0)
    texts = [f"Good day, {rng.randbytes(4).hex()}!" if rng.random() < 0.2 else "" for _ in range(5000)]
    encoders = {
        "a.jsonl": lambda rows: gzip.compress(to_json_lines(rows)),
        "a.parquet": to_parquet,
        "a.arrow": to_arrow,
    }
    assert read(name, encoders[name](texts), is_sample=False) == ([text.encode() for text in texts], None)


@pytest.mark.parametrize("version", ["1.0", "2.0"])
def test_each_page_is_checked_once_wherever_a_read_ends(version: str, monkeypatch: pytest.MonkeyPatch) -> None:
    sink = pa.BufferOutputStream()
    options = {"data_page_size": 1, "write_batch_size": 10, "use_dictionary": False, "data_page_version": version}
    parquet.write_table(pa.table({"text": ROWS}), sink, row_group_size=100, **options)
    headers = []

    def read_and_record(stream: io.BufferedReader) -> Any:
        headers.append(read_page_header(stream))
        return headers[-1]

    monkeypatch.setattr(parquet_pages, "read_page_header", read_and_record)
    for read_bytes in (50, 777, 1 << 20):
        monkeypatch.setattr(formats, "LARGE_READ_BYTES", read_bytes)
        headers.clear()
        assert read("a.parquet", bytes(sink.getvalue()), is_sample=False) == ([row.encode() for row in ROWS], None)
        assert [header.num_values for header in headers] == [10] * 30


@pytest.mark.parametrize("codec", ["none", "snappy", "gzip", "brotli", "zstd", "lz4"])
@pytest.mark.parametrize("version", ["1.0", "2.0"])
@pytest.mark.parametrize("has_deltas", [False, True])
def test_repeats_in_lists_are_measured_exactly(
    codec: str, version: str, has_deltas: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With an estimate, one long turn among many short ones would get an ordinary file refused."""
    rng = random.Random(0)
    words = ["a" * rng.randrange(1, 50) + str(number) for number in range(300)] + ["b" * 9000]
    items = [word for word in rng.choices(words, k=400) for _ in range(rng.choice([1, 1, 20]))][:2048]
    lists = [items[start : start + 8] for start in range(0, len(items), 8)]
    data = to_parquet(lists, compression=codec, data_page_version=version, **(DELTAS if has_deltas else {}))
    repeats = [commonprefix(pair) for pair in pairwise(items)] if has_deltas else items  # noqa: RUF071
    monkeypatch.setattr(formats, "LARGE_READ_BYTES", 777)
    monkeypatch.setattr(parquet_pages, "MAX_REPEATED_BYTES", sum(map(len, repeats)))
    assert read("a.parquet", data, is_sample=False) == (["\n".join(row).encode() for row in lists], None)
    monkeypatch.setattr(parquet_pages, "MAX_REPEATED_BYTES", sum(map(len, repeats)) - 1)
    rows, error = read("a.parquet", data, is_sample=False)
    assert not rows and "smaller row groups" in str(error)


GROWING: dict[str, Callable[[int], bytes]] = {
    "rows.csv": lambda size: b"id,text\n" + b'1,"a\nb"\n' * size,
    "columns.csv": lambda size: b"".join(b"c%d," % n for n in range(size)) + b"text\n" + b"a\n" * size,
    "quotes.csv": lambda size: b"text\n" + b'"a" b\n' * size,
    "keys.jsonl": lambda size: b"".join(b'{"text": "a", "c%d": 1}\n' % n for n in range(size)),
    "turns.jsonl": lambda size: json.dumps({"text": [{"role": "a", "content": "b", "weight": 1}] * size}).encode(),
    "groups.parquet": lambda size: to_parquet([["a", "b"]] * size, row_group_size=10),
}


@pytest.mark.parametrize("name", GROWING)
def test_ten_times_the_input_takes_ten_times_the_calls(name: str) -> None:
    def count_calls(size: int) -> int:
        data = GROWING[name](size)
        with cProfile.Profile() as profile:
            rows, error = read(name, data, is_sample=False)
        assert rows and error is None
        return sum(entry.callcount for entry in profile.getstats())

    count_calls(10)  # This imports modules.
    assert count_calls(1000) <= 11 * count_calls(100)


def test_footer_cannot_announce_a_million_columns() -> None:
    footer = b"\x49\x1c\x19\xfc\xbf\x84\x3d" + bytes(10)  # A list of row groups, and the first one's columns.
    _, error = read("a.parquet", b"PAR1" + footer + len(footer).to_bytes(4, "little") + b"PAR1", is_sample=False)
    assert "Exceeded size limit" in str(error)


def test_damaged_zstd_files_leak_no_memory() -> None:
    tracemalloc.start()
    try:
        _, error = read("a.jsonl.zst", ZSTD_WITH_CHECKSUM[:-1] + b"?", is_sample=False)
        assert "damaged" in str(error)
        del error
        gc.collect()
        assert tracemalloc.get_traced_memory()[0] < formats.READ_BYTES // 2
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(("num_levels", "is_used"), [(20, True), (500, False), (5000, False)])
def test_deep_conversation_is_skipped_long_before_the_limit_of_recursion(num_levels: int, is_used: bool) -> None:
    """That limit depends on the caller, so it would be hit while rendering, and by only some nodes."""
    call = {"name": "f", "arguments": "[" * num_levels + "]" * num_levels}
    line = json.dumps({"text": [{"role": "assistant", "content": "a", "tool_calls": [call]}]})
    (row,), _ = read("a.jsonl", line.encode(), is_sample=False)
    assert isinstance(row, Conversation)
    assert isinstance(row.render(lambda *_: b"text"), bytes) == is_used
