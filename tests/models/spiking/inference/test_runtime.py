"""Tests that the runtime matches the torch model, with and without quantization."""

from __future__ import annotations

import argparse
import mmap
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from spikemesh.errors import InvalidData
from spikemesh.kernels import native
from spikemesh.lm.presets import load_preset
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.lm.train import TrainConfig, evaluate_loss
from spikemesh.lm.train.step import Batch, TrainingStep
from spikemesh.models.spiking.inference import Runtime, sample, score_documents
from spikemesh.models.spiking.layers.connectivity import COPY_WINDOW
from spikemesh.models.spiking.layers.copy_head import CopyHead
from spikemesh.models.spiking.model import ModelConfig, ModelWeights, SpikingLM, initialize
from spikemesh.models.spiking.model.layout import EMBEDDING
from spikemesh.models.spiking.model.quantization import QuantizedTensor, WeightFormat
from spikemesh.models.spiking.model.runtime_file import build_runtime_file
from spikemesh.models.spiking.size import estimate_session_bytes
from testbed.runtime.handmade import TOKENIZER, WITH_MERGES, make_constant_model
from testbed.runtime.reference import (
    assert_runtime_matches_torch,
    make_random_weights,
)
from tests.kernels.implementations import COMPILED, using
from tests.lm.train.reference import on_device

TEXT = np.frombuffer(Path(argparse.__file__).read_bytes(), np.uint8)

FORMATS: tuple[WeightFormat, ...] = ("float", "int8", "int4")

FULL = {"d_memory": 60, "embedding_divisor": 2, **WITH_MERGES}
PURE_LIF = {"max_event": 1, "gate": False, "norm": False, "copy_length": 0}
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
    "long-contexts": {"conv_size": 32, "copy_length": 255},
    "narrow-embedding": {"embedding_divisor": 3},
    "dense-odd-sizes": {"density": 1.0, "d_model": 157, "d_ff": 139, "d_memory": 97},
    "sparsest": {"density": 0.03125, "d_model": 96, "d_ff": 32, "d_memory": 32},
}


def make_config(**changes: Any) -> ModelConfig:
    small = {"d_model": 48, "d_ff": 68, "num_layers": 2, "shuffle_seed": 7}
    return ModelConfig(**small | changes)


@pytest.fixture(params=["pure-lif", "full"])
def weights(request: pytest.FixtureRequest) -> ModelWeights:
    return make_random_weights(make_config(**VARIANTS[request.param]))


@pytest.mark.parametrize("weight_format", FORMATS)
@pytest.mark.parametrize("variant", VARIANTS)
def test_events_and_logits_match_torch(variant: str, weight_format: WeightFormat) -> None:
    config = make_config(**VARIANTS[variant])
    levels = assert_runtime_matches_torch(make_random_weights(config).quantize(weight_format), TEXT[150:200].tobytes())
    assert all(0.02 < np.mean(population > 0) < 0.8 for population in levels.values())
    assert max(population.max() for population in levels.values()) >= min(config.max_event, 8)


@pytest.mark.parametrize("weight_format", FORMATS)
@pytest.mark.parametrize("variant", VARIANTS)
def test_instruction_sets_are_bit_identical(variant: str, weight_format: WeightFormat) -> None:
    runtime = Runtime(make_random_weights(make_config(**VARIANTS[variant])), weight_format=weight_format)
    results = set()
    for name in COMPILED:
        with using(name):
            session = runtime.new_session()
        logits = b"".join(session.step(byte).tobytes() for byte in TEXT[:100].tobytes())
        results.add((logits, session.score(TEXT[100:110]), bytes(sample(session, b" ti", num_bytes=20))))
    assert len(results) == 1


def test_long_text_matches_torch() -> None:
    """The text spans several chunks of the torch copy head."""
    assert_runtime_matches_torch(make_random_weights(make_config(num_layers=1, **FULL)), TEXT[:700].tobytes())


def test_copy_head_forgets_text_beyond_its_window() -> None:
    weights = make_random_weights(make_config(num_layers=1))
    weights.tensors["head.w_out.weight"][:] = 0  # Only the copy head is left in the logits.
    weights.tensors["copy_head.decay_logit"][:] = 12  # The oldest match counts nearly as much as the latest.
    length = 200
    text = TEXT[: COPY_WINDOW + length].tolist()
    session = Runtime(weights).new_session()
    session.feed(text[:-length])
    logits = np.stack([session.step(byte) for byte in text[-length:]])

    head = CopyHead(weights.config.copy_length)
    head.load_state_dict({name: torch.tensor(weights.tensors[f"copy_head.{name}"]) for name in head.state_dict()})
    expected = (
        head(torch.zeros(length, 1, weights.config.vocab_size), torch.tensor(text).unsqueeze(1))[:, 0].detach().numpy()
    )
    np.testing.assert_allclose(logits, expected, atol=1e-4)
    assert expected.max() > 0.5


@pytest.mark.parametrize("weight_format", ["int8", "int4"])
def test_extreme_integers_do_not_overflow(weight_format: WeightFormat) -> None:
    """Every neuron sends the largest event, and every weight is -128 or -8, which only a hostile file contains."""
    config = make_config(num_layers=1, d_model=300, density=1.0, max_event=127)
    weights = make_random_weights(config).quantize(weight_format)
    for name, matrix in config.layout.matrices.items():
        values = weights.arrays[name]
        values[:] = -128 if values.dtype == np.int8 else 0x88
        weights.arrays[f"{matrix.source}.threshold"][:] = -1e6
    levels = assert_runtime_matches_torch(weights, b"ab")
    assert all((population == 127).all() for population in levels.values())


@pytest.mark.long
def test_417_blocks_match_torch() -> None:
    config = make_config(num_layers=417, d_model=16, d_ff=16, max_event=1)
    assert len(assert_runtime_matches_torch(make_random_weights(config), b"def")) == 835


def test_widest_hidden_layer_matches_torch() -> None:
    """It has more neurons than 16 bits can index."""
    config = make_config(num_layers=1, d_model=32, d_ff=1 << 16, density=0.03125, d_memory=1 << 14)
    assert_runtime_matches_torch(make_random_weights(config), b"def")


@pytest.mark.parametrize("name", ["w_in.weight", "w_memory.weight", "memory.bias"])
def test_saturated_gates_match_torch(name: str) -> None:
    weights = make_random_weights(make_config(d_memory=60))
    weights.tensors[f"blocks.0.{name}"][:] *= 1000
    assert_runtime_matches_torch(weights, TEXT[:20].tobytes())


def test_nan_in_the_memory_silences_only_its_neurons() -> None:
    config = make_config(num_layers=1, d_memory=60)
    weights = make_random_weights(config)
    weights.arrays["blocks.0.input.threshold"][:] = -1e6  # All neurons send their largest event.
    weights.arrays["blocks.0.w_memory.weight"][0, :2, 0] = 3e38, -3e38  # These products overflow, and their sum is NaN.
    session = Runtime(weights).new_session()
    assert np.isfinite(session.feed(TEXT[:5])).all()
    events = session.get_events()["blocks.0.hidden"]
    assert events[: config.d_ff].any()
    assert not events[config.d_ff :].any()


@pytest.fixture(params=["pure-lif", "full"])
def trained(request: pytest.FixtureRequest) -> SpikingLM:
    """Train a tiny model briefly."""
    torch.set_num_threads(1)
    config = make_config(**VARIANTS[request.param])
    tokens = config.tokenizer.encode(TEXT.tobytes())
    model = initialize(config, tokens[: 16 * 64].reshape(16, 64), seed=0)
    train_config = TrainConfig(warmup_steps=2, batch_size=8, seq_len=48)
    step = TrainingStep(on_device(model), train_config)
    rng = np.random.default_rng(0)
    for lr in train_config.iter_lrs(40):
        starts = rng.integers(0, len(tokens) - 50, train_config.batch_size)
        sequences = tokens[starts[:, None] + np.arange(train_config.seq_len + 1)]
        step.run(Batch(torch.from_numpy(sequences)), lr)
    return model


def test_end_of_text_token_makes_the_copy_head_forget_as_in_torch() -> None:
    weights = make_random_weights(make_config(num_layers=1, **FULL))
    weights.tensors["head.w_out.weight"][:] = 0  # Only the copy head is left in the logits.
    tokens = [*TOKENIZER.encode("a time a time"), END_OF_TEXT, *TOKENIZER.encode("a name a")]
    session = Runtime(weights).new_session()
    logits = np.stack([session.step(token) for token in tokens])
    expected, _ = SpikingLM.from_weights(weights)(torch.tensor([tokens]))
    np.testing.assert_allclose(logits, expected[0].detach().numpy(), atol=1e-4)
    assert np.count_nonzero(logits[-1]) == len(set(TOKENIZER.encode("a name a")))


@pytest.mark.parametrize("logit", [0, 1e9, -1e30])
def test_equal_logits_give_the_loss_of_guessing_however_large_they_are(logit: float) -> None:
    """A guest's update must not get a good loss from a rounding error."""
    score = score_documents(Runtime(make_constant_model(TOKENIZER, np.full(len(TOKENIZER), logit))), [b"a time"])
    assert (score.num_tokens, score.num_bytes) == (2, 6)
    assert score.total_nats == pytest.approx(2 * np.log(len(TOKENIZER)))


def test_loss_is_nan_if_the_logit_of_any_token_is() -> None:
    weights = make_random_weights(make_config(num_layers=1, **WITH_MERGES))
    weights.arrays["head.input.threshold"][:] = -1e6  # All neurons send their largest event.
    weights.arrays["head.w_out.weight"][0, :2, -1] = 3e38, -3e38  # These products overflow, and their sum is NaN.
    assert np.isnan(score_documents(Runtime(weights), [b"a"]).total_nats)


@pytest.mark.long
def test_loss_matches_torch_and_quantization_costs_little(trained: SpikingLM) -> None:
    tokenizer = trained.config.tokenizer
    documents = [TEXT[start : start + 64].tobytes() for start in range(10_000, 10_000 + 40 * 64, 64)]
    sequences = [np.array([[END_OF_TEXT, *tokenizer.encode(document)]]) for document in documents]
    expected = np.mean([evaluate_loss(on_device(trained), sequence) for sequence in sequences])
    losses = []
    for weight_format in FORMATS:
        runtime = Runtime(trained.to_weights(), weight_format=weight_format)
        score = score_documents(runtime, documents)
        losses.append(score.total_nats / score.num_bytes)
    assert expected < 3.2, "the model must be trained"
    for loss, tolerance in zip(losses, (1e-3, 0.02, 0.2), strict=True):
        assert loss == pytest.approx(expected, abs=tolerance)
    assert len(set(losses)) == 3


@pytest.mark.parametrize("weight_format", ["int8", "int4"])
def test_weights_are_quantized_only_once(weights: ModelWeights, weight_format: WeightFormat) -> None:
    expected = Runtime(weights, weight_format=weight_format).new_session().feed(TEXT[:4])
    for requested in FORMATS:
        session = Runtime(weights.quantize(weight_format), weight_format=requested).new_session()
        assert np.array_equal(session.feed(TEXT[:4]), expected)


def test_reset_forgets_the_text(weights: ModelWeights) -> None:
    runtime = Runtime(weights)
    fresh = runtime.new_session()
    used = runtime.new_session()
    used.feed([*TEXT[:300].tolist(), 0xE6], generated=True)
    used.reset()
    assert used.statistics == fresh.statistics
    for byte in TEXT[:50].tobytes():
        assert np.array_equal(used.step(byte), fresh.step(byte))
    assert used.rates() == fresh.rates()


def test_statistics_count_the_weights_that_events_reach(weights: ModelWeights) -> None:
    session = Runtime(weights).new_session()
    session.step(END_OF_TEXT)
    events = session.get_events()
    matrices = weights.config.layout.matrices.values()
    expected = sum(np.count_nonzero(events[matrix.source]) * matrix.fan_out for matrix in matrices)
    assert session.statistics.num_steps == 1
    assert session.statistics.num_synaptic_operations == expected > 0
    assert session.statistics.num_weight_bytes == 4 * expected


@pytest.mark.parametrize("preset", ["tiny", "nano", "storybook"])
def test_memory_matches_its_estimate(preset: str) -> None:
    config = load_preset(preset).model
    weights = ModelWeights.from_flat(config, np.ones(config.layout.num_parameters, np.float32))
    statistics = Runtime(weights).new_session().statistics
    assert statistics.num_memory_bytes == pytest.approx(estimate_session_bytes(config), rel=0.1)


def test_sessions_in_threads_are_independent(weights: ModelWeights) -> None:
    runtime = Runtime(weights)
    seeds = range(8)

    def write(seed: int) -> bytes:
        return bytes(sample(runtime, b"class ", num_bytes=150, temperature=1.0, seed=seed))

    expected = [write(seed) for seed in seeds]
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(write, seeds)) == expected


def test_second_thread_cannot_use_a_busy_session(weights: ModelWeights) -> None:
    """This also shows that scoring releases the GIL."""
    session = Runtime(weights).new_session()
    with ThreadPoolExecutor(1) as pool, pytest.raises(RuntimeError, match="another thread"):
        for _ in range(1000):
            scoring = pool.submit(session.score, TEXT[:2000])
            while not scoring.done():
                session.reset()
    session.reset()


def test_session_takes_only_files_that_cannot_change(weights: ModelWeights, tmp_path: Path) -> None:
    data = build_runtime_file(weights, "float")
    writable = mmap.mmap(-1, len(data))
    writable[:] = data
    for file in (bytearray(data), memoryview(bytearray(data)).toreadonly(), writable):
        with pytest.raises(ValueError, match="read-only"):
            native.Session(file)
    with pytest.raises(ValueError, match="truncated"):
        native.Session(data[:-1])

    (tmp_path / "model").write_bytes(data)
    with (tmp_path / "model").open("rb") as opened:
        mapping = mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ)
    session = native.Session(mapping)
    with pytest.raises(BufferError):
        mapping.close()
    with pytest.raises(ValueError, match="all logits"):
        session.feed(np.zeros(1, np.uint16), False, np.empty(256, np.float32))
    del session
    mapping.close()


def test_invalid_tensors_are_rejected(weights: ModelWeights) -> None:
    vector = "head.input.threshold"
    matrix = "blocks.0.w_in.weight"
    tensors = dict(weights.tensors)
    bad = tensors[vector].copy()
    bad[3] = np.nan
    integers = dict(weights.quantize("int4").tensors)
    quantized = integers[matrix]
    broken = [
        {name: array for name, array in tensors.items() if name != EMBEDDING},
        tensors | {"extra": bad},
        tensors | {vector: bad},
        tensors | {vector: bad[:-1]},
        tensors | {matrix: weights.to_dense()[matrix]},
        tensors | {matrix: tensors[matrix].astype(np.float64)},
        integers | {matrix: replace(quantized, values=quantized.values[..., :-1])},
        integers | {matrix: replace(quantized, scale=quantized.scale[:-1])},
        integers | {matrix: replace(quantized, scale=quantized.scale + np.float32("inf"))},
        tensors | {vector: QuantizedTensor(np.ones(len(bad), np.int8), np.ones_like(bad))},
    ]
    for case in broken:
        with pytest.raises(InvalidData):
            Runtime(ModelWeights(weights.config, case))


def test_invalid_tokens_are_rejected(weights: ModelWeights) -> None:
    runtime = Runtime(weights)
    for bad in (weights.config.vocab_size, -1, 1 << 16):
        with pytest.raises(ValueError):
            runtime.new_session().step(bad)
    for text in ([], b"bytes are not tokens"):
        with pytest.raises(ValueError):
            runtime.new_session().feed(text)
