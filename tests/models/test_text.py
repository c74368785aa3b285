"""Sampling is deterministic, and feeds what it drew; rates and densities are what they say."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.inference import EventEngine, generate, sample
from spikemesh.inference.sampling import _until, choose
from spikemesh.models import SpikingLM, dense_tensors, initialise, spike_rates, weight_densities
from spikemesh.models.burst import BurstConfig

STOPS = [b"\0", b"\0\1", b"\0\1\0\2", b"\1\1\2", b"\2\0\0"]


def test_same_seed_same_text(model: SpikingLM) -> None:
    first = generate(model, b"def ", num_bytes=40, temperature=1.0, seed=1)
    assert len(first) == 40
    assert first == generate(model, b"def ", num_bytes=40, temperature=1.0, seed=1)
    assert first != generate(model, b"def ", num_bytes=40, temperature=1.0, seed=2)
    assert len(generate(model, b"", num_bytes=3)) == 3


def test_greedy_text_is_the_argmax_of_the_full_pass(model: SpikingLM) -> None:
    """But for what is recalled: what the model wrote itself has no part in that."""
    model.double()
    if model.graph.recall is not None:
        model.recall.gain.data.zero_()
    text = generate(model, b"x = ", num_bytes=20, temperature=0.0)
    with torch.no_grad():
        logits, _ = model(torch.tensor([list(b"x = " + text)]))
    assert bytes(logits[0, 3:-1].argmax(1).tolist()) == text


def test_misuse_is_refused(model: SpikingLM) -> None:
    for wrong in ({"temperature": -1.0}, {"temperature": float("nan")}, {"top_k": -1}, {"top_p": 0.0}, {"stop": [b""]}):
        with pytest.raises(ValueError):
            sample(model, b"a", num_bytes=1, **wrong)  # type: ignore[arg-type]


@pytest.fixture(params=["torch", "events"])
def either(request: pytest.FixtureRequest, model: SpikingLM) -> SpikingLM | EventEngine:
    return model if request.param == "torch" else EventEngine(model.config, dense_tensors(model))


def test_a_text_is_of_the_likeliest_and_ends_where_it_is_told_to(either: SpikingLM | EventEngine) -> None:
    def text(**how: Any) -> bytes:
        return bytes(sample(either, b"def ", num_bytes=60, **{"temperature": 1.0, "seed": 4, **how}))

    assert text() == text(top_k=0, top_p=1.0) == text(top_k=256) == text(stop=[b"that never comes"])
    assert text(top_k=1) == text(top_p=1e-9) == text(temperature=0.0) != text()
    stop = text()[20:23]
    assert text(stop=[b"never", stop]) == text()[: text().index(stop)]


def test_as_many_are_drawn_from_as_are_asked_for() -> None:
    """Probabilities 0.4, 0.3, 0.2, 0.1, and of the others 0."""
    shares = np.array([0.1, 0.4, 0.2, 0.3, *[0.0] * 4])
    with np.errstate(divide="ignore"):
        logits = np.log(shares)

    def drawn(top_k: int, top_p: float) -> set[int]:
        chance = np.random.default_rng(0)
        return {choose(logits, 1.0, chance, top_k=top_k, top_p=top_p) for _ in range(500)}

    assert drawn(0, 1.0) == drawn(7, 1.0) == {0, 1, 2, 3}
    assert drawn(2, 1.0) == drawn(0, 0.6) == {1, 3}
    assert drawn(3, 0.8) == {1, 3, 2} and drawn(2, 0.5) == {1}


@given(
    st.binary(max_size=12).map(lambda text: bytes(b % 3 for b in text)), st.lists(st.sampled_from(STOPS), max_size=3)
)
def test_a_text_comes_as_soon_as_it_can_be_no_stop(text: bytes, stops: list[bytes]) -> None:
    def read() -> Iterator[int]:
        for size, byte in enumerate(text):
            may_begin = [
                n for n in range(size + 1) if any(s.startswith(text[size - n : size]) for s in stops if n < len(s))
            ]
            assert len(came) == size - max(may_begin, default=0)
            yield byte

    came: list[int] = []
    for byte in _until(stops, read()):
        came.append(byte)
    ends = [(end, -len(s)) for s in stops for end in range(len(text) + 1) if text[:end].endswith(s)]
    assert bytes(came) == (text[: sum(min(ends))] if ends else text)


def test_reported_rates_and_densities(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
    rates = spike_rates(model, torch.from_numpy(tokens))
    assert set(rates) == {*model.graph.neurons}
    assert all(0.05 < rate < 0.3 for rate in rates.values())
    assert not any(m._forward_hooks for m in model.modules()), "the meter takes its hooks away"
    densities = weight_densities(model)
    assert set(densities) == {"total", *(name.removesuffix(".weight") for name in model.graph.fan_ins)}
    projections = {projection.name for projection in model.graph.projections.values()} - {"head"}
    assert all(abs(densities[name] - 0.25) < 0.01 for name in projections)


def test_a_model_does_not_recall_what_it_wrote() -> None:
    """Nor what it has repeated already. What it was given it does recall, as torch's model and as its events."""
    config = BurstConfig(width=24, hidden=40, density=0.3, ngram_rows=50, ngram_width=12)
    prompt, tokens = b"one two three four one two ", np.frombuffer(b"abcdefgh" * 8, np.uint8).reshape(4, 16)
    model = initialise(config, tokens.astype(np.int64), seed=1)
    with torch.no_grad():
        for values in model.recall.parameters():
            values.copy_(torch.linspace(4, 30, len(values)))  # stronger than all else
    engine = EventEngine(config, dense_tensors(model))
    written = generate(engine, prompt, num_bytes=60, temperature=0)
    assert written.startswith(b"three four") and written.count(b"three four") == 1
    assert written == generate(model, prompt, num_bytes=60, temperature=0)
    alone = generate(engine, b"x", num_bytes=200, temperature=1, seed=3)
    assert len({alone[i : i + 8] for i in range(192)}) > 100


def test_recall_stays_finite_whatever_a_merge_brings() -> None:
    config = BurstConfig(width=24, hidden=40, density=0.3, ngram_rows=50, ngram_width=12)
    text = b"one two three four " * 4
    model = initialise(config, np.frombuffer(text, np.uint8)[None].astype(np.int64), seed=1)
    model.recall.agreement.data.fill_(1000.0)
    logits, _ = model(torch.tensor([list(text)]))
    assert bool(logits.isfinite().all())
    assert np.isfinite(EventEngine(config, dense_tensors(model)).session().read(text)).all()
