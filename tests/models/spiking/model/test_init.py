"""Tests that initialization reaches the target spike rate, balances STDP and is reproducible."""

from __future__ import annotations

import math

import numpy as np
import numpy.typing as npt
import pytest
import torch
from torch import Tensor

from spikemesh.diloco.outer import ParameterVector
from spikemesh.models.spiking.layers import StdpWindow
from spikemesh.models.spiking.model import (
    ModelConfig,
    ModelWeights,
    SpikingLM,
    initialize,
    measure_spike_rates,
)
from spikemesh.models.spiking.size import count_operations
from testbed.stdp import stdp_drift
from tests.lm.train.reference import next_token_nats
from tests.models.spiking.model.conftest import FULL_CONFIG, VARIANTS


def record_events(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> dict[str, Tensor]:
    """Return the events [L, B, N] of each population before its shuffle, by name."""
    outputs: dict[str, Tensor] = {}
    hooks = [
        model.get_submodule(name).register_forward_hook(lambda _m, _x, y, name=name: outputs.update({name: y[0]}))
        for name in model.config.layout.populations
    ]
    with torch.no_grad():
        model(torch.from_numpy(tokens))
    for hook in hooks:
        hook.remove()
    return outputs


def measure_relative_drift(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> float:
    """Return the absolute STDP drift of a hidden neuron's synapses over their potentiation, averaged over neurons."""
    config = model.config
    events = record_events(model, tokens)
    masks = ModelWeights.from_flat(config, np.ones(config.layout.num_parameters, np.float32)).to_dense()
    ratios = []
    for index in range(config.num_layers):
        pre = events[f"blocks.{index}.input"].sign()
        post = events[f"blocks.{index}.hidden"][:, :, : config.d_ff].sign()
        mask = torch.from_numpy(masks[f"blocks.{index}.w_in.weight"][: config.d_ff])
        drift = (stdp_drift(pre, post, StdpWindow()) * mask).sum(1)
        potentiation = (stdp_drift(pre, post, StdpWindow(depression_ratio=0.0)) * mask).sum(1)
        ratios.append(drift.abs() / potentiation)
    return float(torch.cat(ratios).mean())


@pytest.mark.parametrize("variant", VARIANTS)
def test_every_neuron_fires_at_the_target_rate(variant: str, tokens: npt.NDArray[np.int64]) -> None:
    config = VARIANTS[variant].replace(ff_rate_init=0.15, rate_init=0.3)
    if config.conv_size == 1:  # A neuron then fires on all spaces or on none, and they are much of the text.
        tokens = np.random.default_rng(0).integers(256, size=tokens.shape)
    for name, events in record_events(initialize(config, tokens, seed=3), tokens).items():
        rates = events.sign().mean((0, 1))
        target = torch.full_like(rates, config.rate_init)
        if name.endswith(".hidden"):
            target[: config.d_ff] = config.ff_rate_init
        assert float((rates - target).mean()) == pytest.approx(0, abs=0.01), name
        assert float((rates - target).abs().max()) < 0.1, name


@pytest.mark.long
@pytest.mark.parametrize(("variant", "max_ratio"), [("lif", 0.65), ("no-gate", 0.8), ("full", 0.99)])
def test_balancing_lowers_the_stdp_drift(variant: str, max_ratio: float, tokens: npt.NDArray[np.int64]) -> None:
    """With the gate, there is less drift to remove. The effect is then so small that it needs several seeds."""
    control = 0.0
    balanced = 0.0
    for seed in range(4):
        control += measure_relative_drift(initialize(VARIANTS[variant], tokens, seed=seed, window=None), tokens)
        balanced += measure_relative_drift(initialize(VARIANTS[variant], tokens, seed=seed), tokens)
    assert balanced < max_ratio * control


def test_same_seed_gives_identical_weights(
    config: ModelConfig, tokens: npt.NDArray[np.int64], model: SpikingLM
) -> None:
    expected = ParameterVector(model)[:].tobytes()
    for seed in (3, 4, 3 + (1 << 32)):
        weights = ParameterVector(initialize(config, tokens, seed=seed))[:].tobytes()
        assert (weights == expected) == (seed == 3)


def test_first_predictions_are_close_to_uniform(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
    """The copy head is turned off, because it makes predictions without any training."""
    with torch.no_grad():
        for name, gain in model.named_parameters():
            if name == "copy_head.gain":
                gain.zero_()
        logits, _ = model(torch.from_numpy(tokens))
    assert float(logits.abs().max()) < 1.0


@pytest.mark.parametrize("shape", [(1, 1), (4, 1), (4, 32)], ids=["one token", "no second token", "one repeated token"])
def test_degenerate_sample_gives_a_trainable_model(
    config: ModelConfig, tokens: npt.NDArray[np.int64], shape: tuple[int, int]
) -> None:
    model = initialize(config, np.full(shape, ord("a")), seed=3)
    nats = next_token_nats(model, torch.from_numpy(tokens[:4]))
    loss = nats.mean()
    loss.backward()
    assert float(loss.detach()) < math.log(config.vocab_size) + 0.5
    for name, parameter in model.named_parameters():
        assert parameter.isfinite().all(), name
        assert parameter.grad.isfinite().all() and parameter.grad.any(), name


def test_no_synapse_starts_at_zero(model: SpikingLM) -> None:
    """Merging reads a zero as a missing synapse."""
    assert all(model.get_parameter(name).all() for name in model.config.layout.matrices)


@pytest.mark.parametrize(("shape", "seed"), [((0, 4), 0), ((4,), 0), ((2, 4), -1), ((2, 4), 1 << 64)])
def test_invalid_sample_or_seed_is_rejected(shape: tuple[int, ...], seed: int) -> None:
    with pytest.raises(ValueError, match="expected a"):
        initialize(FULL_CONFIG, np.zeros(shape, np.int64), seed=seed)


@pytest.mark.parametrize(("max_event", "rate"), [(1, 0.3), (15, 0.3), (63, 0.95)])
def test_only_a_head_with_fine_events_starts_nearly_linear(
    max_event: int, rate: float, model: SpikingLM, tokens: npt.NDArray[np.int64]
) -> None:
    config = model.config.replace(max_event=max_event, rate_init=0.3)
    rates = measure_spike_rates(initialize(config, tokens, seed=0), torch.from_numpy(tokens))
    assert rates["head.input"] == pytest.approx(rate, abs=0.02)
    assert rates["blocks.0.input"] == pytest.approx(0.3, abs=0.02)
    assert count_operations(config).synaptic_events == pytest.approx(
        count_operations(config, rates).synaptic_events, rel=0.03
    )


def test_spike_rates_cover_every_population(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
    rates = measure_spike_rates(model, torch.from_numpy(tokens))
    assert set(rates) == {*model.config.layout.populations}
    config = model.config
    hidden_rate = np.average([config.ff_rate_init, config.rate_init], weights=[config.d_ff, config.d_memory])
    expected = {name: hidden_rate if name.endswith(".hidden") else config.rate_init for name in rates}
    assert rates == pytest.approx(expected, abs=0.01)
    assert not any(m._forward_hooks for m in model.modules()), "the meter must remove its hooks"
