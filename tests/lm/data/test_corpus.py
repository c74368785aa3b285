"""Tests for loading datasets, the held-out split and data shards."""

from __future__ import annotations

import argparse
import gzip
import hashlib
import json
import os
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from spikemesh.lm.data.discovery import Document

from spikemesh.errors import DataError, StoreError
from spikemesh.lm.data import Corpus, TokenizedText, sample_batch, take_eval_sequences
from spikemesh.lm.data.corpus import MAX_UNSPLIT_BYTES
from spikemesh.lm.data.documents import ConcatenatedText, FileSlice
from tests.support.tokenizer import TOKENIZER


def make_documents(num: int) -> list[Document]:
    rng = np.random.default_rng(num)
    return [Document(f"d/{i}.py", rng.bytes(int(rng.integers(50, 500)))) for i in range(num)]


def test_standard_library_excludes_tests() -> None:
    corpus = Corpus.standard_library()
    names = [d.name for d in corpus.train + corpus.held_out]
    assert len(names) == len(set(names)) and "argparse.py" in names and "json/decoder.py" in names
    assert not [n for n in names if {"test", "tests", "idle_test", "site-packages"} & set(n.split("/"))]
    assert 5_000_000 < len(corpus.train_text) < 30_000_000
    assert 0.02 < len(corpus.held_out_text) / len(corpus.train_text) < 0.10


def test_split_depends_only_on_document_name() -> None:
    corpus = Corpus.from_documents(make_documents(400))
    assert 5 <= len(corpus.held_out) <= 40
    names = {d.name for d in corpus.held_out}
    fewer = Corpus.from_documents(make_documents(400)[::3])
    assert {d.name for d in fewer.held_out} == names & {d.name for d in make_documents(400)[::3]}
    assert not names & {d.name for d in corpus.train}


@pytest.mark.parametrize("num_documents", [2, 5, 60])
def test_shards_partition_the_training_text(num_documents: int) -> None:
    corpus = Corpus.from_documents(make_documents(num_documents))
    shards = [corpus.get_shard(i, 4) for i in range(4)]
    assert sum(map(len, shards)) == len(corpus.train_text)
    assert np.array_equal(np.sort(np.concatenate(shards)), np.sort(corpus.train_text))
    if num_documents > 50:
        assert max(map(len, shards)) < 1.2 * min(map(len, shards))
    with pytest.raises(ValueError):
        corpus.get_shard(4, 4)


def test_memory_does_not_grow_with_the_number_of_shards() -> None:
    corpus = Corpus.from_documents(make_documents(3))
    num_shards = 10**18  # No machine could allocate a byte for each.
    assert len(corpus.get_shard(0, num_shards)) == 0
    assert bytes(corpus.get_shard(num_shards - 1, num_shards)) == bytes(corpus.train_text)[-1:]


def test_uneven_documents_give_equal_shards() -> None:
    """Assigning whole documents would leave three of the four shards almost empty."""
    corpus = Corpus.from_documents(
        [Document("book.txt", bytes(500_000)), *(Document(f"{n}.txt", bytes(130)) for n in range(9))]
    )
    assert {len(corpus.get_shard(index, 4)) for index in range(4)} <= {len(corpus.train_text) // 4 + n for n in (0, 1)}


def test_load_files_and_folders(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("one text " * 30)
    (tmp_path / "deep").mkdir()
    (tmp_path / "deep" / "b.md").write_text("two")
    (tmp_path / "deep" / "c.bin").write_bytes(b"\0\1")
    (tmp_path / "rows.jsonl").write_text(json.dumps({"text": "drei ü"}) + "\n\n" + json.dumps({"text": "four"}) + "\n")
    corpus = Corpus.load(tmp_path)
    texts_by_name = dict.fromkeys(get_names(corpus), b"")
    for document in corpus.train + corpus.held_out:
        texts_by_name[document.name] += bytes(document.text)
    assert set(texts_by_name) == {"a.txt", "deep/b.md", "rows.jsonl#1", "rows.jsonl#3"}
    assert texts_by_name["rows.jsonl#1"] == "drei ü".encode()
    single = Corpus.load(tmp_path / "a.txt")
    assert bytes(single.train_text) + bytes(single.held_out_text) == b"one text " * 30
    assert len(single.held_out_text) == 14


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("no.txt", None, "does not exist"),
        ("x.pdf", b"%PDF", "binary data, not text; convert"),
        ("x.txt", b"", "cannot use .*: empty"),
        ("x.txt", b"a", "longer text"),
        ("x.jsonl", b'{"text": "ok"}\n{oops\n', "line 2"),
        ("x.jsonl", b'{"words": 1}\n', "no text in the column 'text'"),
        ("x.jsonl", b"[1]\n", "must be an object"),
        ("x.jsonl", b"[" * 100_000, "not JSON"),
    ],
)
def test_bad_input_gives_clear_error(tmp_path: Path, name: str, content: bytes | None, message: str) -> None:
    path = tmp_path / name
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(DataError, match=message):
        Corpus.load(path)


def test_null_rows_are_skipped(tmp_path: Path) -> None:
    """Many datasets have null rows, which are skipped in JSONL as they are in Parquet."""
    texts = [None, *(f"{number} words of it" for number in range(9)), None]
    (tmp_path / "rows.jsonl").write_text("\n".join(json.dumps({"text": text}) for text in texts))
    assert len(get_names(Corpus.load(tmp_path / "rows.jsonl"))) == 9


def test_empty_folder_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="no non-empty document"):
        Corpus.load(tmp_path)


# Real-world datasets


TEXT = b"".join(b"line %d of a text that somebody wrote\n" % n for n in range(4000))


def get_names(corpus: Corpus) -> set[str]:
    return {d.name for d in corpus.train + corpus.held_out}


def get_split_sizes(corpus: Corpus) -> dict[str, tuple[int, int]]:
    """Return `(training bytes, held-out bytes)` for each document."""
    sizes = [{d.name: len(d.text) for d in part} for part in (corpus.train, corpus.held_out)]
    return {name: (sizes[0].get(name, 0), sizes[1].get(name, 0)) for name in get_names(corpus)}


def test_standard_library_split_is_stable() -> None:
    """Golden results rely on this split, which uses only the name hash, even for large documents."""
    root = Path(argparse.__file__).parent
    corpus = Corpus.standard_library()
    assert any(len(d.text) > MAX_UNSPLIT_BYTES for d in corpus.held_out)
    for is_held_out, part in enumerate((corpus.train, corpus.held_out)):
        for document in part:
            is_selected = int.from_bytes(hashlib.sha256(document.name.encode()).digest()[:8], "big") % 100 < 5
            assert is_selected == bool(is_held_out) and document.text == (root / document.name).read_bytes()


ANARCHISM = {
    "book": 1894,
    "contact": 981,
    "index": 2922,
    "links": 1777,
    "pdf": 576,
    "secAcon": 4033,
    "secBcon": 3305,
    "secDcon": 3908,
    "secEcon": 1815,
    "secFcon": 2986,
    "secGcon": 2876,
    "supplementary": 1072,
    "translations": 266,
}
"""The sizes of the uncompressed files in the Debian package anarchism 15.3."""


def test_split_of_few_small_documents_is_stable() -> None:
    corpus = Corpus.from_documents(Document(f"markdown/{name}.md", bytes(size)) for name, size in ANARCHISM.items())
    assert [d.name for d in corpus.held_out] == ["markdown/secEcon.md"] and len(corpus.train) == 12


def test_large_document_is_not_held_out_entirely() -> None:
    """Splitting by name alone would hold out the book and train on 130 bytes."""
    corpus = Corpus.from_documents([Document("book.txt", bytes(5_500_000)), Document("notes.txt", bytes(130))])
    assert get_split_sizes(corpus) == {"book.txt": (5_225_000, 275_000), "notes.txt": (130, 0)}


@given(st.lists(st.integers(1, 3 * MAX_UNSPLIT_BYTES), min_size=1, max_size=60))
def test_held_out_text_is_nonempty_and_at_most_a_tenth(sizes: list[int]) -> None:
    if sum(sizes) < 20:
        return
    split = get_split_sizes(Corpus.from_documents(Document(f"{n}.txt", bytes(size)) for n, size in enumerate(sizes)))
    assert sorted(map(sum, split.values())) == sorted(sizes)
    num_held_out = sum(held_out for _, held_out in split.values())
    assert 0 < num_held_out <= 0.1 * sum(sizes) + len(sizes)
    cut = [(train_bytes, held_out) for train_bytes, held_out in split.values() if train_bytes and held_out]
    assert all(held_out <= 0.05 * (train_bytes + held_out) + 1 for train_bytes, held_out in cut)


@given(st.lists(st.integers(1, 3 * MAX_UNSPLIT_BYTES), min_size=1, max_size=9), st.integers(0, 10**9))
def test_adding_documents_keeps_existing_split(sizes: list[int], seed: int) -> None:
    rng = np.random.default_rng(seed)
    before = [
        Document(f"{seed}/{n}.txt", bytes(int(size))) for n, size in enumerate(rng.integers(1, MAX_UNSPLIT_BYTES, 400))
    ]
    before.append(Document("book", bytes(10 * MAX_UNSPLIT_BYTES)))
    split = get_split_sizes(Corpus.from_documents(before))
    more = get_split_sizes(
        Corpus.from_documents([*before, *(Document(f"new/{n}", bytes(size)) for n, size in enumerate(sizes))])
    )
    assert {name: more[name] for name in split} == split


def test_load_odd_names_symlinks_and_compressed_files(tmp_path: Path) -> None:
    parts = [TEXT[start : start + 30_000] for start in range(0, 150_000, 30_000)]
    (tmp_path / "x\udcff").write_bytes(parts[0])
    (tmp_path / "main.rs").write_bytes(parts[1])
    (tmp_path / "old.md.gz").write_bytes(gzip.compress(parts[2]))
    (tmp_path / "rows.jsonl.gz").write_bytes(gzip.compress(b'{"text": "one"}\n{"text": "two"}\r\n'))
    blob = tmp_path.parent / f"{tmp_path.name}-blob"
    blob.write_bytes(parts[3])
    (tmp_path / "cached.txt").symlink_to(blob)
    corpus = Corpus.load(tmp_path)
    assert get_names(corpus) == {"x\udcff", "main.rs", "old.md.gz", "rows.jsonl.gz#1", "rows.jsonl.gz#2", "cached.txt"}
    assert not corpus.skipped
    assert sorted(bytes(corpus.train_text) + bytes(corpus.held_out_text)) == sorted(b"".join(parts[:4]) + b"onetwo")
    assert len(Corpus.load(tmp_path / "cached.txt").train_text) == 28_500


def test_skipped_files_are_reported_with_reasons(tmp_path: Path) -> None:
    files = {
        "a.txt": TEXT,
        "b.txt": TEXT,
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
    for name, data in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(data)
    os.mkfifo(tmp_path / "p.txt")
    (tmp_path / "gone.txt").symlink_to("nowhere")
    (tmp_path / "up").symlink_to(tmp_path)
    (tmp_path / "same.txt").hardlink_to(tmp_path / "a.txt")
    corpus = Corpus.load(tmp_path)
    assert get_names(corpus) == {"a.txt"}
    expected = {
        "b.txt": "a copy of a.txt",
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
        "p.txt": "not a regular file or folder",
        "gone.txt": "No such file",
        "up": "a symbolic link to a folder",
        "same.txt": "the same file as a.txt",
    }
    assert corpus.skipped.keys() == expected.keys()
    assert all(reason in corpus.skipped[name] for name, reason in expected.items())
    for name in ("noise.txt", "utf16.txt", "damaged.txt", "p.txt"):
        with pytest.raises(DataError, match=name):
            Corpus.load(tmp_path / name)


def test_load_parquet_column_and_zstd(tmp_path: Path) -> None:
    pyarrow = pytest.importorskip("pyarrow")
    from pyarrow import parquet

    texts = [f"row {n} " * 50 for n in range(3000)]
    path = tmp_path / "train-00000"
    parquet.write_table(pyarrow.table({"id": list(range(3000)), "body": [*texts[:-1], None]}), path)
    corpus = Corpus.load(path, column="body")
    texts_by_name = {d.name: bytes(d.text).decode() for d in corpus.train + corpus.held_out}
    assert texts_by_name == {f"train-00000#{n}": text for n, text in enumerate(texts[:-1], 1)}
    with pytest.raises(DataError, match=r"'text' \(its columns are 'id', 'body'.* such as 'body'"):
        Corpus.load(path)
    compressed_path = tmp_path / "book.txt.zst"
    compressed_path.write_bytes(pyarrow.Codec("zstd").compress(TEXT, asbytes=True))
    assert bytes(Corpus.load(compressed_path).train_text) == TEXT[: len(TEXT) * 95 // 100]


def test_extraction_error_names_the_temp_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "a.txt.gz").write_bytes(gzip.compress(TEXT))
    monkeypatch.setenv("TMPDIR", str(tmp_path / "nowhere"))
    with pytest.raises(StoreError, match=r"nowhere .* Set TMPDIR to another folder"):
        Corpus.load(tmp_path)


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
    with pytest.raises(DataError, match="truncated after the dataset was scanned"):
        bytes(sources[-1])


def test_huge_dataset_uses_little_memory(tmp_path: Path) -> None:
    """The 10 GB files are sparse, with text only where they are sampled, so they use little disk space."""
    size = 10**10
    for number, text in enumerate((TEXT, TEXT[::-1])):
        with (tmp_path / f"{number}.txt").open("wb") as file:
            for offset in (0, size // 2, size - len(text)):
                file.seek(offset)
                file.write(text)
    tracemalloc.start()
    try:
        corpus = Corpus.load(tmp_path)
        shard = corpus.get_shard(1, 4)
        sample_batch(TokenizedText(shard, TOKENIZER), seed=0, step=0, batch_size=16, seq_len=128)
        take_eval_sequences(TokenizedText(corpus.held_out_text, TOKENIZER), num_sequences=200, seq_len=1024)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert len(corpus.train_text) == 19 * 10**9 and len(shard) == 19 * 10**9 // 4
    assert peak < 20_000_000
