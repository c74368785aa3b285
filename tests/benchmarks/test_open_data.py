"""Check how the `open_data` benchmark counts text that is read twice."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from benchmarks.swarm.open_data_parts.spans import Coverage, Span, record_spans
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.data.stream import SpanStream, TextPieces
from testbed.runtime.tokenizer import TOKENIZER
from tests.support.datasets import make_rows


@given(st.lists(st.builds(Span, st.integers(0, 2), st.just(10), st.integers(0, 9), st.integers(0, 25))))
def test_coverage_counts_each_byte_of_each_piece_once(spans: list[Span]) -> None:
    coverage = Coverage()
    for span in spans:
        coverage.add(span)
    places = [(span.piece, (span.start + i) % span.piece_bytes) for span in spans for i in range(span.num_bytes)]
    assert coverage.num_read_bytes == len(places)
    assert coverage.num_distinct_bytes == len(set(places))


def test_recorded_spans_are_the_bytes_that_a_stream_returns() -> None:
    text = ConcatenatedText([f"the text of {row}".encode() for row in make_rows(range(20))])
    spans = list[Span]()
    with record_spans(TextPieces, spans.append):
        stream = SpanStream(TextPieces(text), TOKENIZER, seq_len=30, seed=0)
        inputs = [TOKENIZER.decode(stream.read_span()[:-1].tolist()) for _ in range(80)]
    twice = 2 * bytes(text)
    assert [twice[span.start : span.start + span.num_bytes] for span in spans] == inputs
