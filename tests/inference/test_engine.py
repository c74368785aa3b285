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
from spikemesh.inference import EventEngine, generate, score_documents
from spikemesh.inference.engine import Tensors, WeightFormat
from spikemesh.inference.sampling import sample_token
from spikemesh.models import FAMILIES, ClassicConfig, SpikingLM, initialize, measure_spike_rates, to_dense_tensors
from spikemesh.models.burst import BurstConfig
from spikemesh.models.config import ModelConfig
from spikemesh.models.quantization import QuantizedTensor, dequantize_tensor, quantize_tensor
from spikemesh.models.weights import compact_tensor, expand_tensor
from spikemesh.snn import MaskedLinear
from spikemesh.train import AdamW, TrainConfig, evaluate_loss, train_step
from tests.hang import HANG_S

TEXT = np.frombuffer(Path(argparse.__file__).read_bytes(), np.uint8)

FORMATS: tuple[WeightFormat, ...] = ("float", "int8", "int4")

classic_configs = st.builds(
    ClassicConfig,
    d_model=st.integers(1, 24),
    d_ff=st.integers(1, 40),
    num_layers=st.integers(1, 3),
    conv_size=st.integers(1, 5),
    num_axon_delays=st.integers(1, 5),
    density=st.sampled_from([0.1, 0.5, 1.0]),
    mask_seed=st.integers(0, 1000),
)
burst_configs = st.builds(
    BurstConfig,
    d_model=st.integers(17, 24),
    d_ff=st.integers(1, 40),
    num_layers=st.integers(1, 3),
    conv_size=st.integers(3, 5),
    num_axon_delays=st.integers(1, 5),
    density=st.sampled_from([0.1, 0.5, 1.0]),
    ngram_order=st.integers(1, 3),
    ngram_rows=st.integers(1, 100),
    word_embedding=st.booleans(),
    ngram_dim=st.integers(1, 9),
    column_embedding=st.booleans(),
    copy_length=st.just(0),
    leaky_readout=st.booleans(),
    fast_weight_heads=st.sampled_from([0, 1, 3]),
    mask_seed=st.integers(0, 1000),
)
block_configs = st.builds(
    lambda config, groups: config.replace(
        block_sparse=True, density=1 / groups, d_model=config.d_model * groups, d_ff=config.d_ff * groups
    ),
    st.one_of(classic_configs, burst_configs),
    st.sampled_from([1, 2, 8]),
)


def make_exact_model(config: ModelConfig) -> SpikingLM:
    """Build a model whose sums are exact in float32 in any order: weights are multiples of 1/8 and beta is 1/2."""
    rng = np.random.default_rng(config.graph.mask_seed)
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
        for module in model.modules():
            if isinstance(module, MaskedLinear):
                module.weight.mul_(module.mask)
    return model


def run_engine(engine: EventEngine, tokens: npt.NDArray[np.int64]) -> tuple[npt.NDArray[np.float32], dict[str, float]]:
    """Return the engine's logits [B, L, 256] and spike rates."""
    session = engine.new_session(len(tokens))
    return np.stack([session.step(token).copy() for token in tokens.T], axis=1), session.rates()


@settings(max_examples=35, deadline=None)
@given(st.one_of(classic_configs, burst_configs, block_configs), st.sampled_from([1, 2, 9, 33]))
def test_spikes_and_logits_match_torch_exactly(config: ModelConfig, num_texts: int) -> None:
    model = make_exact_model(config)
    tokens = np.random.default_rng(1).integers(0, 256, (num_texts, 7))
    with torch.no_grad():
        expected, _ = model(torch.from_numpy(tokens))
    logits, rates = run_engine(EventEngine(config, to_dense_tensors(model)), tokens)
    assert np.array_equal(logits, expected.numpy())
    assert rates == pytest.approx(measure_spike_rates(model, torch.from_numpy(tokens)), rel=1e-5)


@pytest.mark.parametrize("num_texts", [2, 9])
def test_copy_head_matches_torch(num_texts: int) -> None:
    """The text spans several chunks of the torch copy head and several calls of the model."""
    config = BurstConfig(d_model=24, d_ff=40, density=0.3, ngram_rows=50, ngram_dim=12, column_embedding=True)
    model = make_exact_model(config)
    tokens = TEXT[: num_texts * 600].reshape(num_texts, 600).astype(np.int64)
    parts, state = [], None
    with torch.no_grad():
        for part in torch.from_numpy(tokens).split([1, 299, 300], dim=1):
            logits, state = model(part, state)
            parts.append(logits.numpy())
        without_copy_head = EventEngine(config, to_dense_tensors(model) | {"recall.gain": np.zeros(1, np.float32)})
    logits, _ = run_engine(EventEngine(config, to_dense_tensors(model)), tokens)
    np.testing.assert_allclose(logits, np.concatenate(parts, 1), rtol=1e-5, atol=1e-4)
    assert np.abs(logits - run_engine(without_copy_head, tokens)[0]).max() > 1


@pytest.fixture(scope="module", params=[*FAMILIES, "memory", "blocks"])
def trained(request: pytest.FixtureRequest) -> SpikingLM:
    """Train a tiny model briefly, so that its weights, betas and thresholds are arbitrary floats."""
    torch.set_num_threads(1)
    shape = {"d_model": 48, "d_ff": 64, "num_layers": 2, "density": 0.25}
    config = (
        FAMILIES[request.param](**shape) if request.param in FAMILIES else BurstConfig(**shape, fast_weight_heads=1)
    )
    config = config.replace(block_sparse=request.param == "blocks")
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
    engine = EventEngine(trained.config, to_dense_tensors(trained))
    sequences = TEXT[20_000 : 20_000 + 40 * 100].reshape(40, 100).astype(np.int64)
    with torch.no_grad():
        expected = trained(torch.from_numpy(sequences))[0].numpy()
    logits, _ = run_engine(engine, sequences)
    assert np.array_equal(logits.argmax(2), expected.argmax(2))
    assert len(set(logits.argmax(2).flat)) > 5
    assert np.median(np.abs(logits - expected)) < 1e-5
    for sequence, num_bytes in zip(sequences, (1000, *[30] * 9), strict=False):
        prompt = bytes(sequence.tolist())
        text = generate(engine, prompt, num_bytes=num_bytes, temperature=0.0)
        assert text == generate(trained, prompt, num_bytes=num_bytes, temperature=0.0)


def test_sampled_text_matches_torch_for_same_seed(trained: SpikingLM) -> None:
    engine = EventEngine(trained.config, to_dense_tensors(trained))
    text = generate(engine, b"", num_bytes=200, temperature=0.8, seed=4)
    assert text == generate(trained, b"", num_bytes=200, temperature=0.8, seed=4)
    assert text != generate(engine, b"", num_bytes=200, temperature=0.8, seed=5)


def test_loss_matches_torch_and_quantization_costs_little(trained: SpikingLM) -> None:
    sequences = TEXT[10_000 : 10_000 + 40 * 65].reshape(40, 65).astype(np.int64)
    sequences[:, 0] = ord("\n")  # Scoring predicts a document's first byte from a newline.
    documents = [bytes(sequence[1:].tolist()) for sequence in sequences]
    expected = evaluate_loss(trained, sequences)
    losses = []
    for weight_format in FORMATS:
        engine = EventEngine(trained.config, to_dense_tensors(trained), weight_format=weight_format)
        score = score_documents(engine, documents)
        losses.append(score.total_nats / score.num_bytes)
    assert expected < 3.2, "the model must be trained"
    for loss, tolerance in zip(losses, (1e-3, 0.02, 0.2), strict=True):
        assert loss == pytest.approx(expected, abs=tolerance)
    assert len(set(losses)) == 3


def quantize_tensors(config: ModelConfig, dense: Tensors, weight_format: WeightFormat) -> Tensors:
    """Return the read-only tensors that a compact model file would hold."""
    graph = config.graph
    compact = {name: compact_tensor(graph, name, tensor.copy()) for name, tensor in dense.items()}
    stored = {name: quantize_tensor(graph, name, tensor, weight_format) for name, tensor in compact.items()}
    for tensor in stored.values():
        for array in (tensor.values, tensor.scale) if isinstance(tensor, QuantizedTensor) else (tensor,):
            array.flags.writeable = False
    return stored


@pytest.mark.parametrize("weight_format", FORMATS)
def test_all_forms_of_the_tensors_give_identical_logits(trained: SpikingLM, weight_format: WeightFormat) -> None:
    config, dense, text = trained.config, to_dense_tensors(trained), TEXT[:20].tobytes()
    engine = EventEngine(config, dense, weight_format=weight_format)
    stored = quantize_tensors(config, dense, weight_format)
    sessions = [
        engine.new_tracing_session(),
        EventEngine(config, quantize_tensors(config, dense, "float"), weight_format=weight_format).new_session(),
        EventEngine(config, stored).new_session(),
        EventEngine(config, stored, weight_format="float" if weight_format == "float" else "int4").new_session(),
    ]
    expected = engine.new_session().feed(text)
    for session in sessions:
        assert np.array_equal(session.feed(text), expected)


@pytest.mark.parametrize("weight_format", FORMATS)
def test_blocks_and_tables_are_not_copied(weight_format: WeightFormat) -> None:
    config = BurstConfig(d_model=512, d_ff=8192, density=0.5, block_sparse=True, ngram_rows=8192, ngram_dim=256)
    graph = config.graph
    tensors = {
        n: quantize_tensor(graph, n, np.ones(s, np.float32), weight_format) for n, s in graph.compact_shapes.items()
    }
    tracemalloc.start()
    engine = EventEngine(config, tensors)
    used = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    assert used < 1e6 < engine.num_bytes / 2


@pytest.mark.parametrize("weight_format", ["float", "int8"])
def test_weights_outside_the_blocks_run_as_lists_of_synapses(weight_format: WeightFormat) -> None:
    config = BurstConfig(d_model=24, d_ff=40, density=0.25, block_sparse=True, ngram_rows=50, ngram_dim=12)
    tensors = to_dense_tensors(make_exact_model(config))
    tensors["head.weight"] = tensors["head.weight"] + np.float32(0.125)
    engines = [
        EventEngine(c, tensors, weight_format=weight_format) for c in (config, config.replace(block_sparse=False))
    ]
    assert np.array_equal(*(engine.new_session().feed(b"def f(") for engine in engines))


def test_quantized_engine_matches_quantized_weights_and_is_smaller(trained: SpikingLM) -> None:
    tensors = to_dense_tensors(trained)
    full = EventEngine(trained.config, tensors)
    full.new_session(32)
    sizes = [full.num_bytes]
    for weight_format, largest in zip(FORMATS[1:], (127, 7), strict=True):
        stored = quantize_tensors(trained.config, tensors, weight_format)
        quantized = {name: dequantize_tensor(trained.graph, name, tensor) for name, tensor in stored.items()}
        for name in trained.graph.projections.keys() & trained.graph.fan_ins.keys():  # masks use absmax scaling
            scale = np.abs(tensors[name]).max(axis=1, keepdims=True) / largest
            expected = np.rint(tensors[name] / scale) * scale
            assert np.array_equal(expand_tensor(trained.graph, name, quantized[name]), expected)
        engine = EventEngine(trained.config, tensors, weight_format=weight_format)
        text = generate(EventEngine(trained.config, quantized), b"def ", num_bytes=50, temperature=0.0)
        assert generate(engine, b"def ", num_bytes=50, temperature=0.0) == text
        engine.new_session(32)
        sizes.append(engine.num_bytes)
    assert sizes == sorted(sizes, reverse=True)


def test_sessions_in_threads_are_independent(trained: SpikingLM) -> None:
    engine = EventEngine(trained.config, to_dense_tensors(trained))
    seeds = range(8)

    def write(seed: int) -> bytes:
        return generate(engine, b"class ", num_bytes=150, temperature=1.0, seed=seed)

    expected = [write(seed) for seed in seeds]
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(write, seeds)) == expected


def test_synapse_count_and_fan_outs(trained: SpikingLM) -> None:
    tensors = to_dense_tensors(trained)
    engine = EventEngine(trained.config, tensors)
    assert engine.num_synapses == sum(np.count_nonzero(tensors[name]) for name in trained.graph.projections)
    fan_outs = engine.fan_outs()
    sizes = {"stream": 48, "hidden": 64, "memory": 32, "output": 48}
    total = sum(fan_outs[name] * sizes[name.rpartition(".")[2]] for name in fan_outs)
    assert total == pytest.approx(engine.num_synapses)
    with pytest.raises(ValueError):
        EventEngine(trained.config, to_dense_tensors(trained)).new_session(0)


@settings(max_examples=20, deadline=None)
@given(st.one_of(classic_configs, burst_configs))
def test_graph_tensor_shapes_match_model(config: ModelConfig) -> None:
    tensors = to_dense_tensors(SpikingLM(config))
    assert config.graph.tensor_shapes == {name: array.shape for name, array in tensors.items()}
    config.graph.validate_tensors(tensors)


def test_invalid_tensors_are_rejected(trained: SpikingLM) -> None:
    tensors = to_dense_tensors(trained)
    bad = tensors["output.threshold"].copy()
    bad[3] = np.nan
    head = quantize_tensors(trained.config, tensors, "int4")["head.weight"]
    broken = [
        {name: array for name, array in tensors.items() if name != trained.graph.embedding_name},
        tensors | {"extra": bad},
        tensors | {"output.threshold": bad},
        tensors | {"output.threshold": bad[:-1]},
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
    engine = EventEngine(trained.config, to_dense_tensors(trained))
    for bad in ([256], [-1], [1, 2], 3, []):
        with pytest.raises(ValueError):
            engine.new_session().step(bad)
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
        "from spikemesh.inference import EventEngine, generate\n"
        "from spikemesh.models import ClassicConfig\n"
        "config = ClassicConfig(d_model=4, d_ff=4)\n"
        "tensors = {name: np.ones(shape, np.float32) for name, shape in config.graph.tensor_shapes.items()}\n"
        "assert len(generate(EventEngine(config, tensors), b'a', num_bytes=3)) == 3\n"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=HANG_S, check=False)
    assert result.returncode == 0, result.stderr
