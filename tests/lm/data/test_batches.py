"""Tests for encoding a text on demand, and for sampling batches of its tokens."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from spikemesh.lm.data.discovery import Document

from spikemesh.errors import DataError
from spikemesh.lm.data import Corpus, TokenizedText, sample_batch, take_eval_sequences, take_spaced_sequences
from spikemesh.lm.data.batches import INTERLEAVE_STEPS, sample_tbptt_batch
from spikemesh.lm.data.documents import ConcatenatedText, FileSlice, Source
from spikemesh.lm.tokenizer import END_OF_TEXT, Tokenizer
from tests.support.tokenizer import TOKENIZER

SPAN_OPTIONS = {"batch_size": 4, "seq_len": 16, "span_sequences": 5}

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


def test_shard_that_is_cut_from_a_document_is_a_document_of_its_own() -> None:
    """A sequence that reaches the end of the shard must neither leave it nor run into its start unmarked."""
    corpus = Corpus((Document("a", TEXT), Document("b", LINES[0])), held_out=())
    text = bytes(corpus.train_text)
    start = len(text) // 3
    stop = 2 * len(text) // 3
    for index, documents in ((1, [text[start:stop]]), (2, [TEXT[stop:], LINES[0]])):
        expected = 2 * encode_documents(documents)
        shard = TokenizedText(corpus.get_shard(index, 3), TOKENIZER)
        assert shard.read([0], len(expected)).tolist() == [expected]


@pytest.mark.parametrize("documents", [[TEXT], [b" the"] * 999], ids=["book", "words"])
def test_bytes_per_token_is_that_of_the_batches(documents: list[bytes]) -> None:
    expected = sum(map(len, documents)) / len(encode_documents(documents))
    assert expected > 1.5 and tokenize(*documents).bytes_per_token == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize("documents", ODD_DATASETS.values(), ids=ODD_DATASETS)
def test_odd_datasets_give_full_batches_whose_targets_have_bytes(documents: list[bytes]) -> None:
    """Losses are divided by the bytes of the targets."""
    text = tokenize(*documents)
    for step in range(0, 40, 7):
        options = {"seed": 0, "step": step, "batch_size": 3, "seq_len": 2}
        for batch in (sample_batch(text, **options), sample_tbptt_batch(text, **options, span_sequences=9).tokens):
            assert batch.shape == (3, 3) and all(TOKENIZER.count_bytes(row[1:]) for row in batch)
    assert take_spaced_sequences(text, num_sequences=3, seq_len=50).shape == (3, 50)
    assert all(TOKENIZER.count_bytes(row[1:]) for row in take_eval_sequences(text, num_sequences=9, seq_len=50))


def test_empty_text_is_refused() -> None:
    with pytest.raises(DataError):
        sample_batch(tokenize(b"", b""), seed=0, step=0, batch_size=1, seq_len=2)
    with pytest.raises(DataError):
        take_eval_sequences(tokenize(), num_sequences=1, seq_len=2)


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


@pytest.mark.parametrize("documents", [LINES, [TEXT]], ids=["lines", "book"])
def test_sequences_of_a_span_continue_each_other_token_for_token(documents: list[bytes]) -> None:
    """The spans are longer than the blocks in which text is encoded, and the blocks' size depends on the position."""
    text = tokenize(*documents)
    options = {"seed": 3, "batch_size": 2, "seq_len": 500, "span_sequences": 4}
    batches = [sample_tbptt_batch(text, step=1 + number * INTERLEAVE_STEPS, **options) for number in range(8)]
    resets = np.stack([batch.resets for batch in batches], 1)
    assert [np.flatnonzero(row).tolist() for row in resets] == [[0, 4], [2, 6]], "the rows are staggered"
    repeated_text = 2 * encode_documents(documents)
    for row, first in ((0, 0), (0, 4), (1, 2)):
        sequences = np.stack([batch.tokens[row] for batch in batches[first : first + 4]])
        assert np.array_equal(sequences[:-1, -1], sequences[1:, 0])
        span = sequences[:, :-1].flatten()[10:]  # A span may start within a word, which then has other tokens.
        assert span.astype(np.int64).tobytes() in np.array(repeated_text, np.int64).tobytes()


@pytest.mark.parametrize("documents", [LINES, [TEXT], [line[8:13] for line in LINES]], ids=["lines", "book", "words"])
def test_epoch_reads_nearly_all_text_once(documents: list[bytes]) -> None:
    """Sampling with replacement would miss 37 % of the lines."""
    text = tokenize(*documents)
    num_steps = len(encode_documents(documents)) // 150
    counts = Counter[int]()
    for step in range(num_steps):
        batch = sample_tbptt_batch(text, seed=1, step=step, batch_size=1, seq_len=150, span_sequences=1)
        counts.update(find_line_numbers(batch.tokens[0]))
    assert Counter(counts.values())[1] > 0.88 * len(LINES)


@pytest.mark.parametrize("num_spans", [24, 29, 30])
def test_each_epoch_reads_every_span_once_and_moves_the_boundaries(num_spans: int) -> None:
    text = TokenizedText(np.arange(8 * (num_spans + 1), dtype=np.uint8), Tokenizer())  # Each token is its own offset.
    steps = range(2 * num_spans)
    batches = [sample_tbptt_batch(text, seed=2, step=s, batch_size=1, seq_len=8, span_sequences=1) for s in steps]
    first, second = np.sort(np.reshape([batch.tokens[0, 0] for batch in batches], (2, num_spans)))
    assert set(np.diff(first)) == set(np.diff(second)) == {8} and first[0] != second[0]


def test_short_text_gives_shorter_spans() -> None:
    text = tokenize(b" the" * 40)
    for step in range(9):
        batch = sample_tbptt_batch(text, seed=0, step=step, **SPAN_OPTIONS)
        assert batch.tokens.shape == (4, 17) and batch.resets.sum() == 2
