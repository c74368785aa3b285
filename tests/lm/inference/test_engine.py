"""Tests that the event-driven engine matches the torch model, with and without quantization."""

from __future__ import annotations

import argparse
import subprocess
import sys
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from spikemesh.errors import InvalidData
from spikemesh.lm.inference import EventEngine, generate, score_documents
from spikemesh.lm.inference.sampling import sample_token
from spikemesh.lm.model import ModelConfig, ModelWeights, SpikingLM, initialize, measure_spike_rates
from spikemesh.lm.model.quantization import QuantizedTensor, WeightFormat
from spikemesh.lm.train import AdamW, TrainConfig, evaluate_loss, train_step
from tests.hang import HANG_S
from tests.support.torch_session import generate_in_torch

TEXT = np.frombuffer(Path(argparse.__file__).read_bytes(), np.uint8)

FORMATS: tuple[WeightFormat, ...] = ("float", "int8", "int4")

PURE_LIF = {"bursts": False, "ngram_order": 1, "word_embedding": False, "copy_length": 0}


@st.composite
def configs(draw: st.DrawFn) -> ModelConfig:
    """Draw a model without a copy head, whose exponentials would make the logits inexact."""
    groups = draw(st.sampled_from([1, 2, 8]))
    conv_size = draw(st.integers(1, 5))
    return ModelConfig(
        d_model=groups * draw(st.integers(17, 24)),
        d_ff=groups * draw(st.integers(1, 40)),
        num_layers=draw(st.integers(1, 3)),
        conv_size=conv_size,
        density=1 / groups,
        bursts=draw(st.booleans()),
        ngram_order=draw(st.integers(1, conv_size)),
        ngram_rows=draw(st.integers(1, 100)),
        word_embedding=draw(st.booleans()),
        ngram_dim=draw(st.integers(1, 9)),
        column_embedding=draw(st.booleans()),
        copy_length=0,
        leaky_readout=draw(st.booleans()),
        fast_weight_heads=draw(st.sampled_from([0, 1, 2, 3])),
        shuffle_seed=draw(st.integers(0, 1000)),
    )


def make_exact_model(config: ModelConfig) -> SpikingLM:
    """Build a model whose sums are exact in float32 in any order: weights are multiples of 1/8 and beta is 1/2."""
    rng = np.random.default_rng(config.shuffle_seed)
    model = SpikingLM(config)
    with torch.no_grad():
        for name, values in model.named_parameters():
            if name.startswith("recall."):
                values.fill_(0.6)
                continue
            if "leak" in name:
                values.zero_()
                continue
            low, high, unit = (-2, 12, 4) if "threshold" in name else (-8, 9, 8)
            values.copy_(torch.from_numpy(rng.integers(low, high, tuple(values.shape)) / unit))
    return model


def run_engine(engine: EventEngine, tokens: npt.NDArray[np.int64]) -> npt.NDArray[np.float32]:
    """Return the engine's logits [B, L, 256] for the texts `tokens` [B, L]."""
    logits = []
    for text in tokens.tolist():
        session = engine.new_session()
        logits.append([session.step(token).copy() for token in text])
    return np.array(logits)


@settings(max_examples=35, deadline=None)
@given(configs())
def test_spikes_and_logits_match_torch_exactly(config: ModelConfig) -> None:
    model = make_exact_model(config)
    tokens = np.random.default_rng(1).integers(0, 256, (4, 7))
    with torch.no_grad():
        expected, _ = model(torch.from_numpy(tokens))
    engine = EventEngine(*model.to_weights())
    assert np.array_equal(run_engine(engine, tokens), expected.numpy())
    session = engine.new_session()
    session.feed(bytes(tokens[0].tolist()))
    assert session.rates() == pytest.approx(measure_spike_rates(model, torch.from_numpy(tokens[:1])), rel=1e-5)


def test_copy_head_matches_torch() -> None:
    """The text spans several chunks of the torch copy head and several calls of the model."""
    config = ModelConfig(d_model=24, d_ff=40, density=0.25, ngram_rows=50, ngram_dim=12, column_embedding=True)
    model = make_exact_model(config)
    tokens = TEXT[:1200].reshape(2, 600).astype(np.int64)
    parts, state = [], None
    with torch.no_grad():
        for part in torch.from_numpy(tokens).split([1, 299, 300], dim=1):
            logits, state = model(part, state)
            parts.append(logits.numpy())
    tensors = model.to_weights().tensors
    without_copy_head = EventEngine(config, {**tensors, "recall.gain": np.zeros(1, np.float32)})
    logits = run_engine(EventEngine(config, tensors), tokens)
    np.testing.assert_allclose(logits, np.concatenate(parts, 1), rtol=1e-5, atol=1e-4)
    assert np.abs(logits - run_engine(without_copy_head, tokens)).max() > 1


@pytest.fixture(scope="module", params=[PURE_LIF, {"fast_weight_heads": 1}], ids=["pure-lif", "full"])
def trained(request: pytest.FixtureRequest) -> SpikingLM:
    """Train a tiny model briefly, so that its weights, betas and thresholds are arbitrary floats."""
    torch.set_num_threads(1)
    config = ModelConfig(d_model=48, d_ff=64, num_layers=2, density=0.25, **request.param)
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


def test_greedy_text_matches_torch(trained: SpikingLM) -> None:
    engine = EventEngine(*trained.to_weights())
    sequences = TEXT[20_000 : 20_000 + 40 * 100].reshape(40, 100).astype(np.int64)
    with torch.no_grad():
        expected = trained(torch.from_numpy(sequences))[0].numpy()
    logits = run_engine(engine, sequences)
    assert np.array_equal(logits.argmax(2), expected.argmax(2))
    assert len(set(logits.argmax(2).flat)) > 5
    assert np.median(np.abs(logits - expected)) < 1e-5
    for sequence, num_bytes in zip(sequences, (1000, *[30] * 9), strict=False):
        prompt = bytes(sequence.tolist())
        text = generate(engine, prompt, num_bytes=num_bytes, temperature=0.0)
        assert text == generate_in_torch(trained, prompt, num_bytes=num_bytes, temperature=0.0)


def test_sampled_text_matches_torch_for_same_seed(trained: SpikingLM) -> None:
    engine = EventEngine(*trained.to_weights())
    text = generate(engine, b"", num_bytes=200, temperature=0.8, seed=4)
    assert text == generate_in_torch(trained, b"", num_bytes=200, temperature=0.8, seed=4)
    assert text != generate(engine, b"", num_bytes=200, temperature=0.8, seed=5)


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
def test_all_forms_of_the_tensors_give_identical_logits(trained: SpikingLM, weight_format: WeightFormat) -> None:
    text = TEXT[:20].tobytes()
    engine = EventEngine(*trained.to_weights(), weight_format=weight_format)
    stored = quantize_read_only(trained.to_weights(), weight_format)
    sessions = [
        engine.new_tracing_session(),
        EventEngine(*stored).new_session(),
        EventEngine(*stored, weight_format="float" if weight_format == "float" else "int4").new_session(),
    ]
    expected = engine.new_session().feed(text)
    for session in sessions:
        assert np.array_equal(session.feed(text), expected)


@pytest.mark.parametrize("weight_format", FORMATS)
def test_blocks_and_tables_are_not_copied(weight_format: WeightFormat) -> None:
    """In every format, the blocks of one projection or the rows of one table would take at least 1 MB."""
    config = ModelConfig(d_model=512, d_ff=8192, density=0.5, ngram_rows=8192, ngram_dim=256)
    weights = ModelWeights.from_flat(config, np.ones(config.layout.num_parameters, np.float32)).quantize(weight_format)
    tracemalloc.start()
    engine = EventEngine(*weights)
    used = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    assert used < 1e6
    assert np.isfinite(engine.new_session().feed(b"a")).all()


def test_weights_outside_the_blocks_are_used() -> None:
    config = ModelConfig(d_model=24, d_ff=40, density=0.25, ngram_rows=50, ngram_dim=12, copy_length=0)
    weights = make_exact_model(config).to_weights()
    dense = weights.to_dense()
    dense["head.weight"] = dense["head.weight"] + np.float32(0.125)
    merged = ModelWeights.from_dense(config, dense)
    tokens = TEXT[None, :7].astype(np.int64)
    with torch.no_grad():
        expected, _ = SpikingLM.from_weights(merged)(torch.from_numpy(tokens))
    assert np.array_equal(run_engine(EventEngine(*merged), tokens), expected.numpy())
    assert not np.array_equal(run_engine(EventEngine(*weights), tokens), expected.numpy())


@pytest.mark.parametrize("weight_format", FORMATS[1:])
def test_quantized_engine_matches_dequantized_weights(trained: SpikingLM, weight_format: WeightFormat) -> None:
    dequantized = trained.to_weights().quantize(weight_format).quantize("float")
    engine = EventEngine(*trained.to_weights(), weight_format=weight_format)
    text = generate(EventEngine(*dequantized), b"def ", num_bytes=50, temperature=0.0)
    assert generate(engine, b"def ", num_bytes=50, temperature=0.0) == text


def test_sessions_in_threads_are_independent(trained: SpikingLM) -> None:
    engine = EventEngine(*trained.to_weights())
    seeds = range(8)

    def write(seed: int) -> bytes:
        return generate(engine, b"class ", num_bytes=150, temperature=1.0, seed=seed)

    expected = [write(seed) for seed in seeds]
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(write, seeds)) == expected


@settings(max_examples=20, deadline=None)
@given(configs())
def test_graph_tensor_shapes_match_model(config: ModelConfig) -> None:
    shapes = {name: tuple(parameter.shape) for name, parameter in SpikingLM(config).named_parameters()}
    assert config.layout.compact_shapes == shapes


def test_invalid_tensors_are_rejected(trained: SpikingLM) -> None:
    weights = trained.to_weights()
    tensors = dict(weights.tensors)
    bad = tensors["output.threshold"].copy()
    bad[3] = np.nan
    head = weights.quantize("int4").tensors["head.weight"]
    broken = [
        {name: array for name, array in tensors.items() if name != "embedding"},
        tensors | {"extra": bad},
        tensors | {"output.threshold": bad},
        tensors | {"output.threshold": bad[:-1]},
        tensors | {"head.weight": weights.to_dense()["head.weight"]},
        tensors | {"head.weight": tensors["head.weight"].astype(np.float64)},
        tensors | {"head.weight": replace(head, values=head.values[..., :-1])},
        tensors | {"head.weight": replace(head, scale=head.scale[:-1])},
        tensors | {"head.weight": replace(head, scale=head.scale + np.float32("inf"))},
        tensors | {"output.threshold": QuantizedTensor(np.ones(len(bad), np.int8), np.ones_like(bad))},
    ]
    for case in broken:
        with pytest.raises(InvalidData):
            EventEngine(trained.config, case)


def test_invalid_tokens_are_rejected(trained: SpikingLM) -> None:
    engine = EventEngine(*trained.to_weights())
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
