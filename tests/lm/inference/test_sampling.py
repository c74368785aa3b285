"""Tests of text sampling: seeds, top-k, top-p, stop strings and the copy head during generation."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.lm.inference import Runtime, generate, sample
from spikemesh.lm.inference.runtime import Sampler
from spikemesh.lm.inference.sampling import _truncate_at_stop
from spikemesh.lm.model import ModelConfig, ModelWeights, SpikingLM, write_model_file
from tests.hang import HANG_S
from tests.kernels.driver import ROOT, require_commands
from tests.lm.inference.reference import generate_in_torch, make_random_weights
from tests.lm.model.conftest import FULL_CONFIG, LIF_CONFIG

STOPS = [b"\0", b"\0\1", b"\0\1\0\2", b"\1\1\2", b"\2\0\0"]


@pytest.fixture
def runtime(model: SpikingLM) -> Runtime:
    return Runtime(model.to_weights())


def test_same_seed_gives_same_text(runtime: Runtime) -> None:
    first = generate(runtime, b"def ", num_bytes=40, temperature=1.0, seed=1)
    assert 37 <= len(first) <= 40
    assert first == generate(runtime, b"def ", num_bytes=40, temperature=1.0, seed=1)
    assert first != generate(runtime, b"def ", num_bytes=40, temperature=1.0, seed=2)
    assert 3 <= len(generate(runtime, b"", num_bytes=6)) <= 6


@pytest.mark.long
def test_seed_gives_the_same_text_as_the_example_program(tmp_path: Path) -> None:
    require_commands("cc")
    weights = make_random_weights(FULL_CONFIG).quantize("int8")
    write_model_file(tmp_path / "model", weights)
    sources = [ROOT / "runtime" / name for name in ("example.c", "spikemesh.c")]
    subprocess.run(["cc", "-ffp-contract=off", "-o", tmp_path / "example", *sources, "-lm"], check=True, timeout=HANG_S)
    output = subprocess.check_output([tmp_path / "example", tmp_path / "model", "Once", "100", "7"], timeout=HANG_S)
    assert output.startswith(b"Once" + generate(Runtime(weights), b"Once", num_bytes=100, temperature=0.7, seed=7))


def make_constant_model(logits: npt.NDArray[np.float64]) -> Runtime:
    """Return a model that always predicts `logits` [256], because all its neurons always send a spike."""
    config = LIF_CONFIG.replace(num_layers=1, d_model=4, d_ff=4)
    weights = ModelWeights.from_flat(config, np.zeros(config.layout.num_parameters, np.float32))
    weights.arrays["head.w_out.weight"][0, 0] = logits
    return Runtime(weights)


@pytest.mark.parametrize("prompt", [b"", "春眠".encode(), "春眠".encode()[:-1], b"\xed", b"\xf4"])
def test_output_is_valid_utf8(prompt: bytes) -> None:
    """The model prefers non-ASCII bytes, in any order. A prompt's unfinished character is completed."""
    runtime = make_constant_model(np.where(np.arange(256) < 128, -9.0, 0.0))
    texts = [generate(runtime, prompt, num_bytes=50, seed=seed) for seed in range(50)]
    assert {len(text) for text in texts} == {47, 48, 49, 50}
    assert {len(character.encode()) for text in texts for character in (prompt + text).decode()} >= {2, 3, 4}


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
def test_bytes_have_the_expected_frequencies(temperature: float, top_k: int, top_p: float, odds: list[int]) -> None:
    session = make_constant_model(np.log([1, 4, 2, 3, *[1e-30] * 252])).new_session()
    session.feed(b"a")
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
    for byte in _truncate_at_stop(stops, read()):
        emitted.append(byte)
    ends = [(end, -len(s)) for s in stops for end in range(len(text) + 1) if text[:end].endswith(s)]
    assert bytes(emitted) == (text[: sum(min(ends))] if ends else text)


def test_copy_head_copies_prompt_once_and_ignores_own_output() -> None:
    config = ModelConfig(d_model=24, d_ff=40, density=0.25, ngram_rows=50, ngram_dim=12)
    prompt = b"one two three four one two "
    model = SpikingLM.from_weights(make_random_weights(config))
    with torch.no_grad():
        for values in model.copy_head.parameters():
            values.copy_(torch.linspace(4, 30, len(values)))  # makes the copy head dominate the logits
    runtime = Runtime(model.to_weights())
    generated = generate(runtime, prompt, num_bytes=60, temperature=0)
    assert generated.startswith(b"three four") and generated.count(b"three four") == 1
    assert generate_in_torch(model.double(), prompt, num_bytes=60).startswith(generated)
    unprompted = generate(runtime, b"x", num_bytes=200, temperature=1, seed=3)
    assert len({unprompted[i : i + 8] for i in range(192)}) > 100


def test_copy_head_stays_finite_with_huge_parameters() -> None:
    config = ModelConfig(d_model=24, d_ff=40, density=0.25, ngram_rows=50, ngram_dim=12)
    text = b"one two three four " * 4
    model = SpikingLM.from_weights(make_random_weights(config))
    model.copy_head.match_logit.data.fill_(1000.0)
    logits, _ = model(torch.tensor([list(text)]))
    assert bool(logits.isfinite().all())
    assert np.isfinite(Runtime(model.to_weights()).new_session().feed(text)).all()
