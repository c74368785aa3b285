"""The split follows from names and sizes, shares cover the training text once, batches depend on (seed, step) alone."""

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

from spikemesh.errors import DataError, StoreError
from spikemesh.train import Corpus, Document, batch, held_out_windows
from spikemesh.train.data.corpus import WHOLE_BYTES
from spikemesh.train.data.documents import Documents, Extract


def documents(num: int) -> list[Document]:
    rng = np.random.default_rng(num)
    return [Document(f"d/{i}.py", rng.bytes(int(rng.integers(50, 500)))) for i in range(num)]


def test_the_standard_library_without_its_tests() -> None:
    corpus = Corpus.standard_library()
    names = [d.name for d in corpus.train + corpus.held_out]
    assert len(names) == len(set(names)) and "argparse.py" in names and "json/decoder.py" in names
    assert not [n for n in names if {"test", "tests", "idle_test", "site-packages"} & set(n.split("/"))]
    assert 5_000_000 < len(corpus.train_text) < 30_000_000
    assert 0.02 < len(corpus.held_out_text) / len(corpus.train_text) < 0.10


def test_a_documents_side_depends_on_its_name_alone() -> None:
    corpus = Corpus.of(documents(400))
    assert 5 <= len(corpus.held_out) <= 40
    names = {d.name for d in corpus.held_out}
    fewer = Corpus.of(documents(400)[::3])
    assert {d.name for d in fewer.held_out} == names & {d.name for d in documents(400)[::3]}
    assert not names & {d.name for d in corpus.train}


@pytest.mark.parametrize("num_documents", [2, 5, 60])
def test_shares_cover_the_training_text_once(num_documents: int) -> None:
    corpus = Corpus.of(documents(num_documents))
    shares = [corpus.share(i, 4) for i in range(4)]
    assert sum(map(len, shares)) == len(corpus.train_text)
    assert np.array_equal(np.sort(np.concatenate(shares)), np.sort(corpus.train_text))
    if num_documents > 50:
        assert max(map(len, shares)) < 1.2 * min(map(len, shares))
    with pytest.raises(ValueError):
        corpus.share(4, 4)


def test_unequal_documents_are_shared_equally() -> None:
    """Whole ones would leave three of four volunteers with a note."""
    corpus = Corpus.of([Document("book.txt", bytes(500_000)), *(Document(f"{n}.txt", bytes(130)) for n in range(9))])
    assert {len(corpus.share(index, 4)) for index in range(4)} <= {len(corpus.train_text) // 4 + n for n in (0, 1)}


def test_a_batch_is_a_function_of_seed_and_step() -> None:
    text = np.frombuffer(bytes(range(256)) * 4, np.uint8)
    rows = batch(text, seed=3, step=5, batch_size=6, num_tokens=10)
    assert rows.shape == (6, 11) and rows.dtype == np.int64
    assert np.array_equal(rows, batch(text, seed=3, step=5, batch_size=6, num_tokens=10))
    assert not np.array_equal(rows, batch(text, seed=3, step=6, batch_size=6, num_tokens=10))
    assert not np.array_equal(rows, batch(text, seed=4, step=5, batch_size=6, num_tokens=10))
    assert (np.diff(rows, axis=1) % 256 == 1).all(), "a window is consecutive bytes"
    with pytest.raises(DataError, match="got 8"):
        batch(text[:8], seed=0, step=0, batch_size=1, num_tokens=10)


def test_held_out_windows_are_fixed_and_bounded() -> None:
    text = np.frombuffer(bytes(range(256)) * 40, np.uint8)
    windows = held_out_windows(text, num_bytes=5000, num_tokens=100)
    assert windows.shape == (50, 101)
    assert windows[-1, -1] == text[-1]
    assert held_out_windows(text[:30], num_bytes=5000, num_tokens=100).shape == (1, 30)


def test_files_and_folders(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("one text " * 30)
    (tmp_path / "deep").mkdir()
    (tmp_path / "deep" / "b.md").write_text("two")
    (tmp_path / "deep" / "c.bin").write_bytes(b"\0\1")
    (tmp_path / "rows.jsonl").write_text(json.dumps({"text": "drei ü"}) + "\n\n" + json.dumps({"text": "four"}) + "\n")
    corpus = Corpus.load(tmp_path)
    found = dict.fromkeys(names(corpus), b"")
    for document in corpus.train + corpus.held_out:
        found[document.name] += bytes(document.text)
    assert set(found) == {"a.txt", "deep/b.md", "rows.jsonl#1", "rows.jsonl#3"}
    assert found["rows.jsonl#1"] == "drei ü".encode()
    single = Corpus.load(tmp_path / "a.txt")
    assert bytes(single.train_text) + bytes(single.held_out_text) == b"one text " * 30
    assert len(single.held_out_text) == 14


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("no.txt", None, "found nothing"),
        ("x.pdf", b"%PDF", "binary and not text; convert"),
        ("x.txt", b"", "no text that can be used: empty"),
        ("x.txt", b"abc", "longer text|at least"),
        ("x.jsonl", b'{"text": "ok"}\n{oops\n', "line 2"),
        ("x.jsonl", b'{"words": 1}\n', 'no string field "text"'),
        ("x.jsonl", b'["text"]\n', 'no string field "text"'),
        ("x.jsonl", b"[" * 100_000, "not JSON"),
    ],
)
def test_bad_input_is_one_clear_sentence(tmp_path: Path, name: str, content: bytes | None, message: str) -> None:
    path = tmp_path / name
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(DataError, match=message):
        held_out_windows(Corpus.load(path).held_out_text, num_bytes=100, num_tokens=10)


def test_rows_whose_text_is_null_are_passed_over(tmp_path: Path) -> None:
    """As they are in a .parquet: many data sets have some."""
    texts = [None, *(f"{number} words of it" for number in range(9)), None]
    (tmp_path / "rows.jsonl").write_text("\n".join(json.dumps({"text": text}) for text in texts))
    assert len(names(Corpus.load(tmp_path / "rows.jsonl"))) == 9


def test_an_empty_folder_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="no non-empty document"):
        Corpus.load(tmp_path)


# --- what people have


TEXT = b"".join(b"line %d of a text that somebody wrote\n" % n for n in range(4000))


def names(corpus: Corpus) -> set[str]:
    return {d.name for d in corpus.train + corpus.held_out}


def sides(corpus: Corpus) -> dict[str, tuple[int, int]]:
    """How much of each document is trained on, and how much is held out."""
    sizes = [{d.name: len(d.text) for d in part} for part in (corpus.train, corpus.held_out)]
    return {name: (sizes[0].get(name, 0), sizes[1].get(name, 0)) for name in names(corpus)}


def test_the_standard_library_is_split_as_it_always_was() -> None:
    """Golden results stand on it: by the hash of the name alone, also where a document is large."""
    root = Path(argparse.__file__).parent
    corpus = Corpus.standard_library()
    assert any(len(d.text) > WHOLE_BYTES for d in corpus.held_out)
    for is_held_out, part in enumerate((corpus.train, corpus.held_out)):
        for document in part:
            chosen = int.from_bytes(hashlib.sha256(document.name.encode()).digest()[:8], "big") % 100 < 5
            assert chosen == bool(is_held_out) and document.text == (root / document.name).read_bytes()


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
"""The files of Debian's package anarchism 15.3 that are not packed."""


def test_few_small_documents_are_split_as_they_always_were() -> None:
    corpus = Corpus.of(Document(f"markdown/{name}.md", bytes(size)) for name, size in ANARCHISM.items())
    assert [d.name for d in corpus.held_out] == ["markdown/secEcon.md"] and len(corpus.train) == 12


def test_a_book_beside_a_note_is_trained_on() -> None:
    """The split by name held the book out and trained on 130 bytes."""
    corpus = Corpus.of([Document("book.txt", bytes(5_500_000)), Document("notes.txt", bytes(130))])
    assert sides(corpus) == {"book.txt": (5_225_000, 275_000), "notes.txt": (130, 0)}


@given(st.lists(st.integers(1, 3 * WHOLE_BYTES), min_size=1, max_size=60))
def test_at_most_a_tenth_is_held_out_and_something_always_is(sizes: list[int]) -> None:
    if sum(sizes) < 20:
        return
    split = sides(Corpus.of(Document(f"{n}.txt", bytes(size)) for n, size in enumerate(sizes)))
    assert sorted(map(sum, split.values())) == sorted(sizes)
    num_held_out = sum(held_out for _, held_out in split.values())
    assert 0 < num_held_out <= 0.1 * sum(sizes) + len(sizes)
    cut = [(trained, held_out) for trained, held_out in split.values() if trained and held_out]
    assert all(held_out <= 0.05 * (trained + held_out) + 1 for trained, held_out in cut)


@given(st.lists(st.integers(1, 3 * WHOLE_BYTES), min_size=1, max_size=9), st.integers(0, 10**9))
def test_a_document_that_is_added_moves_no_other_one(sizes: list[int], seed: int) -> None:
    rng = np.random.default_rng(seed)
    before = [Document(f"{seed}/{n}.txt", bytes(int(size))) for n, size in enumerate(rng.integers(1, WHOLE_BYTES, 400))]
    before.append(Document("book", bytes(10 * WHOLE_BYTES)))
    split = sides(Corpus.of(before))
    more = sides(Corpus.of([*before, *(Document(f"new/{n}", bytes(size)) for n, size in enumerate(sizes))]))
    assert {name: more[name] for name in split} == split


def test_any_name_links_and_packed_files(tmp_path: Path) -> None:
    parts = [TEXT[start : start + 30_000] for start in range(0, 150_000, 30_000)]
    (tmp_path / "x\udcff").write_bytes(parts[0])
    (tmp_path / "main.rs").write_bytes(parts[1])
    (tmp_path / "old.md.gz").write_bytes(gzip.compress(parts[2]))
    (tmp_path / "rows.jsonl.gz").write_bytes(gzip.compress(b'{"text": "one"}\n{"text": "two"}\r\n'))
    blob = tmp_path.parent / f"{tmp_path.name}-blob"
    blob.write_bytes(parts[3])
    (tmp_path / "cached.txt").symlink_to(blob)
    corpus = Corpus.load(tmp_path)
    assert names(corpus) == {"x\udcff", "main.rs", "old.md.gz", "rows.jsonl.gz#1", "rows.jsonl.gz#2", "cached.txt"}
    assert not corpus.left_out
    assert sorted(bytes(corpus.train_text) + bytes(corpus.held_out_text)) == sorted(b"".join(parts[:4]) + b"onetwo")
    assert len(Corpus.load(tmp_path / "cached.txt").train_text) == 28_500


def test_what_is_left_out_is_named_with_the_reason(tmp_path: Path) -> None:
    files = {
        "a.txt": TEXT,
        "b.txt": TEXT,
        "empty.txt": b"",
        "damaged.txt": gzip.compress(TEXT)[:-100],
        "noise.txt": np.random.default_rng(0).bytes(3000),
        "utf16.txt": "ein Text".encode("utf-16"),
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
    assert names(corpus) == {"a.txt"}
    expected = {
        "b.txt": "a copy of a.txt",
        "empty.txt": "empty",
        "damaged.txt": "damaged",
        "noise.txt": "binary",
        "utf16.txt": "iconv",
        "utf16le.txt": "iconv",
        "rows.jsonl": "it has 'body'. Name the one with the text in --column",
        ".netrc": "hidden",
        "deep/.git": "hidden",
        "runs/mine": "the folder of a node",
        "server.pem": "a private key",
        "disk.img.gz": "binary",
        "p.txt": "neither a file nor a folder",
        "gone.txt": "No such file",
        "up": "a symbolic link to a folder",
        "same.txt": "the same file as a.txt",
    }
    assert corpus.left_out.keys() == expected.keys()
    assert all(why in corpus.left_out[name] for name, why in expected.items())
    for name in ("noise.txt", "utf16.txt", "damaged.txt", "p.txt"):
        with pytest.raises(DataError, match=name):
            Corpus.load(tmp_path / name)


def test_rows_of_a_named_column(tmp_path: Path) -> None:
    pyarrow = pytest.importorskip("pyarrow")
    from pyarrow import parquet

    texts = [f"row {n} " * 50 for n in range(3000)]
    path = tmp_path / "train-00000"
    parquet.write_table(pyarrow.table({"id": list(range(3000)), "body": [*texts[:-1], None]}), path)
    corpus = Corpus.load(path, column="body")
    found = {d.name: bytes(d.text).decode() for d in corpus.train + corpus.held_out}
    assert found == {f"train-00000#{n}": text for n, text in enumerate(texts[:-1], 1)}
    with pytest.raises(DataError, match="a column 'text' of text, got 'id', 'body'"):
        Corpus.load(path)
    packed = tmp_path / "book.txt.zst"
    packed.write_bytes(pyarrow.Codec("zstd").compress(TEXT, asbytes=True))
    assert bytes(Corpus.load(packed).train_text) == TEXT[: len(TEXT) * 95 // 100]


def test_no_room_to_unpack_is_told_with_the_place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "a.txt.gz").write_bytes(gzip.compress(TEXT))
    monkeypatch.setenv("TMPDIR", str(tmp_path / "nowhere"))
    with pytest.raises(StoreError, match=r"nowhere .* Name another folder in the variable TMPDIR"):
        Corpus.load(tmp_path)


# --- text that is larger than memory


def test_a_long_text_is_what_it_would_be_in_memory(tmp_path: Path) -> None:
    path = tmp_path / "a.txt"
    path.write_bytes(TEXT)
    sources = [TEXT[:7], Extract(path, 7, 5000), TEXT[5007:5008], Extract(path, 5008, len(TEXT) - 5008)]
    long, short = Documents(sources), np.frombuffer(TEXT, np.uint8)
    assert len(long) == len(short) and np.array_equal(np.asarray(long), short)
    for part in (slice(0, 7), slice(5, 5010), slice(5007, 5008), slice(len(TEXT) - 3, None), slice(9, 9)):
        assert np.array_equal(np.asarray(long[part]), short[part])
        assert np.array_equal(np.asarray(long[3:][part]), short[3:][part])
    for step in range(20):
        drawn = [batch(text, seed=1, step=step, batch_size=8, num_tokens=900) for text in (long, short)]
        assert np.array_equal(*drawn)
    assert np.array_equal(*(held_out_windows(text, num_bytes=9000, num_tokens=100) for text in (long, short)))
    path.write_bytes(TEXT[:6000])
    with pytest.raises(DataError, match="shorter than when it was looked at"):
        bytes(sources[-1])


def test_ten_gigabytes_take_no_memory(tmp_path: Path) -> None:
    """Only where somebody looks is there text; the rest of the file is a hole, and takes no disk either."""
    size = 10**10
    for number, text in enumerate((TEXT, TEXT[::-1])):
        with (tmp_path / f"{number}.txt").open("wb") as file:
            for place in (0, size // 2, size - len(text)):
                file.seek(place)
                file.write(text)
    tracemalloc.start()
    try:
        corpus = Corpus.load(tmp_path)
        share = corpus.share(1, 4)
        batch(share, seed=0, step=0, batch_size=16, num_tokens=128)
        held_out_windows(corpus.held_out_text, num_bytes=200_000, num_tokens=1024)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert len(corpus.train_text) == 19 * 10**9 and len(share) == 19 * 10**9 // 4
    assert peak < 20_000_000
