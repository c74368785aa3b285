"""Tests that initialization reaches the target spike rate, balances STDP and is reproducible."""

from __future__ import annotations

import hashlib

import numpy as np
import numpy.typing as npt
import pytest
import torch
from torch import Tensor

from spikemesh.diloco.outer import ParameterVector
from spikemesh.lm.layers import StdpWindow
from spikemesh.lm.model import ModelConfig, ModelWeights, SpikingLM, init, initialize, measure_spike_rates, random_init
from tests.kernels.implementations import ALL, using
from tests.lm.model.conftest import FULL_CONFIG, LIF_CONFIG
from tests.support.stdp import stdp_drift


def record_spikes(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> dict[str, Tensor]:
    """Return the spikes [L, B, N] of each population before its shuffle, by name."""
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


def relative_drifts(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> dict[str, Tensor]:
    """Return each postsynaptic neuron's absolute STDP drift divided by its potentiation, by layer name.

    A burst counts as one spike, as it does during initialization.
    """
    spikes = {name: counts.sign() for name, counts in record_spikes(model, tokens).items()}
    masks = ModelWeights.from_flat(model.config, np.ones(model.config.layout.num_parameters, np.float32)).to_dense()
    posts = {"blocks.0.w_in.weight": "blocks.0.hidden", "blocks.0.w_out.weight": "blocks.1.stream"}
    posts |= {"blocks.1.w_in.weight": "blocks.1.hidden", "blocks.1.w_out.weight": "output"}
    drifts = {}
    for layer, population in posts.items():
        pre = torch.cat([spikes[name] for name in model.config.layout.matrices[layer].sources], 2)
        mask = torch.from_numpy(masks[layer])
        drift = (stdp_drift(pre, spikes[population], StdpWindow()) * mask).sum(1)
        causal = (stdp_drift(pre, spikes[population], StdpWindow(depression_ratio=0.0)) * mask).sum(1)
        drifts[layer] = drift.abs() / causal.clamp_min(1e-9)
    return drifts


def test_every_population_fires_at_the_target_rate(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
    outputs = record_spikes(model, tokens)
    assert set(outputs) == {*model.config.layout.populations}
    for name, spikes in outputs.items():
        population = model.config.layout.populations[name]
        # Initialization controls how often bursts occur, but not their size.
        expected_rate = population.target_rate / (init.MEAN_BURST_SIZE if population.bursts else 1)
        rates = (spikes > 0).double().mean((0, 1))
        assert abs(float(rates.mean()) - expected_rate) < 0.02, name
        assert float(rates.max()) < expected_rate + 0.1, name


def test_initialization_calibrates_the_matrices_that_the_model_uses(tokens: npt.NDArray[np.int64]) -> None:
    """With binary spikes, calibration is exact, so weights in the wrong block or order would miss the rate."""
    model = initialize(FULL_CONFIG.replace(bursts=False), tokens, seed=3)
    rates = measure_spike_rates(model, torch.from_numpy(tokens))
    del rates["blocks.0.stream"]  # It reads no projection, and its inputs have many ties.
    assert [*rates.values()] == pytest.approx([FULL_CONFIG.target_rate] * len(rates), abs=0.003)


def test_weight_offset_reduces_stdp_drift(
    config: ModelConfig, tokens: npt.NDArray[np.int64], model: SpikingLM, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(init, "MAX_OFFSET", 0.0)
    unbalanced = relative_drifts(initialize(config, tokens, seed=3), tokens)
    balanced = relative_drifts(model, tokens)
    # Initialization counts a burst as one spike, so it removes less of the drift of bursting neurons.
    max_ratio = 0.6 if config.bursts else 0.1
    for layer, before in unbalanced.items():
        assert float(before.mean()) > 0.03, "the test needs a drift to remove"
        assert float(balanced[layer].mean()) < max_ratio * float(before.mean()), layer


def test_same_seed_gives_identical_weights(
    config: ModelConfig, tokens: npt.NDArray[np.int64], model: SpikingLM
) -> None:
    repeated, other = (ParameterVector(initialize(config, tokens, seed=seed))[:] for seed in (3, 4))
    assert repeated.tobytes() == ParameterVector(model)[:].tobytes()
    assert not np.array_equal(other, repeated)


def test_first_predictions_are_close_to_uniform(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
    """The copy head is turned off, because it makes predictions without any training."""
    with torch.no_grad():
        for name, gain in model.named_parameters():
            if name == "recall.gain":
                gain.zero_()
        logits, _ = model(torch.from_numpy(tokens))
    assert float(logits.abs().max()) < 3.0


GOLDEN_DIGESTS = [
    (
        LIF_CONFIG.replace(d_model=24, d_ff=40, shuffle_seed=5),
        "df7ae3b52474241e9113ecfc3d471f5c76f9378d6d3c73328cb328c6462abff5",
    ),
    (
        ModelConfig(d_model=24, d_ff=40, ngram_rows=9, ngram_dim=9, fast_weight_heads=2),
        "195a318b69b72dd1325c8360f3b6fb6041e792f773a6b3d14cec74605a9e325d",
    ),
]


@pytest.mark.parametrize("name", ALL)
@pytest.mark.parametrize("num_threads", [1, 3])
def test_golden_digests_on_every_kernel_backend(name: str, num_threads: int) -> None:
    text = np.arange(900) ** 2 % 251
    for config, digest in GOLDEN_DIGESTS:
        with using(name):
            model = initialize(config, text.reshape(18, 50), seed=11, num_threads=num_threads)
        assert hashlib.sha256(ParameterVector(model)[:]).hexdigest() == digest


def test_every_coordinate_is_written_once(config: ModelConfig, tokens: npt.NDArray[np.int64]) -> None:
    counts = np.zeros(config.layout.num_parameters, np.int64)

    def count(start: int, values: npt.NDArray[np.float32]) -> None:
        counts[start : start + len(values)] += 1

    init.write_initial_weights(config, tokens, seed=3, sink=count)
    assert (counts == 1).all()


def test_tile_size_does_not_change_weights(
    config: ModelConfig, tokens: npt.NDArray[np.int64], model: SpikingLM, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(random_init, "MAX_TILE_ROWS", 16)
    repeated = initialize(config, tokens, seed=3, num_threads=2)
    assert ParameterVector(repeated)[:].tobytes() == ParameterVector(model)[:].tobytes()


def test_progress_reaches_its_total(config: ModelConfig, tokens: npt.NDArray[np.int64]) -> None:
    amounts: list[int] = []

    class RecordingProgress:
        def begin(self, label: str, total: int, unit: str = "bytes") -> None:
            amounts.append(-total)

        def advance(self, amount: int) -> None:
            amounts.append(amount)

    initialize(config, tokens, seed=3, progress=RecordingProgress())
    assert len(amounts) > 4 and sum(amounts) == 0
