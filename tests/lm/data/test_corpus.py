"""Tests for sampling a dataset: which local files are read, what is held out, and how much memory that takes."""

from __future__ import annotations

import gzip
import hashlib
import json
import os
import tracemalloc
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

from spikemesh.errors import DataError, StoreError
from spikemesh.lm.data import Corpus
from spikemesh.lm.data.documents import ConcatenatedText, FileSlice
from spikemesh.lm.data.files import DatasetFiles, Permissions
from spikemesh.lm.data.listing import DataFile, Folder, Listing
from spikemesh.lm.data.local import list_standard_library
from spikemesh.utils.retry import Retrier
from testbed.machine import IS_WINDOWS, needs_posix
from tests.support.datasets import find_numbers, make_rows, to_json_lines, to_text, write_files

TEXT = b"".join(b"line %d of a text that somebody wrote\n" % n for n in range(4000))
ROWS = make_rows(range(6000))
ODD_NAME = "x\u00ff" if IS_WINDOWS else "x\udcff"
"""Only on POSIX can a name have bytes that are not UTF-8."""


def test_standard_library_has_no_tests_and_is_split_by_the_names_of_its_files() -> None:
    """Workers with different versions of Python must hold out the same files, and so must the recorded benchmarks."""
    library = list_standard_library()
    names = [file.name for file in library.train + library.validation]
    assert len(names) == len(set(names)) and {"argparse.py", "json/decoder.py"} <= set(names)
    assert not [name for name in names if {"test", "tests", "idle_test", "site-packages"} & set(name.split("/"))]
    assert 5_000_000 < library.num_bytes < 30_000_000
    selected = [name for name in names if int.from_bytes(hashlib.sha256(name.encode()).digest()[:8]) % 100 < 5]
    assert selected == [file.name for file in library.validation]


def test_sample_of_the_standard_library_has_all_of_it() -> None:
    sample = Corpus.load()
    paths = [Path(sample.listing.origin.path, file.name) for file in sample.listing.train]
    num_bytes = sum(len(path.read_bytes().replace(b"\r\n", b"\n")) for path in paths)
    assert len(sample.train_text) == sample.num_dataset_bytes > 0.99 * num_bytes
    assert 0.02 < len(sample.held_out_text) / len(sample.train_text) < 0.10


# Local files


@pytest.mark.usefixtures("nothing_held_out")
def test_odd_names_links_and_compressed_files_are_read(tmp_path: Path) -> None:
    texts = [TEXT[start : start + 30_000] for start in range(0, 120_000, 30_000)]
    files = {
        ODD_NAME: texts[0],
        "deep/main.rs" if IS_WINDOWS else "deep/main?.rs": texts[1],
        "old.md.gz": gzip.compress(texts[2]),
        "rows.jsonl.gz": gzip.compress('{"text": "drei ü"}\n\n{"text": null}\n{"text": "four"}\r\n'.encode()),
    }
    data = write_files(tmp_path / "data", files)
    (tmp_path / "blob").write_bytes(texts[3])
    link_to = Path.hardlink_to if IS_WINDOWS else Path.symlink_to
    link_to(data / "cached.txt", tmp_path / "blob")
    sample = Corpus.load(data)
    assert sorted(map(bytes, sample.train_text.documents)) == sorted([*texts, "drei ü".encode(), b"four"])
    assert not sample.skipped
    assert bytes(Corpus.load(data / "cached.txt").train_text) == texts[3]
    assert bytes(Corpus.load(data / ODD_NAME).train_text) == texts[0]


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("no.txt", None, "does not exist"),
        ("x.pdf", b"%PDF", "binary data, not text; convert"),
        ("x.txt", b"", "x.txt: empty"),
        ("x.jsonl", b'{"text": null}\n', "--column"),
        ("x.jsonl", b'{"words": 1}\n', "no text in the column 'text'"),
        ("x.jsonl", b"[1]\n", "must be an object"),
        ("x.jsonl", b"[" * 100_000, "not JSON"),
        ("x.jsonl", b'{"text": "ok"}\n{oops\n{oops\n', "x.jsonl: line 2: not JSON"),
    ],
    ids=lambda value: str(value)[:12],
)
def test_bad_input_gives_clear_error(tmp_path: Path, name: str, content: bytes | None, message: str) -> None:
    path = tmp_path / name
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(DataError, match=message):
        Corpus.load(path)


def test_empty_folder_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="no file with text"):
        Corpus.load(tmp_path)


def test_null_rows_are_no_sign_of_an_unusable_dataset(tmp_path: Path) -> None:
    """In WikiText, a third of the rows are empty, and a column that is optional may have far more."""
    lines = [json.dumps({"text": text}) for row in ROWS[:300] for text in (row, "", None)]
    sample = Corpus.load(write_files(tmp_path, {"rows.jsonl": to_text(lines)}))
    assert sorted(find_numbers(bytes(sample.train_text) + bytes(sample.held_out_text))) == list(range(300))
    assert not sample.skipped


def test_skipped_files_are_reported_with_reasons(tmp_path: Path) -> None:
    files = {
        "a.txt": TEXT,
        "empty.txt": b"",
        "damaged.txt": gzip.compress(TEXT)[:-100],
        "noise.txt": np.random.default_rng(0).bytes(3000),
        "utf16.txt": "ein Text".encode("utf-16-be"),
        "utf16le.txt": ("some words " * 50).encode("utf-16-le"),
        "rows.jsonl": b'{"body": "x"}\n',
        ".netrc": b"password",
        "deep/.git/config": TEXT[:99],
        "runs/mine/identity.key": b"x" * 32,
        "runs/mine/blobs/a": TEXT[:88],
        "server.pem": b"-----BEGIN " + b"PRIVATE KEY-----\nMIIE",
        "disk.img.gz": gzip.compress(bytes(9999)),
    }
    write_files(tmp_path, files)
    (tmp_path / "same.txt").hardlink_to(tmp_path / "a.txt")
    sample = Corpus.load(tmp_path)
    assert bytes(sample.train_text) + bytes(sample.held_out_text) == TEXT
    expected = {
        "empty.txt": "empty",
        "damaged.txt": "damaged",
        "noise.txt": "binary",
        "utf16.txt": "iconv -f UTF-16BE",
        "utf16le.txt": "iconv -f UTF-16LE",
        "rows.jsonl": "(its columns are 'body')",
        ".netrc": "hidden",
        "deep/.git": "hidden",
        "runs/mine": "a spikemesh node folder",
        "server.pem": "a private key",
        "disk.img.gz": "binary",
        "same.txt": "the same file as a.txt",
    }
    assert sample.skipped.keys() == expected.keys()
    assert all(reason in sample.skipped[name] for name, reason in expected.items())
    for name in ("noise.txt", "utf16.txt", "damaged.txt", "server.pem"):
        with pytest.raises(DataError, match=name):
            Corpus.load(tmp_path / name)


# Held-out text


@pytest.mark.parametrize(("num_files", "num_rows"), [(1, 1), (1, 900), (12, 20), (300, 1)])
def test_a_little_is_held_out_of_the_smallest_dataset(tmp_path: Path, num_files: int, num_rows: int) -> None:
    files = {f"{n}.txt": to_text(ROWS[n * num_rows : (n + 1) * num_rows]) for n in range(num_files)}
    sample = Corpus.load(write_files(tmp_path, files))
    num_bytes = sum(map(len, files.values()))
    assert len(sample.train_text) + len(sample.held_out_text) == num_bytes
    assert 0.02 < len(sample.held_out_text) / num_bytes < 0.1


def test_large_document_is_not_held_out_entirely(tmp_path: Path) -> None:
    """A hash alone would now and then hold out a book that is most of a small dataset."""
    books = {f"{number}.txt": b"%2d" % number + TEXT[:69_998] for number in range(60)}
    sample = Corpus.load(write_files(tmp_path, books))
    assert sorted(map(bytes, sample.train_text.documents)) == sorted(book[:66_500] for book in books.values())


# Datasets larger than memory


def test_lazy_text_matches_in_memory_text(tmp_path: Path) -> None:
    path = tmp_path / "a.txt"
    path.write_bytes(TEXT)
    sources = [TEXT[:7], FileSlice(path, 7, 5000), TEXT[5007:5008], FileSlice(path, 5008, len(TEXT) - 5008)]
    lazy_text = ConcatenatedText(sources)
    array = np.frombuffer(TEXT, np.uint8)
    assert len(lazy_text) == len(array) and np.array_equal(np.asarray(lazy_text), array)
    for part in (slice(0, 7), slice(5, 5010), slice(5007, 5008), slice(len(TEXT) - 3, None), slice(9, 9)):
        assert np.array_equal(np.asarray(lazy_text[part]), array[part])
        assert np.array_equal(np.asarray(lazy_text[3:][part]), array[3:][part])
    path.write_bytes(TEXT[:6000])
    with pytest.raises(StoreError, match="truncated"):
        bytes(sources[-1])


@pytest.mark.usefixtures("small_pieces")
def test_sample_is_spread_over_the_dataset_and_estimates_its_size(tmp_path: Path) -> None:
    data = write_files(tmp_path, {"a.jsonl": to_json_lines(ROWS)})
    sample = Corpus.load(data)
    numbers = find_numbers(bytes(sample.train_text))
    assert len(numbers) < len(ROWS) / 3 and {number * 4 // len(ROWS) for number in numbers} == {0, 1, 2, 3}
    assert sample.num_dataset_bytes == pytest.approx(len("".join(ROWS).encode()), rel=0.02)
    assert len(Corpus.load(data, min_bytes=300_000).train_text) > 0.9 * 300_000


def test_huge_dataset_uses_little_memory() -> None:
    """The text of the two files of 10 GB is made up whenever it is read."""
    huge = Listing(origin=Folder("/"), column="text", train=(DataFile("a.txt", 10**10), DataFile("b.txt", 10**10)))
    files = DatasetFiles(huge, Retrier(1), Permissions())
    text = TEXT * 9
    tracemalloc.start()
    try:
        with mock.patch("spikemesh.lm.data.files._read_local", lambda path, offset, num_bytes: text[:num_bytes]):
            sample = Corpus.sample(files)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert sample.num_dataset_bytes == pytest.approx(2 * 10**10, rel=0.1)
    assert files.num_read_bytes < 100_000_000 and peak < 200_000_000


@needs_posix("symbolic links")
def test_pipes_and_links_to_folders_are_skipped(tmp_path: Path) -> None:
    write_files(tmp_path, {"a.txt": TEXT})
    os.mkfifo(tmp_path / "p.txt")
    (tmp_path / "gone.txt").symlink_to("nowhere")
    (tmp_path / "up").symlink_to(tmp_path)
    skipped = Corpus.load(tmp_path).skipped
    expected = {
        "p.txt": "not a regular file or folder",
        "gone.txt": "No such file",
        "up": "a symbolic link to a folder",
    }
    assert skipped.keys() == expected.keys()
    assert all(reason in skipped[name] for name, reason in expected.items())
    with pytest.raises(DataError, match=r"p\.txt"):
        Corpus.load(tmp_path / "p.txt")
