"""Tests for calibrating firing thresholds to target rates."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from spikemesh.models import ClassicConfig, SpikingLM, measure_spike_rates, model_from_flat_tensors
from spikemesh.outer import Layout
from spikemesh.snn import LIF
from spikemesh.train import average_rates, calibrate, take_calibration_tokens
from spikemesh.train.data.documents import Bytes

POPULATIONS = ["blocks.0.stream", "blocks.0.hidden", "output"]
TOLERANCE = 5e-3


@pytest.fixture(scope="module")
def model(config: ClassicConfig, initial_weights: Mapping[str, npt.NDArray[Any]]) -> SpikingLM:
    torch.set_num_threads(1)
    return model_from_flat_tensors(config, initial_weights)


@pytest.fixture(scope="module")
def tokens(text: Bytes) -> Tensor:
    return take_calibration_tokens(text, num_sequences=32, seq_len=64)


def get_populations(model: SpikingLM) -> dict[str, LIF]:
    return {name: module for name, module in model.named_modules() if isinstance(module, LIF)}


def dump_state(model: SpikingLM) -> dict[str, bytes]:
    return {name: values.numpy().tobytes() for name, values in model.state_dict().items()}


def scale_threshold(threshold: Tensor, factor: float) -> Tensor:
    return torch.tensor([t * factor if t > 0 else t / factor for t in threshold.tolist()])


def with_factors(model: SpikingLM, *factors: float) -> SpikingLM:
    """Return a copy of `model` with each population's thresholds scaled by its factor."""
    modified = copy.deepcopy(model)
    with torch.no_grad():
        for neurons, factor in zip(get_populations(modified).values(), factors, strict=True):
            neurons.threshold.copy_(scale_threshold(neurons.threshold, factor))
    return modified


def perturb(model: SpikingLM, seed: int) -> SpikingLM:
    modified, layout = copy.deepcopy(model), Layout.from_model(model)
    weights = layout.flatten(model)
    layout.unflatten_(
        modified, weights + 0.2 * np.random.default_rng(seed).standard_normal(len(weights)).astype(np.float32)
    )
    return modified


rate_factor = st.floats(0.75, 1.3)


@settings(max_examples=12)
@given(rate_factors=st.tuples(rate_factor, rate_factor, rate_factor))
def test_every_population_reaches_its_target(model: SpikingLM, tokens: Tensor, rate_factors: tuple[float, ...]) -> None:
    before, modified = measure_spike_rates(model, tokens), copy.deepcopy(model)
    target = {name: factor * before[name] for name, factor in zip(POPULATIONS, rate_factors, strict=True)}
    report = calibrate(modified, target, tokens)
    actual = measure_spike_rates(modified, tokens)
    assert [result.name for result in report.populations] == list(actual) == POPULATIONS, "results are in forward order"
    assert report.unconverged == ()
    for result in report.populations:
        assert abs(actual[result.name] - target[result.name]) <= 1.01 * TOLERANCE * target[result.name]
        assert result.rate_after == pytest.approx(actual[result.name], rel=1e-5)
        assert (result.target_rate, result.rate_before) == (target[result.name], before[result.name])
        assert result.factor > 0
    assert report.max_error_after <= TOLERANCE and report.tolerance == TOLERANCE
    assert not any(module._forward_pre_hooks for module in modified.modules()), "hooks must be removed"


def test_merged_model_reaches_mean_rate_of_parents(model: SpikingLM, tokens: Tensor) -> None:
    parents = [perturb(model, 1), perturb(model, 2)]
    merged, layout = copy.deepcopy(model), Layout.from_model(model)
    layout.unflatten_(merged, sum(layout.flatten(parent) for parent in parents) / np.float32(2))
    target = average_rates([measure_spike_rates(parent, tokens) for parent in parents])
    report = calibrate(merged, target, tokens)
    assert report.max_error_before > 0.02 and report.max_error_after <= TOLERANCE
    for name, actual in measure_spike_rates(merged, tokens).items():
        assert actual == pytest.approx(target[name], rel=1.01 * TOLERANCE)


def test_only_thresholds_change_by_one_factor_per_population(model: SpikingLM, tokens: Tensor) -> None:
    modified = copy.deepcopy(model)
    report = calibrate(modified, {"blocks.0.stream": 0.15, "blocks.0.hidden": 0.25, "output": 0.12}, tokens)
    before, after = dump_state(model), dump_state(modified)
    assert {name for name in before if before[name] != after[name]} == {f"{name}.threshold" for name in POPULATIONS}
    for result in report.populations:
        before_, after_ = (get_populations(m)[result.name].threshold for m in (model, modified))
        assert torch.allclose(after_, scale_threshold(before_, result.factor), rtol=1e-6, atol=0)
        assert bool(((after_ > before_) == (result.factor > 1)).all()), "all thresholds move in the same direction"


def test_populations_are_calibrated_in_forward_order(model: SpikingLM, tokens: Tensor) -> None:
    """Once the earlier populations are corrected, each one needs exactly the inverse of its own factor."""
    factors = (0.7, 1.6, 0.8)
    report = calibrate(with_factors(model, *factors), measure_spike_rates(model, tokens), tokens, tolerance=1e-4)
    for result, factor in zip(report.populations, factors, strict=True):
        assert result.factor * factor == pytest.approx(1, abs=2e-3), result


def test_calibration_is_idempotent(model: SpikingLM, tokens: Tensor) -> None:
    target = {"blocks.0.stream": 0.15, "blocks.0.hidden": 0.25, "output": 0.12}
    modified = copy.deepcopy(model)
    calibrate(modified, target, tokens)
    first_state = dump_state(modified)
    second_report = calibrate(modified, target, tokens)
    assert dump_state(modified) == first_state and [result.factor for result in second_report.populations] == [
        1.0,
        1.0,
        1.0,
    ]


def test_calibration_is_deterministic(model: SpikingLM, tokens: Tensor) -> None:
    target = {"blocks.0.stream": 0.15, "blocks.0.hidden": 0.25, "output": 0.1}
    first, second = copy.deepcopy(model), copy.deepcopy(model)
    assert calibrate(first, target, tokens) == calibrate(second, target, tokens)
    assert dump_state(first) == dump_state(second) != dump_state(model)


def test_unreachable_target_is_reported_and_leaves_thresholds(model: SpikingLM, tokens: Tensor) -> None:
    silent = copy.deepcopy(model)
    hidden = silent.get_parameter("blocks.0.hidden.threshold")
    with torch.no_grad():
        silent.get_parameter("blocks.0.w_in.weight").zero_()
        hidden.abs_()
    before, rate = hidden.clone(), measure_spike_rates(silent, tokens)["output"]
    report = calibrate(silent, {"blocks.0.stream": 0.1, "blocks.0.hidden": 0.2, "output": rate}, tokens)
    assert report.unconverged == ("blocks.0.hidden",)
    assert torch.equal(hidden, before)
    result = report.populations[1]
    assert (result.rate_before, result.rate_after, result.factor) == (0.0, 0.0, 1.0)
    saturated_report = calibrate(copy.deepcopy(model), dict.fromkeys(POPULATIONS, 1.0), tokens)
    assert saturated_report.unconverged == tuple(POPULATIONS)
    assert [result.factor for result in saturated_report.populations] == [1.0, 1.0, 1.0]


def test_discontinuous_rate_stops_on_closer_side(config: ClassicConfig) -> None:
    """With one token, the rate of 48 neurons is a multiple of 1/48, and the target lies between two multiples."""
    model = SpikingLM(config)
    with torch.no_grad():
        model.embedding.copy_(torch.linspace(0.5, 1.5, config.d_model))
        model.delay_mix[0] = 1
    target_rates = dict.fromkeys(POPULATIONS, 0.0) | {"blocks.0.stream": 10.3 / 48}
    report = calibrate(model, target_rates, torch.tensor([[5]]))
    assert report.unconverged == ("blocks.0.stream",)
    assert report.populations[0].rate_after == pytest.approx(10 / 48)


def test_negative_thresholds_keep_their_sign(model: SpikingLM, tokens: Tensor) -> None:
    """Neurons with negative thresholds fire unless they are inhibited, and they are calibrated too."""
    negative = copy.deepcopy(model)
    with torch.no_grad():
        negative.output.threshold.abs_().mul_(-1)
    target = measure_spike_rates(with_factors(negative, 1, 1, 0.4), tokens)
    assert target["output"] > 1.05 * measure_spike_rates(negative, tokens)["output"]
    report = calibrate(negative, target, tokens)
    assert report.unconverged == () and report.populations[2].factor == pytest.approx(0.4, rel=0.05)
    assert bool((negative.output.threshold < 0).all())


def test_invalid_arguments_leave_model_unchanged(model: SpikingLM, tokens: Tensor) -> None:
    valid = dict.fromkeys(POPULATIONS, 0.2)
    modified = copy.deepcopy(model)
    for target, sequences, tolerance in (
        ({}, tokens, TOLERANCE),
        (valid | {"blocks.1.stream": 0.2}, tokens, TOLERANCE),
        (valid | {"output": float("nan")}, tokens, TOLERANCE),
        (valid | {"output": 1.5}, tokens, TOLERANCE),
        (valid, tokens[0], TOLERANCE),
        (valid, tokens[:0], TOLERANCE),
        (valid, tokens, 0.0),
        (valid, tokens, float("nan")),
    ):
        with pytest.raises(ValueError, match="expected"):
            calibrate(modified, target, sequences, tolerance=tolerance)
    with pytest.raises(IndexError):
        calibrate(modified, valid, tokens + 256)
    assert dump_state(modified) == dump_state(model)


def test_average_rates_applies_weights() -> None:
    first, second = {"a": 0.1, "b": 0.4}, {"a": 0.3, "b": 0.0}
    assert average_rates([first, second]) == pytest.approx({"a": 0.2, "b": 0.2})
    assert average_rates([first, second], [3, 1]) == pytest.approx({"a": 0.15, "b": 0.3})
    assert average_rates([first, second], [0, 2]) == pytest.approx(second)
    for rates, weights in (
        ([], None),
        ([first], [1, 1]),
        ([first, second], [0, 0]),
        ([first, second], [2, -1]),
        ([first, second], [1, float("nan")]),
        ([first, {"a": 0.3}], None),
    ):
        with pytest.raises(ValueError, match="expected"):
            average_rates(rates, weights)


def test_calibration_tokens_span_the_text(text: Bytes) -> None:
    sequences = take_calibration_tokens(text, num_sequences=8, seq_len=100)
    assert sequences.shape == (8, 100) and sequences.dtype == torch.int64
    assert bytes(sequences[0].tolist()) == text[:100].tobytes()
    assert bytes(sequences[-1].tolist()) == text[-101:-1].tobytes()
    assert take_calibration_tokens(text[:40]).shape == (1, 39)
