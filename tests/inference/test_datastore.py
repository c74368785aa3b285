"""Tests of the datastore against a naive search and against its interpolation equation."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.inference import Datastore, EventEngine, sample
from spikemesh.inference.datastore import MAX_MATCH, MAX_OCCURRENCES, MIN_MATCH
from spikemesh.models import initialize, to_dense_tensors
from spikemesh.models.burst import BurstConfig

ALPHABETS = st.sampled_from([b"\x00\xff", b"ab\xff", b"a\n"])


@st.composite
def texts(draw: st.DrawFn) -> tuple[bytes, bytes]:
    """Draw a datastore text and a context. Small alphabets make long matches likely."""
    alphabet = draw(ALPHABETS)
    strings = st.lists(st.sampled_from(list(alphabet)), max_size=120).map(bytes)
    text, context = draw(strings), draw(strings)
    return text, context + text[draw(st.integers(0, len(text))) :][:40]


def naive_lookup(text: bytes, context: bytes) -> tuple[list[int], int]:
    """Return the bytes that follow the longest match of `context`, and the length of that match."""
    padded = b"\n" * MAX_MATCH + text
    for length in range(min(MAX_MATCH, len(context)), MIN_MATCH - 1, -1):
        last = context[-length:]
        if found := [padded[end] for end in range(MAX_MATCH, len(padded)) if padded[:end].endswith(last)]:
            return sorted(found), length
    return [], 0


@given(texts())
def test_lookup_matches_naive_search(given: tuple[bytes, bytes]) -> None:
    text, context = given
    next_bytes, length = Datastore(text).lookup(context)
    assert (sorted(next_bytes), length * (length >= MIN_MATCH)) == naive_lookup(text, context)


def test_interpolation_matches_equation() -> None:
    datastore = Datastore(b"the cat, the cow, the cat; the dog")
    model = np.linspace(-3, 3, 256, dtype=np.float32)
    expected = np.exp(model.astype(float)) / np.exp(model.astype(float)).sum()
    mixed = np.exp(datastore.interpolate(model, b"see the c"))
    counts = np.bincount([*b"oa"], minlength=256)  # the first "the c" has no leading space, so its match is shorter
    escape = 2 * (20 / 6) ** 3
    assert mixed / mixed.sum() == pytest.approx((counts + escape * expected) / (2 + escape), rel=1e-5)
    assert datastore.interpolate(model, b"nothing of it") is model


def test_occurrences_are_capped() -> None:
    next_bytes, _ = Datastore(b"ab" * 100_000).lookup(b"ab" * 20)
    assert len(next_bytes) == MAX_OCCURRENCES and set(next_bytes.tolist()) == {ord("a")}


def test_cap_keeps_latest_occurrences() -> None:
    next_bytes, _ = Datastore((b"-" * MAX_MATCH + b"a") * 100 + (b"-" * MAX_MATCH + b"b") * MAX_OCCURRENCES).lookup(
        b"-" * MAX_MATCH
    )
    assert len(next_bytes) == MAX_OCCURRENCES and set(next_bytes.tolist()) == {ord("b")}


def test_untrained_model_follows_datastore() -> None:
    text = b"The password of the harbour is heron, and the gate closes at nine."
    model = initialize(BurstConfig(d_model=32, d_ff=64), np.frombuffer(text, np.uint8).astype(np.int64)[None], seed=1)
    datastore = Datastore(text)
    for runner in (model, EventEngine(model.config, to_dense_tensors(model))):
        output = sample(runner, b"harbour is", num_bytes=15, temperature=0, datastore=datastore)
        assert bytes(output) == b" heron, and the"
