"""A text to recall from: what is found is what a search place by place finds, and it counts as the equation says."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.inference import Datastore, EventEngine, sample
from spikemesh.inference.datastore import LEAST, MOST, MOST_COUNTED
from spikemesh.models import dense_tensors, initialise
from spikemesh.models.burst import BurstConfig

LETTERS = st.sampled_from([b"\x00\xff", b"ab\xff", b"a\n"])


@st.composite
def texts(draw: st.DrawFn) -> tuple[bytes, bytes]:
    """One to look up in, and one that is written; few letters, so that much of them agrees."""
    letters = draw(LETTERS)
    one = st.lists(st.sampled_from(list(letters)), max_size=120).map(bytes)
    text, written = draw(one), draw(one)
    return text, written + text[draw(st.integers(0, len(text))) :][:40]


def found_by_search(text: bytes, written: bytes) -> tuple[list[int], int]:
    """What followed where the most last bytes agree, and how many do. Before a text are line breaks."""
    padded = b"\n" * MOST + text
    for length in range(min(MOST, len(written)), LEAST - 1, -1):
        last = written[-length:]
        if found := [padded[end] for end in range(MOST, len(padded)) if padded[:end].endswith(last)]:
            return sorted(found), length
    return [], 0


@given(texts())
def test_the_places_where_the_most_bytes_agree_are_found(given: tuple[bytes, bytes]) -> None:
    text, written = given
    followers, length = Datastore(text).followers(written)
    assert (sorted(followers), length * (length >= LEAST)) == found_by_search(text, written)


def test_what_followed_counts_as_the_equation_says() -> None:
    datastore = Datastore(b"the cat, the cow, the cat; the dog")
    model = np.linspace(-3, 3, 256, dtype=np.float32)
    expected = np.exp(model.astype(float)) / np.exp(model.astype(float)).sum()
    blended = np.exp(datastore.blended(model, b"see the c"))
    counts = np.bincount([*b"oa"], minlength=256)  # " the c": the first one begins a line
    escape = 2 * (20 / 6) ** 3
    assert blended / blended.sum() == pytest.approx((counts + escape * expected) / (2 + escape), rel=1e-5)
    assert datastore.blended(model, b"nothing of it") is model


def test_a_text_that_repeats_itself_is_not_counted_place_by_place() -> None:
    followers, _ = Datastore(b"ab" * 100_000).followers(b"ab" * 20)
    assert len(followers) == MOST_COUNTED and set(followers.tolist()) == {ord("a")}


def test_of_too_many_places_the_last_ones_are_counted() -> None:
    followers, _ = Datastore((b"-" * MOST + b"a") * 100 + (b"-" * MOST + b"b") * MOST_COUNTED).followers(b"-" * MOST)
    assert len(followers) == MOST_COUNTED and set(followers.tolist()) == {ord("b")}


def test_a_model_goes_by_what_a_text_says() -> None:
    """A new one, which has no opinion of its own."""
    text = b"The password of the harbour is heron, and the gate closes at nine."
    model = initialise(BurstConfig(width=32, hidden=64), np.frombuffer(text, np.uint8).astype(np.int64)[None], seed=1)
    datastore = Datastore(text)
    for reader in (model, EventEngine(model.config, dense_tensors(model))):
        written = sample(reader, b"harbour is", num_bytes=15, temperature=0, datastore=datastore)
        assert bytes(written) == b" heron, and the"
