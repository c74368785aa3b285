"""Tests of text sampling: seeds, top-k, top-p, token healing, the end of a text and the rule against loops."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.lm.sampling import truncate_at_stop
from spikemesh.lm.tokenizer import END_OF_TEXT, Tokenizer
from spikemesh.models.spiking.inference import Runtime, sample
from spikemesh.models.spiking.inference.runtime import Sampler
from spikemesh.models.spiking.inference.sampling import continue_text, start_text
from spikemesh.models.spiking.model import ModelConfig, SpikingLM
from testbed.runtime.handmade import (
    CUT_CHARACTERS,
    TOKENIZER,
    WITH_MERGES,
    WORDS,
    make_constant_model,
    make_reciting_model,
)
from testbed.runtime.reference import generate_greedily, generate_in_torch, make_random_weights
from testbed.runtime.tokenizer import make_tokenizer

SMALL = ModelConfig(d_model=24, embedding_divisor=2, d_ff=40, **WITH_MERGES)
STOPS = [b"\0", b"\0\1", b"\0\1\0\2", b"\1\1\2", b"\2\0\0"]


@pytest.fixture(scope="module")
def runtime() -> Runtime:
    """Return a random model that never ends its text."""
    weights = make_random_weights(SMALL)
    weights.arrays["head.w_out.weight"][..., END_OF_TEXT] = -100
    return Runtime(weights)


@pytest.mark.parametrize("prompt", [b"", "春眠".encode(), "春眠".encode()[:-1], b"a\xe6", b"\xed", b"\xf4"])
def test_output_is_valid_utf8(prompt: bytes) -> None:
    """The model prefers tokens that cut characters, in any order. A prompt's unfinished character is completed."""
    logits = np.array([-9.0 if token.isascii() else 0.0 for token in TOKENIZER.token_bytes])
    logits[[TOKENIZER.token_bytes.index(token) for token in CUT_CHARACTERS]] = 3
    logits[END_OF_TEXT] = -99
    runtime = Runtime(make_constant_model(TOKENIZER, logits))
    texts = [bytes(sample(runtime, prompt, num_bytes=50, seed=seed)) for seed in range(80)]
    assert {len(text) for text in texts} == {47, 48, 49, 50}
    assert {len(character.encode()) for text in texts for character in (prompt + text).decode()} >= {2, 3, 4}
    assert any("春".encode() + b"\xe7" in text for text in texts)


def test_text_ends_at_the_end_of_text_token_but_not_within_a_character() -> None:
    logits = np.zeros(len(TOKENIZER))
    logits[END_OF_TEXT] = 30
    runtime = Runtime(make_constant_model(TOKENIZER, logits))
    assert bytes(sample(runtime, b"", num_bytes=50)) == bytes(sample(runtime, b"a time.", num_bytes=50)) == b""
    assert len((b"\xf1" + bytes(sample(runtime, b"\xf1", num_bytes=50, temperature=0))).decode()) == 1


@pytest.mark.parametrize("options", [{"temperature": 0}, {"temperature": 1}, {"temperature": 1, "top_k": 3}])
def test_unused_ids_are_never_sampled(options: dict[str, Any]) -> None:
    logits = np.append(np.zeros(len(TOKENIZER)), [30, 30, 30])
    session = Runtime(make_constant_model(TOKENIZER, logits)).new_session()
    session.step(END_OF_TEXT)
    sampler = Sampler(**options)
    assert max(session.sample(sampler) for _ in range(100)) < len(TOKENIZER)


PIECES = st.sampled_from([*WORDS, *CUT_CHARACTERS, b" " * 40]) | st.binary(max_size=3)


@given(st.lists(PIECES, max_size=20).map(b"".join), st.integers(0, 4), st.integers(0, 9))
def test_tokens_continue_the_exact_bytes_of_any_prompt(runtime: Runtime, text: bytes, num_cut: int, seed: int) -> None:
    prompt = text[: len(text) - num_cut]
    session = runtime.new_session()
    sampler = Sampler(temperature=2, random_state=seed)
    tokens = start_text(session, sampler, prompt)
    session.feed(tokens)
    sampled = list(continue_text(session, sampler, 12))
    output = b"".join(new_bytes for _, new_bytes in sampled)
    assert TOKENIZER.decode([*tokens, *(token for token, _ in sampled)]).startswith(prompt + output)
    assert 9 <= len(output) <= 12


@pytest.mark.parametrize(
    "tokens",
    [
        (b"I", b" left", b" because", b"."),
        (b"I", b" Time", b"."),
        (b"I", b" T", b"i", b"m", b"othy", b"."),  # Only the model can tell that "I Tim" must not become "I Time".
    ],
)
def test_prompt_may_end_anywhere(tokens: tuple[bytes, ...]) -> None:
    """The model knows one sentence, and writes question marks after any other token."""
    tokenizer = make_tokenizer([b" left", b" because", b"othy", b" T"])
    time = [(tokenizer.token_bytes.index(b" T"), len(tokenizer) + 1)]  # " T" + "ime", without a token " Ti" or " Tim"
    ime = [(ord("m"), ord("e")), (ord("i"), len(tokenizer))]
    tokenizer = Tokenizer([*tokenizer.merges, *ime, *time])
    runtime = Runtime(make_reciting_model(tokenizer, dict(pairwise([b"", *tokens, b""]))))
    sentence = b"".join(tokens)
    for end in range(len(sentence) + 1):
        assert bytes(sample(runtime, sentence[:end], num_bytes=50)) == sentence[end:]


def test_model_without_merges_reads_the_whole_prompt() -> None:
    session = Runtime(make_random_weights(ModelConfig(d_model=8, d_ff=8))).new_session()
    assert [session.split_prompt(prompt) for prompt in (b"", b"a ", b"\xff" * 99)] == [0, 2, 99]


def test_invalid_options_are_rejected(runtime: Runtime) -> None:
    for invalid in (
        {"temperature": -1.0},
        {"temperature": float("nan")},
        {"top_k": -1},
        {"top_p": 0.0},
        {"stop": [b""]},
    ):
        with pytest.raises(ValueError):
            sample(runtime, b"a", num_bytes=1, **invalid)  # type: ignore[arg-type]


def test_top_k_top_p_and_stop_options(runtime: Runtime) -> None:
    def text(**options: Any) -> bytes:
        return bytes(sample(runtime, b"def ", num_bytes=60, **{"temperature": 1.0, "seed": 4, **options}))

    assert text() == text(top_k=0, top_p=1.0) == text(stop=[b"that never comes"])
    assert text(top_k=1) == text(top_p=1e-99) == text(temperature=0.0) != text()
    stop = text()[20:23]
    assert text(stop=[b"never", stop]) == text()[: text().index(stop)]


@pytest.mark.parametrize(
    ("temperature", "top_k", "top_p", "odds"),
    [
        (1.0, 0, 1.0, [1, 4, 2, 3]),
        (0.5, 0, 1.0, [1, 16, 4, 9]),
        (0.0, 0, 1.0, [0, 1, 0, 0]),
        (1e-30, 0, 1.0, [0, 1, 0, 0]),
        (1.0, 1 << 70, 1.0, [1, 4, 2, 3]),
        (1.0, 2, 1.0, [0, 4, 0, 3]),
        (1.0, 0, 0.6, [0, 4, 0, 3]),
        (1.0, 3, 0.8, [0, 4, 2, 3]),
        (1.0, 2, 0.5, [0, 1, 0, 0]),
    ],
)
def test_tokens_have_the_expected_frequencies(temperature: float, top_k: int, top_p: float, odds: list[int]) -> None:
    session = Runtime(make_constant_model(Tokenizer(), np.log([1, 4, 2, 3, *[1e-30] * 253]))).new_session()
    session.step(END_OF_TEXT)
    sampler = Sampler(temperature=temperature, top_k=top_k, top_p=top_p)
    counts = np.bincount([session.sample(sampler) for _ in range(5000)], minlength=4)
    assert (counts > 0).tolist() == [value > 0 for value in odds]
    np.testing.assert_allclose(counts / counts.sum(), np.divide(odds, sum(odds)), atol=0.025)


@given(
    st.binary(max_size=12).map(lambda text: bytes(b % 3 for b in text)), st.lists(st.sampled_from(STOPS), max_size=3)
)
def test_bytes_are_emitted_once_they_cannot_start_a_stop_string(text: bytes, stops: list[bytes]) -> None:
    def read() -> Iterator[int]:
        for size, byte in enumerate(text):
            prefix_lengths = [
                n for n in range(size + 1) if any(s.startswith(text[size - n : size]) for s in stops if n < len(s))
            ]
            assert len(emitted) == size - max(prefix_lengths, default=0)
            yield byte

    emitted: list[int] = []
    for byte in truncate_at_stop(stops, read()):
        emitted.append(byte)
    ends = [(end, -len(s)) for s in stops for end in range(len(text) + 1) if text[:end].endswith(s)]
    assert bytes(emitted) == (text[: sum(min(ends))] if ends else text)


def test_copy_head_copies_prompt_once_and_ignores_own_output() -> None:
    weights = make_random_weights(SMALL)
    weights.arrays["head.w_out.weight"][..., END_OF_TEXT] = -1
    # Matches of at least three tokens dominate the logits, and shorter ones hardly count.
    weights.arrays["copy_head.match_logit"][:] = [-5, -5, -5, 15, 16, 17, 18, 19, 20]
    weights.arrays["copy_head.decay_logit"][:] = 9
    weights.arrays["copy_head.gain"][:] = 1
    prompt = [END_OF_TEXT, *TOKENIZER.encode("one time the name Zoë saw one time").tolist()]
    generated = generate_greedily(weights, prompt, num_tokens=60)
    text = TOKENIZER.decode(generated)
    assert text.startswith(" the name Zoë saw".encode()) and text.count(b" the name") == 1
    assert generate_in_torch(weights, prompt, num_tokens=60) == generated


def test_copy_head_stays_finite_with_huge_parameters() -> None:
    tokens = TOKENIZER.encode("one two three four " * 4)
    weights = make_random_weights(SMALL)
    weights.arrays["copy_head.match_logit"][:] = 1000
    weights.arrays["copy_head.damping"][:] = 1000
    logits, _ = SpikingLM.from_weights(weights)(torch.tensor(tokens[None]))
    assert bool(logits.isfinite().all())
    assert np.isfinite(Runtime(weights).new_session().feed(tokens)).all()
