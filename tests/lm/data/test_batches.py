"""Tests for encoding a text on demand, and for cutting its tokens into spans and batches."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import count
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from spikemesh.errors import DataError
from spikemesh.lm.data import TokenizedText, sample_batch, take_eval_sequences, take_spaced_sequences
from spikemesh.lm.data.documents import ConcatenatedText, FileSlice, Source
from spikemesh.lm.data.stream import INTERLEAVE_STEPS, BatchStream, SpanStream, TextPieces
from spikemesh.lm.tokenizer import END_OF_TEXT, Tokenizer
from spikemesh.lm.tokenizer.bpe import BLOCK_BYTES
from testbed.runtime.tokenizer import TOKENIZER, make_tokenizer

LINES = [f"the line {number:04} is in the text because of 語\n".encode() for number in range(600)]
"""Each has the same size and a number of its own, so a sequence shows where it was read."""
TEXT = b"".join(LINES)

ODD_DATASETS = {
    "one byte": [b"a"],
    "two bytes in one token": [b"er"],
    "tiny documents": [b"a", b"", b"", b" the", b"", b"\xff"] * 200,
    "one huge word": [b"ing" * 5000],
    "continuation bytes": [b"\x80" * 5000],
    "random bytes": [np.random.default_rng(0).bytes(5000), b"\xe8\xaa"],
}


def tokenize(*documents: Source) -> TokenizedText:
    return TokenizedText(ConcatenatedText(documents), TOKENIZER)


def encode_documents(documents: Sequence[bytes]) -> list[int]:
    """Encode whole documents at once, as a reference."""
    return [token for document in documents if document for token in (END_OF_TEXT, *TOKENIZER.encode(document))]


def open_spans(documents: Sequence[bytes], *, seq_len: int, span_sequences: int = 1, seed: int = 0) -> SpanStream:
    pieces = TextPieces(ConcatenatedText(documents))
    return SpanStream(pieces, TOKENIZER, seq_len=seq_len, span_sequences=span_sequences, seed=seed)


def find_line_numbers(tokens: np.ndarray) -> list[int]:
    return [int(word) for word in TOKENIZER.decode(tokens.tolist()).split() if len(word) == 4 and word.isdigit()]


@pytest.mark.parametrize("documents", [LINES, [TEXT], *ODD_DATASETS.values()], ids=["lines", "book", *ODD_DATASETS])
def test_end_of_text_precedes_each_document_and_the_text_repeats(documents: list[bytes]) -> None:
    expected = 2 * encode_documents(documents)
    assert tokenize(*documents).read([0], len(expected)).tolist() == [expected]


@settings(max_examples=30)
@given(st.lists(st.binary(max_size=9) | st.sampled_from(LINES), max_size=9).filter(any), st.data())
def test_reading_from_any_offset_loses_no_byte(documents: list[bytes], data: st.DataObject) -> None:
    text = b"".join(documents)
    start = data.draw(st.integers(0, len(text) - 1))
    (tokens,) = tokenize(*documents).read([start], 2 * len(text))
    assert TOKENIZER.decode(tokens.tolist())[: len(text)] == text[start:] + text[:start]


def test_text_on_disk_gives_the_tokens_of_text_in_memory(tmp_path: Path) -> None:
    path = tmp_path / "text"
    path.write_bytes(TEXT)
    whole = FileSlice(path, 0, len(TEXT))
    parts = [slice(0, 7), slice(7, 7), slice(7, 5007), slice(5007, 5008), slice(5008, None)]
    on_disk = tokenize(*(whole[part] for part in parts))
    in_memory = tokenize(*(TEXT[part] for part in parts))
    expected = encode_documents([TEXT[part] for part in parts])
    assert on_disk.read([0], len(expected)).tolist() == [expected]
    starts = range(0, len(TEXT), 1001)
    assert np.array_equal(on_disk.read(starts, 900), in_memory.read(starts, 900))


@pytest.mark.parametrize("documents", [[TEXT], [b" the"] * 999], ids=["book", "words"])
def test_bytes_per_token_is_that_of_the_batches(documents: list[bytes]) -> None:
    expected = sum(map(len, documents)) / len(encode_documents(documents))
    assert expected > 1.5 and tokenize(*documents).bytes_per_token == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize("documents", ODD_DATASETS.values(), ids=ODD_DATASETS)
def test_odd_datasets_give_full_batches_whose_targets_have_bytes(documents: list[bytes]) -> None:
    """Losses are divided by the bytes of the targets."""
    text = tokenize(*documents)
    stream = BatchStream(open_spans(documents, seq_len=2, span_sequences=9), batch_size=3)
    for step in range(20):
        for batch in (sample_batch(text, seed=0, step=step, batch_size=3, seq_len=2), stream.read_batch().tokens):
            assert batch.shape == (3, 3) and all(TOKENIZER.count_bytes(row[1:]) for row in batch)
    assert take_spaced_sequences(text, num_sequences=3, seq_len=50).shape == (3, 50)
    assert all(TOKENIZER.count_bytes(row[1:]) for row in take_eval_sequences(text, num_sequences=9, seq_len=50))


def test_empty_text_is_refused() -> None:
    with pytest.raises(DataError):
        sample_batch(tokenize(b"", b""), seed=0, step=0, batch_size=1, seq_len=2)
    with pytest.raises(DataError):
        take_eval_sequences(tokenize(), num_sequences=1, seq_len=2)
    with pytest.raises(DataError):
        open_spans([], seq_len=2).read_span()


def test_batch_depends_only_on_seed_and_step() -> None:
    rows = sample_batch(tokenize(TEXT), seed=3, step=5, batch_size=6, seq_len=10)
    assert rows.shape == (6, 11) and rows.dtype == np.int64
    assert np.array_equal(rows, sample_batch(tokenize(TEXT), seed=3, step=5, batch_size=6, seq_len=10))
    assert not np.array_equal(rows, sample_batch(tokenize(TEXT), seed=3, step=6, batch_size=6, seq_len=10))
    assert not np.array_equal(rows, sample_batch(tokenize(TEXT), seed=4, step=5, batch_size=6, seq_len=10))
    assert all(TOKENIZER.decode(row) in TEXT for row in rows.tolist())


def test_eval_sequences_span_the_text_and_repeat_little_of_it() -> None:
    text = tokenize(TEXT)
    sequences = take_eval_sequences(text, num_sequences=50, seq_len=100)
    assert sequences.shape == (50, 101)
    assert find_line_numbers(sequences[0])[0] == 0 and max(find_line_numbers(sequences[-1])) == len(LINES) - 1
    everything = take_eval_sequences(text, num_sequences=9999, seq_len=100)
    assert TOKENIZER.count_bytes(everything[:, 1:]) == pytest.approx(len(TEXT), rel=0.02)
    short = take_eval_sequences(tokenize(LINES[0]), num_sequences=50, seq_len=100)
    assert short.tolist() == [encode_documents(LINES[:1])]


# Spans and training batches

DOCUMENTS = st.lists(st.binary(max_size=9) | st.lists(st.sampled_from(LINES), max_size=30).map(b"".join), max_size=9)


@given(DOCUMENTS, st.integers(0, 300), st.integers(1, 300), st.sampled_from([64, 1000, BLOCK_BYTES]))
def test_offsets_are_those_of_the_tokens_of_the_whole_text(
    documents: list[bytes], first_token: int, stride: int, block_bytes: int
) -> None:
    sizes = [len(TOKENIZER.decode([token])) for token in encode_documents(documents)]
    starts = np.cumsum([0, *sizes])[:-1]
    with mock.patch("spikemesh.lm.data.batches.BLOCK_BYTES", block_bytes):
        assert tokenize(*documents).find_offsets(first_token, stride).tolist() == starts[first_token::stride].tolist()


NUMBERED = [chr(0x4E00 + number).encode() for number in range(300)]
NUMBERING_TOKENIZER = make_tokenizer(NUMBERED)
"""Merges each of these characters into one token, so that a token shows where it was read."""


@settings(max_examples=15)
@given(st.integers(8, 30), st.integers(1, 3), st.integers(5, 300), st.integers(0, 99))
def test_epoch_reads_each_token_once_apart_from_the_edges(
    seq_len: int, span_sequences: int, document_tokens: int, seed: int
) -> None:
    starts = range(0, len(NUMBERED), document_tokens)
    text = ConcatenatedText([b"".join(NUMBERED[start : start + document_tokens]) for start in starts])
    stream = SpanStream(
        TextPieces(text), NUMBERING_TOKENIZER, seq_len=seq_len, span_sequences=span_sequences, seed=seed
    )
    counts = Counter[int]()
    while not counts or stream.position.open_pieces:
        counts.update(stream.read_span()[1:].tolist())
    times_read = [counts[NUMBERING_TOKENIZER.encode(character).item()] for character in NUMBERED]

    # The last span continues at the start of the text, where it may fall short of the first span or overlap it.
    inner = range(2 * seq_len * span_sequences, len(NUMBERED))
    # A span that starts with a document's first token also gets the end-of-text token, and so ends one token earlier.
    assert {number for number in inner if times_read[number] > 1} <= set(starts)
    assert sum(times_read[number] == 0 for number in inner) <= min(len(starts), len(inner) // seq_len + 1)


def test_each_epoch_cuts_the_text_at_other_places() -> None:
    stream = SpanStream(TextPieces(np.arange(240, dtype=np.uint8)), Tokenizer(), seq_len=24, seed=2)
    last_tokens = defaultdict[int, set[int]](set)  # Each token is its own offset.
    for _ in range(40):
        token = stream.read_span()[-1]
        last_tokens[stream.position.epoch].add(token)
    assert last_tokens[0].isdisjoint(last_tokens[1])


@pytest.mark.parametrize("documents", [LINES, [TEXT]], ids=["lines", "book"])
def test_span_has_the_tokens_of_the_whole_text(documents: list[bytes]) -> None:
    """The spans are longer than the blocks in which text is encoded, and the blocks' size depends on the position."""
    stream = open_spans(documents, seq_len=500, span_sequences=4)
    repeated_text = np.array(2 * encode_documents(documents), np.int64).tobytes()
    for _ in range(9):
        span = stream.read_span()
        assert len(span) == 2001
        assert span[10:].astype(np.int64).tobytes() in repeated_text  # Within a word, the first tokens may differ.


@settings(max_examples=15)
@given(st.integers(1, 4), st.integers(1, 4), st.integers(0, 99))
def test_rows_continue_their_spans_and_reset_where_one_starts(batch_size: int, span_sequences: int, seed: int) -> None:
    options = {"seq_len": 20, "span_sequences": span_sequences, "seed": seed}
    stream = BatchStream(open_spans([TEXT], **options), batch_size)
    twin = open_spans([TEXT], **options)
    unread = dict[tuple[int, int], list[int]]()  # The rest of each row's span, by the step that must continue it.
    for step in range(INTERLEAVE_STEPS * (span_sequences + 1)):
        batch = stream.read_batch()
        for row, sequence in enumerate(batch.tokens.tolist()):
            span = unread.pop((step, row), [])
            assert batch.resets[row] == (len(span) <= 1)
            if batch.resets[row]:
                span = twin.read_span().tolist()
            if step < INTERLEAVE_STEPS:
                span = span[20 * (row * span_sequences // batch_size) :]
            assert sequence == span[:21]
            unread[step + INTERLEAVE_STEPS, row] = span[20:]


def test_short_text_gives_shorter_spans() -> None:
    assert len(open_spans([b" the" * 40], seq_len=16, span_sequences=5).read_span()) == 2 * 16 + 1


@settings(max_examples=10)
@given(st.sets(st.integers(0, 80), min_size=1))
def test_timeout_in_the_middle_of_a_batch_loses_nothing(timeouts: set[int]) -> None:
    spans = open_spans([TEXT], seq_len=10, span_sequences=2)
    wait_until_ready = spans.wait_until_ready
    calls = count()
    expired_s = list[float]()  # The thread that reads ahead passes 0, and its timeouts must not reach the caller.

    def wait_or_time_out(timeout_s: float | None = None) -> bool:
        if timeout_s is not None and next(calls) in timeouts:
            expired_s.append(timeout_s)
            return False
        return wait_until_ready()

    stream = BatchStream(spans, batch_size=4)
    twin = BatchStream(open_spans([TEXT], seq_len=10, span_sequences=2), batch_size=4)
    num_timeouts = 0
    with mock.patch.object(spans, "wait_until_ready", wait_or_time_out):
        for _ in range(5 * INTERLEAVE_STEPS):
            while not stream.wait_until_ready(1.0):
                num_timeouts += 1
            np.testing.assert_equal(stream.read_batch(), twin.read_batch())
    assert len(expired_s) == len(timeouts) and num_timeouts == expired_s.count(1.0)


def test_the_position_leaves_out_the_batch_that_is_read_ahead() -> None:
    pieces = TextPieces(ConcatenatedText([TEXT]))
    stream = BatchStream(SpanStream(pieces, TOKENIZER, seq_len=10, seed=0), batch_size=4)
    stream.read_batch()
    stream.wait_until_ready()
    resumed = BatchStream(SpanStream(pieces, TOKENIZER, seq_len=10, seed=0, position=stream.position), batch_size=4)
    assert np.array_equal(resumed.read_batch().tokens, stream.read_batch().tokens)
