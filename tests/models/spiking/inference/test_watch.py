"""Tests that `watch` generates the usual text and records what the model computes."""

from __future__ import annotations

from itertools import pairwise

import numpy as np
import pytest

from spikemesh.models.spiking.inference import Runtime, sample
from spikemesh.models.spiking.inference.watch import MAX_BYTES, SpikeTrace, watch
from spikemesh.models.spiking.model import ModelConfig, ModelWeights
from testbed.runtime.handmade import TOKENIZER, WITH_MERGES, make_reciting_model
from testbed.runtime.reference import add_copy_logits, make_random_weights

CONFIGS = {
    "pure-lif": ModelConfig(d_model=32, d_ff=48, max_event=1, copy_length=0),
    "full": ModelConfig(d_model=32, embedding_divisor=2, d_ff=48, d_memory=32, **WITH_MERGES),
}
PROMPT = b"def name(self, name):\n    self."


@pytest.fixture(scope="module", params=CONFIGS)
def model(request: pytest.FixtureRequest) -> ModelWeights:
    return make_random_weights(CONFIGS[request.param])


@pytest.fixture(scope="module")
def trace(model: ModelWeights) -> SpikeTrace:
    return watch(model, PROMPT, num_bytes=0)


@pytest.mark.parametrize(("temperature", "prompt"), [(0, PROMPT), (1.0, PROMPT), (1.0, b""), (1.0, b"def na")])
def test_watch_generates_same_text_as_generate(model: ModelWeights, temperature: float, prompt: bytes) -> None:
    result = watch(model, prompt, num_bytes=30, temperature=temperature, seed=5)
    generated = bytes(sample(Runtime(model), prompt, num_bytes=30, temperature=temperature, seed=5))
    assert result.text[result.prompt_length :] == generated
    assert result.text[: result.prompt_length] == prompt


@pytest.mark.parametrize(
    ("prompt", "num_bytes", "tokens", "num_prompt_tokens"),
    [
        (b"a ti", 50, (b"", b"a", b" time", b" Zo\xc3\xab", b"\xc3", b"\xa9"), 2),
        (b"a ti", 0, (b"", b"a", b" ti"), 3),
        (b"a ti", 6, (b"", b"a", b" time", b" Zo"), 2),
        (b"a ti", 8, (b"", b"a", b" time", b" Zo\xc3\xab"), 2),
        (b"", 0, (b"",), 1),
    ],
)
def test_trace_has_one_row_per_token_and_ends_with_a_whole_character(
    prompt: bytes, num_bytes: int, tokens: tuple[bytes, ...], num_prompt_tokens: int
) -> None:
    sentence = [b"", b"a", b" time", " Zoë".encode(), b"\xc3", b"\xa9", b""]
    trace = watch(make_reciting_model(TOKENIZER, dict(pairwise(sentence))), prompt, num_bytes=num_bytes)
    assert (trace.tokens, trace.num_prompt_tokens) == (tokens, num_prompt_tokens)
    assert {len(spikes) for spikes in trace.spikes.values()} == {len(tokens)}


def get_ids(model: ModelWeights, trace: SpikeTrace) -> list[int]:
    return [model.config.tokenizer.token_bytes.index(token) for token in trace.tokens]


def test_trace_has_every_spike(model: ModelWeights, trace: SpikeTrace) -> None:
    session = Runtime(model).new_session()
    for position, token in enumerate(get_ids(model, trace)):
        session.step(token)
        for name, events in session.get_events().items():
            assert np.array_equal(trace.spikes[name][position], events)
    assert trace.rates == pytest.approx(session.rates())
    assert min(trace.rates.values()) > 0


def test_copy_sources_say_what_the_copy_head_has_added() -> None:
    weights = make_random_weights(CONFIGS["full"])
    weights.arrays["head.w_out.weight"][:] = 0  # Only the copy head is left in the logits.
    weights.arrays["copy_head.match_logit"][:] = np.arange(9)
    weights.arrays["copy_head.decay_logit"][:] = 9
    trace = watch(weights, b"a time the time, a time.", num_bytes=0)
    assert trace.copy_sources is not None
    ids = get_ids(weights, trace)
    for position, source in enumerate(trace.copy_sources):
        assert (source is not None) == (ids[position] in ids[:position])
        if source is not None:
            logits = add_copy_logits(weights, np.zeros(weights.config.vocab_size), ids[:position], 0)
            assert source.share == pytest.approx(1 - np.exp(-logits[ids[position]]), abs=1e-5)
    # The last " time" follows an "a", as the first does and the second does not.
    assert trace.copy_sources[-2] is not None and trace.copy_sources[-2].position == 2


def test_model_without_a_copy_head_has_no_sources() -> None:
    assert watch(make_random_weights(CONFIGS["pure-lif"]), PROMPT, num_bytes=0).copy_sources is None


def test_watch_rejects_long_text(model: ModelWeights) -> None:
    with pytest.raises(ValueError, match="at most 1,000 bytes"):
        watch(model, b"a", num_bytes=MAX_BYTES)
