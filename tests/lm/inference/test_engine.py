"""Tests that the event-driven engine matches the torch model, with and without quantization."""

from __future__ import annotations

import argparse
import subprocess
import sys
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.errors import InvalidData
from spikemesh.lm.inference import EventEngine, generate, score_documents
from spikemesh.lm.inference.sampling import sample_token
from spikemesh.lm.model import ModelConfig, ModelWeights, SpikingLM, initialize
from spikemesh.lm.model.quantization import QuantizedTensor, WeightFormat
from spikemesh.lm.train import AdamW, TrainConfig, evaluate_loss, train_step
from tests.hang import HANG_S
from tests.lm.inference.reference import assert_engine_matches_torch, make_random_weights
from tests.support.torch_session import generate_in_torch

TEXT = np.frombuffer(Path(argparse.__file__).read_bytes(), np.uint8)

FORMATS: tuple[WeightFormat, ...] = ("float", "int8", "int4")

FULL = {"column_embedding": True, "fast_weight_heads": 2}
NO_TABLES = {"ngram_order": 1, "word_embedding": False}
PURE_LIF = {"max_event": 1, "gate": False, "norm": False, "copy_length": 0, **NO_TABLES}
VARIANTS: dict[str, dict[str, Any]] = {
    "default": {},
    "full": FULL,
    "pure-lif": PURE_LIF,
    "binary": {"max_event": 1},
    "six-levels": {"max_event": 6},
    "most-levels": {"max_event": 127},
    "no-gate": {"gate": False, **FULL},
    "no-norm": {"norm": False, **FULL},
    "one-tap": {"conv_size": 1},
    "long-contexts": {"conv_size": 32, "ngram_order": 32},
    "no-tables": NO_TABLES,
    "dense-odd-sizes": {"density": 1.0, "d_model": 157, "d_ff": 139, "fast_weight_heads": 3},
    "sparsest": {"density": 0.03125, "d_model": 96, "d_ff": 32},
}


def make_config(**changes: Any) -> ModelConfig:
    small = {"d_model": 48, "d_ff": 68, "num_layers": 2, "ngram_rows": 50, "ngram_dim": 12, "shuffle_seed": 7}
    return ModelConfig(**small | changes)


@pytest.fixture(params=["pure-lif", "full"])
def weights(request: pytest.FixtureRequest) -> ModelWeights:
    return make_random_weights(make_config(**VARIANTS[request.param]))


@pytest.mark.parametrize("weight_format", FORMATS)
@pytest.mark.parametrize("variant", VARIANTS)
def test_events_and_logits_match_torch(variant: str, weight_format: WeightFormat) -> None:
    config = make_config(**VARIANTS[variant])
    levels = assert_engine_matches_torch(make_random_weights(config).quantize(weight_format), TEXT[150:200].tobytes())
    assert all(0.02 < np.mean(population > 0) < 0.8 for population in levels.values())
    assert max(population.max() for population in levels.values()) >= min(config.max_event, 8)


def test_long_text_matches_torch() -> None:
    """The text spans several chunks of the torch copy head."""
    assert_engine_matches_torch(make_random_weights(make_config(num_layers=1, **FULL)), TEXT[:600].tobytes())


def test_417_blocks_match_torch() -> None:
    config = make_config(num_layers=417, d_model=16, d_ff=16, max_event=1)
    assert len(assert_engine_matches_torch(make_random_weights(config), b"def")) == 835


def test_widest_hidden_layer_matches_torch() -> None:
    """It has more neurons than 16 bits can index."""
    config = make_config(num_layers=1, d_model=32, d_ff=1 << 16, density=0.03125, fast_weight_heads=1)
    assert_engine_matches_torch(make_random_weights(config), b"def")


def test_saturated_gates_match_torch() -> None:
    weights = make_random_weights(make_config())
    weights.tensors["blocks.0.w_in.weight"][:] *= 1000
    assert_engine_matches_torch(weights, TEXT[:20].tobytes())


@pytest.fixture(params=["pure-lif", "full"])
def trained(request: pytest.FixtureRequest) -> SpikingLM:
    """Train a tiny model briefly."""
    torch.set_num_threads(1)
    config = make_config(**VARIANTS[request.param])
    model = initialize(config, TEXT[: 16 * 65].reshape(16, 65)[:, :-1].astype(np.int64), seed=0)
    train_config = TrainConfig(num_rounds=40, inner_steps=1, batch_size=8, seq_len=48)
    optimizer, rng = AdamW(model, train_config), np.random.default_rng(0)
    for step in range(train_config.num_steps):
        starts = rng.integers(0, len(TEXT) - 50, train_config.batch_size)
        sequences = TEXT[starts[:, None] + np.arange(train_config.seq_len + 1)].astype(np.int64)
        train_step(
            model,
            optimizer,
            torch.from_numpy(sequences),
            train_config.lr_at(step / train_config.num_steps),
            train_config,
        )
    return model


@pytest.mark.parametrize("temperature", [0.0, 0.8])
def test_sampled_text_matches_torch_for_same_seed(weights: ModelWeights, temperature: float) -> None:
    """In float64, torch sends the same events on every CPU."""
    model = SpikingLM.from_weights(weights).double()
    text = generate(EventEngine(*weights), b"def ", num_bytes=40, temperature=temperature, seed=4)
    assert text == generate_in_torch(model, b"def ", num_bytes=40, temperature=temperature, seed=4)
    assert len(set(text)) > 5


def test_loss_matches_torch_and_quantization_costs_little(trained: SpikingLM) -> None:
    sequences = TEXT[10_000 : 10_000 + 40 * 65].reshape(40, 65).astype(np.int64)
    sequences[:, 0] = ord("\n")  # Scoring predicts a document's first byte from a newline.
    documents = [bytes(sequence[1:].tolist()) for sequence in sequences]
    expected = evaluate_loss(trained, sequences)
    losses = []
    for weight_format in FORMATS:
        engine = EventEngine(*trained.to_weights(), weight_format=weight_format)
        score = score_documents(engine, documents)
        losses.append(score.total_nats / score.num_bytes)
    assert expected < 3.2, "the model must be trained"
    for loss, tolerance in zip(losses, (1e-3, 0.02, 0.2), strict=True):
        assert loss == pytest.approx(expected, abs=tolerance)
    assert len(set(losses)) == 3


def quantize_read_only(weights: ModelWeights, weight_format: WeightFormat) -> ModelWeights:
    """Return the read-only tensors that a model file would hold."""
    copied = ModelWeights(weights.config, {name: weights.get_floats(name).copy() for name in weights.tensors})
    stored = copied.quantize(weight_format)
    for tensor in stored.tensors.values():
        for array in (tensor.values, tensor.scale) if isinstance(tensor, QuantizedTensor) else (tensor,):
            array.flags.writeable = False
    return stored


@pytest.mark.parametrize("weight_format", FORMATS)
def test_all_forms_of_the_tensors_give_identical_logits(weights: ModelWeights, weight_format: WeightFormat) -> None:
    text = TEXT[:20].tobytes()
    engine = EventEngine(*weights, weight_format=weight_format)
    stored = quantize_read_only(weights, weight_format)
    sessions = [
        engine.new_tracing_session(),
        EventEngine(*stored).new_session(),
        EventEngine(*stored, weight_format="float" if weight_format == "float" else "int4").new_session(),
    ]
    expected = engine.new_session().feed(text)
    for session in sessions:
        assert np.array_equal(session.feed(text), expected)


@pytest.mark.parametrize("weight_format", FORMATS)
def test_matrices_and_tables_are_not_copied(weight_format: WeightFormat) -> None:
    """In every format, one matrix of the block or one n-gram table would take at least 1 MB."""
    config = ModelConfig(d_model=512, d_ff=8192, density=0.5, ngram_rows=8192, ngram_dim=256)
    weights = ModelWeights.from_flat(config, np.ones(config.layout.num_parameters, np.float32)).quantize(weight_format)
    tracemalloc.start()
    engine = EventEngine(*weights)
    used = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    assert used < 1e6
    assert np.isfinite(engine.new_session().feed(b"a")).all()


def test_weights_outside_the_blocks_are_used(weights: ModelWeights) -> None:
    dense = weights.to_dense()
    dense["blocks.0.w_out.weight"] = dense["blocks.0.w_out.weight"] + np.float32(0.125)
    merged = ModelWeights.from_dense(weights.config, dense)
    assert_engine_matches_torch(merged, b"def ")
    logits = EventEngine(*merged).new_session().feed(b"def ")
    assert not np.array_equal(logits, EventEngine(*weights).new_session().feed(b"def "))


def test_sessions_in_threads_are_independent(weights: ModelWeights) -> None:
    engine = EventEngine(*weights)
    seeds = range(8)

    def write(seed: int) -> bytes:
        return generate(engine, b"class ", num_bytes=150, temperature=1.0, seed=seed)

    expected = [write(seed) for seed in seeds]
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(write, seeds)) == expected


def test_invalid_tensors_are_rejected(weights: ModelWeights) -> None:
    vector = "head.input.threshold"
    matrix = "blocks.0.w_in.weight"
    tensors = dict(weights.tensors)
    bad = tensors[vector].copy()
    bad[3] = np.nan
    quantized = weights.quantize("int4").tensors[matrix]
    broken = [
        {name: array for name, array in tensors.items() if name != "embedding.bytes"},
        tensors | {"extra": bad},
        tensors | {vector: bad},
        tensors | {vector: bad[:-1]},
        tensors | {matrix: weights.to_dense()[matrix]},
        tensors | {matrix: tensors[matrix].astype(np.float64)},
        tensors | {matrix: replace(quantized, values=quantized.values[..., :-1])},
        tensors | {matrix: replace(quantized, scale=quantized.scale[:-1])},
        tensors | {matrix: replace(quantized, scale=quantized.scale + np.float32("inf"))},
        tensors | {vector: QuantizedTensor(np.ones(len(bad), np.int8), np.ones_like(bad))},
    ]
    for case in broken:
        with pytest.raises(InvalidData):
            EventEngine(weights.config, case)


def test_invalid_tokens_are_rejected(weights: ModelWeights) -> None:
    engine = EventEngine(*weights)
    for bad in (256, -1):
        with pytest.raises(ValueError):
            engine.new_session().step(bad)
        with pytest.raises(ValueError):
            engine.new_tracing_session().step(bad)
    with pytest.raises(ValueError):
        engine.new_session().feed(b"")


@given(st.integers(0, 1 << 32), st.floats(0.05, 5.0))
def test_sample_token_is_in_range_and_greedy_at_zero_temperature(seed: int, temperature: float) -> None:
    rng = np.random.default_rng(seed)
    logits = rng.standard_normal(256).astype(np.float32) * 10
    assert sample_token(logits, 0.0, rng) == logits.argmax()
    assert 0 <= sample_token(logits, temperature, rng) < 256


def test_sample_token_frequencies_match_softmax() -> None:
    rng, logits = np.random.default_rng(0), np.full(256, -np.inf, np.float32)
    logits[[3, 200]] = np.log([1.0, 3.0])
    tokens = [sample_token(logits, 1.0, rng) for _ in range(4000)]
    assert set(tokens) == {3, 200} and tokens.count(200) / 4000 == pytest.approx(0.75, abs=0.03)


def test_engine_runs_without_torch() -> None:
    code = (
        "import sys\n"
        "sys.modules['torch'] = None\n"
        "import numpy as np\n"
        "from spikemesh.lm.inference import EventEngine, generate\n"
        "from spikemesh.lm.model import ModelConfig\n"
        "config = ModelConfig(d_model=32, d_ff=4)\n"
        "tensors = {name: np.ones(shape, np.float32) for name, shape in config.layout.compact_shapes.items()}\n"
        "assert len(generate(EventEngine(config, tensors), b'a', num_bytes=3, temperature=0)) == 3\n"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=HANG_S, check=False)
    assert result.returncode == 0, result.stderr
