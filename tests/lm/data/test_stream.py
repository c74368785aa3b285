"""Tests for the order in which workers read a dataset, and for what they download and keep meanwhile."""

from __future__ import annotations

import threading
from collections import Counter
from pathlib import Path

import pytest

from spikemesh.errors import DataError
from spikemesh.lm.data import pieces
from spikemesh.lm.data.pieces import PieceCache
from spikemesh.lm.data.stream import MAX_OPEN_PIECES, Position, SpanStream
from spikemesh.lm.tokenizer import Tokenizer
from spikemesh.utils.retry import Retrier
from testbed.network.dataset_server import REPO, DatasetServer
from testbed.runtime.tokenizer import TOKENIZER
from tests.support.datasets import find_numbers, make_rows, open_cache, to_json_lines, to_parquet, write_files

ROWS = make_rows(range(4000))


def open_stream(cache: PieceCache, seed: int = 0, position: Position | None = None) -> SpanStream:
    return SpanStream(cache, TOKENIZER, seq_len=400, seed=seed, position=position)


def read(stream: SpanStream, num_spans: int) -> list[bytes]:
    return [TOKENIZER.decode(stream.read_span().tolist()) for _ in range(num_spans)]


def read_epoch(stream: SpanStream) -> list[bytes]:
    """Return the rest of the current epoch. This also reads, and drops, the first span of the next."""
    epoch = stream.position.epoch
    spans = []
    while stream.position.epoch == epoch:
        spans += read(stream, 1)
    return spans[:-1]


def wait_for_prefetch(stream: SpanStream) -> None:
    """Make sure that a stream no longer uses its cache, as if its process had ended."""
    if stream._loading is not None:
        stream._loading.result()


@pytest.fixture
def data(tmp_path: Path) -> Path:
    return write_files(tmp_path / "data", {"a.jsonl": to_json_lines(ROWS)})


@pytest.mark.long
@pytest.mark.usefixtures("small_pieces")
def test_each_epoch_reads_nearly_everything_once_in_a_new_order(data: Path, tmp_path: Path) -> None:
    stream = open_stream(open_cache(data, tmp_path / "cache"))
    epochs = [find_numbers(b" ".join(read_epoch(stream))) for _ in range(2)]
    for numbers in epochs:
        assert len(set(numbers)) > 0.8 * len(ROWS) and len(numbers) < 1.01 * len(set(numbers))
        assert max(numbers[:100]) - min(numbers[:100]) > 500, "the first spans come from several pieces"
    assert len(set(epochs[0][:200]) & set(epochs[1][:200])) < 100


@pytest.mark.usefixtures("small_pieces")
@pytest.mark.long
@pytest.mark.parametrize("loses_cache", [False, True])
def test_restarts_neither_repeat_nor_skip_a_span(data: Path, tmp_path: Path, loses_cache: bool) -> None:
    expected = read_epoch(open_stream(open_cache(data, tmp_path / "expected")))
    spans: list[bytes] = []
    position = None
    for number, num_spans in enumerate([0, 1, 150, 0, 200]):
        stream = open_stream(open_cache(data, tmp_path / f"cache{number * loses_cache}"), position=position)
        spans += read(stream, num_spans)
        position = stream.position
        wait_for_prefetch(stream)
    spans += read_epoch(open_stream(open_cache(data, tmp_path / "last"), position=position))
    assert Counter(spans) == Counter(expected)


def test_small_dataset_gives_the_same_spans_for_the_same_seed(tmp_path: Path) -> None:
    data = write_files(tmp_path / "data", {"a.jsonl": to_json_lines(ROWS[:300])})

    def read_spans(seed: int) -> list[bytes]:
        return read(open_stream(open_cache(data, tmp_path / "cache"), seed), 20)

    assert read_spans(1) == read_spans(1) and set(read_spans(1)).isdisjoint(read_spans(2))


def test_changed_dataset_starts_a_new_epoch(data: Path, tmp_path: Path) -> None:
    stream = open_stream(open_cache(data, tmp_path / "cache"))
    read(stream, 3)
    write_files(data, {"a.jsonl": to_json_lines(ROWS[:1])})
    stream = open_stream(open_cache(data, tmp_path / "cache"), position=stream.position)
    assert stream.position.epoch == 1 and set(find_numbers(b"".join(read(stream, 3)))) == {0}


def test_dataset_without_text_is_an_error_and_not_an_endless_loop(tmp_path: Path) -> None:
    stream = open_stream(open_cache(write_files(tmp_path / "data", {"a.png": bytes(99)}), tmp_path / "cache"))
    with pytest.raises(DataError, match=r"no usable text, such as a\.png: binary"):
        stream.read_span()


@pytest.mark.long
@pytest.mark.usefixtures("small_pieces")
def test_workers_that_cover_a_tenth_of_one_file_overlap_little(tmp_path: Path) -> None:
    """Independent workers read 4.8 % twice. Workers that read each piece from its start would overlap far more."""
    rows = [f"<{number}>".ljust(9) for number in range(60_000)]
    data = write_files(tmp_path / "data", {"a.txt": "\n".join(rows).encode()})
    numbers = []
    cache = open_cache(data, tmp_path / "cache")
    for seed in range(40):
        stream = SpanStream(cache, Tokenizer(), seq_len=30, seed=seed)
        numbers += find_numbers(b" ".join(read(stream, 50)))
        wait_for_prefetch(stream)
    assert 0.02 < 1 - len(set(numbers)) / len(numbers) < 0.08


@pytest.mark.long
@pytest.mark.usefixtures("small_pieces")
def test_large_dataset_needs_little_traffic_and_disk(
    server: DatasetServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pieces, "MAX_KEPT_BYTES", 10**6)
    file = to_parquet(ROWS)
    server.files = {f"data/{number}.parquet": file for number in range(3000)}
    stream = open_stream(open_cache([f"hf:{REPO}"], tmp_path))
    read(stream, 1)
    assert server.num_sent_bytes < 3 * len(file)
    for _ in range(20):
        read(stream, 50)
        assert len(list(tmp_path.iterdir())) <= MAX_OPEN_PIECES + 2
    assert stream.position.num_opened > 2 * MAX_OPEN_PIECES


@pytest.mark.usefixtures("small_pieces")
def test_open_pieces_bridge_an_outage(server: DatasetServer, tmp_path: Path) -> None:
    server.files = {"a.jsonl": to_json_lines(ROWS)}
    stream = open_stream(open_cache([server.get_url("a.jsonl")], tmp_path, Retrier()))
    read(stream, 1)
    server.fail = lambda _: 503
    num_spans = 0
    while stream.wait_until_ready(0.0):
        num_spans += len(read(stream, 1))
    assert 100 < num_spans < 300
    server.fail = lambda _: None
    assert len(read(stream, 100)) == 100


@pytest.mark.usefixtures("small_pieces")
def test_repeatable_stream_waits_for_a_slow_piece(data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other streams keep reading their open pieces, which makes their order depend on download timing."""
    cache = open_cache(data, tmp_path / "cache")
    may_load = threading.Event()
    load = cache.load
    loaded = []

    def load_slowly(index: int) -> object:
        if loaded:
            may_load.wait()
        loaded.append(index)
        return load(index)

    monkeypatch.setattr("spikemesh.lm.data.stream.MIX_BYTES", 1)
    monkeypatch.setattr(cache, "load", load_slowly)
    stream = open_stream(cache)
    try:
        stream.read_span()
        assert stream.wait_until_ready(0)
        stream.is_repeatable = True
        assert not stream.wait_until_ready(0)
    finally:
        may_load.set()
    assert stream.wait_until_ready()
    wait_for_prefetch(stream)
