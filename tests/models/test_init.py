"""Tests that initialization reaches the target spike rate, balances STDP and is reproducible."""

from __future__ import annotations

import hashlib
from dataclasses import replace

import numpy as np
import numpy.typing as npt
import pytest
import torch
from torch import Tensor

from spikemesh.codec import write_tensors
from spikemesh.coordinates import get_initial_shapes
from spikemesh.kernels import sample_columns
from spikemesh.models import ClassicConfig, ModelConfig, SpikingLM, init, initialize, random_init, to_flat_tensors
from spikemesh.models.burst import BurstConfig
from spikemesh.outer import Layout
from spikemesh.snn import LIF, MaskedLinear, StdpWindow, stdp_drift
from tests.kernels.implementations import ALL, using

Spikes = dict[str, Tensor]


def record_spikes(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> tuple[Spikes, Spikes]:
    """Return the input spikes of each linear layer and the output spikes of each population, by module name."""
    layer_inputs: Spikes = {}
    outputs: Spikes = {}
    hooks = []
    for name, module in model.named_modules():
        if isinstance(module, MaskedLinear):
            hook_fn = lambda _m, x, _y, name=name: layer_inputs.update({name: torch.cat(x, 2)})  # noqa: E731
            hooks.append(module.register_forward_hook(hook_fn))
        if isinstance(module, LIF):
            hooks.append(module.register_forward_hook(lambda _m, _x, y, name=name: outputs.update({name: y[0]})))
    with torch.no_grad():
        model(torch.from_numpy(tokens))
    for hook in hooks:
        hook.remove()
    return layer_inputs, outputs


def relative_drifts(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> dict[str, Tensor]:
    """Return each postsynaptic neuron's absolute STDP drift divided by its potentiation, by layer name.

    A burst counts as one spike, as it does during initialization.
    """
    layer_inputs, outputs = (
        {name: spikes.sign() for name, spikes in each.items()} for each in record_spikes(model, tokens)
    )
    posts = {"blocks.0.w_in": "blocks.0.hidden", "blocks.0.w_out": "blocks.1.stream"}
    posts |= {"blocks.1.w_in": "blocks.1.hidden", "blocks.1.w_out": "output"}
    window = StdpWindow()
    drifts = {}
    for layer, population in posts.items():
        mask = model.get_submodule(layer).mask
        drift = (stdp_drift(layer_inputs[layer], outputs[population], window) * mask).sum(1)
        causal = (stdp_drift(layer_inputs[layer], outputs[population], StdpWindow(depression_ratio=0.0)) * mask).sum(1)
        drifts[layer] = drift.abs() / causal.clamp_min(1e-9)
    return drifts


def test_every_population_fires_at_the_target_rate(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
    _, outputs = record_spikes(model, tokens)
    assert set(outputs) == {*model.graph.populations}
    for name, spikes in outputs.items():
        population = model.graph.populations[name]
        # Initialization controls how often bursts occur, but not their size.
        expected_rate = population.target_rate / (init.MEAN_BURST_SIZE if population.bursts else 1)
        rates = (spikes > 0).double().mean((0, 1))
        assert abs(float(rates.mean()) - expected_rate) < 0.02, name
        assert float(rates.max()) < expected_rate + 0.1, name


def test_weight_offset_reduces_stdp_drift(
    config: ModelConfig, tokens: npt.NDArray[np.int64], model: SpikingLM, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(init, "MAX_OFFSET", 0.0)
    unbalanced = relative_drifts(initialize(config, tokens, seed=3), tokens)
    balanced = relative_drifts(model, tokens)
    # Initialization counts a burst as one spike, so it removes less of the drift of bursting neurons.
    max_ratio = 0.5 if any(population.bursts for population in model.graph.populations.values()) else 0.2
    for layer, before in unbalanced.items():
        assert float(before.mean()) > 0.03, "the test needs a drift to remove"
        assert float(balanced[layer].mean()) < max_ratio * float(before.mean()), layer


def test_same_seed_gives_identical_weights(
    config: ModelConfig, tokens: npt.NDArray[np.int64], model: SpikingLM
) -> None:
    repeated, other = (to_flat_tensors(initialize(config, tokens, seed=seed)) for seed in (3, 4))
    start = to_flat_tensors(model)
    assert {k: v.tobytes() for k, v in repeated.items()} == {k: v.tobytes() for k, v in start.items()}
    assert not np.array_equal(other["theta0"], start["theta0"])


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
        ClassicConfig(d_model=24, d_ff=40, num_layers=2, density=0.25, mask_seed=5),
        "f2d9bc63a0370daad8ce73aa6f7cba25d6a9e2056f83bb7f4fa7f505a41c60b2",
    ),
    (
        BurstConfig(
            d_model=24, d_ff=40, density=0.25, num_axon_delays=4, ngram_rows=9, ngram_dim=9, fast_weight_heads=2
        ),
        "2ba0a457b36582be7312731722b7ec7382c8f7eeccf099b1768aa15be4b42d6d",
    ),
]


@pytest.mark.parametrize("name", ALL)
@pytest.mark.parametrize("num_threads", [1, 3])
def test_golden_digests_on_every_kernel_backend(name: str, num_threads: int) -> None:
    text = np.arange(900) ** 2 % 251
    for config, digest in GOLDEN_DIGESTS:
        sink = random_init.InMemorySink(config.graph)
        with using(name):
            init.write_initial_weights(config, text.reshape(18, 50), seed=11, sink=sink, num_threads=num_threads)
        assert hashlib.sha256(write_tensors(sink.tensors)).hexdigest() == digest


def test_tensor_specs_match_model_layout(model: SpikingLM) -> None:
    assert model.config.graph.tensor_specs() == Layout.from_model(model).tensors
    expected = get_initial_shapes(model.config.graph.tensor_specs())
    shapes = {name: (np.dtype(dtype), shape) for name, (dtype, shape) in expected.items()}
    assert shapes == {name: (array.dtype, array.shape) for name, array in to_flat_tensors(model).items()}


def test_initial_masks_match_config_masks(model: SpikingLM) -> None:
    start, fresh = to_flat_tensors(model), to_flat_tensors(SpikingLM(model.config))
    for name in start.keys() - {"theta0"}:
        assert np.array_equal(start[name], fresh[name]), name


@pytest.mark.parametrize(("rows", "columns", "fan_in"), [(8, 7, 3), (5, 3, 1), (16, 64, 64), (3, 9, 0), (0, 9, 2)])
def test_pack_mask_matches_packbits(rows: int, columns: int, fan_in: int) -> None:
    indices = sample_columns(1, "x", range(rows), num_columns=columns, fan_in=fan_in)
    mask = np.zeros((rows, columns), np.bool_)
    np.put_along_axis(mask, indices.astype(np.int64), True, axis=1)
    assert random_init.pack_mask([indices], columns).tobytes() == np.packbits(mask.reshape(-1)).tobytes()


def test_tile_size_does_not_change_weights(
    config: ModelConfig, tokens: npt.NDArray[np.int64], model: SpikingLM, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(random_init, "MAX_TILE_ROWS", 16)
    repeated = to_flat_tensors(initialize(config, tokens, seed=3, num_threads=2))
    assert {k: v.tobytes() for k, v in repeated.items()} == {k: v.tobytes() for k, v in to_flat_tensors(model).items()}


def test_progress_reaches_its_total(config: ModelConfig, tokens: npt.NDArray[np.int64]) -> None:
    amounts: list[int] = []

    class RecordingProgress:
        def begin(self, label: str, total: int, unit: str = "bytes") -> None:
            amounts.append(-total)

        def advance(self, amount: int) -> None:
            amounts.append(amount)

    init.write_initial_weights(
        config, tokens, seed=3, sink=random_init.InMemorySink(config.graph), progress=RecordingProgress()
    )
    assert len(amounts) > 4 and sum(amounts) == 0


def test_projection_can_read_bursting_and_binary_populations(tokens: npt.NDArray[np.int64]) -> None:
    config = BurstConfig(d_model=24, d_ff=40, density=0.25, ngram_dim=8)
    parts = [replace(part, bursts=False) if part.name == "output" else part for part in config.graph.parts]
    config.__dict__["graph"] = replace(config.graph, parts=tuple(parts))
    model = initialize(config, tokens, seed=1)
    _, outputs = record_spikes(model, tokens)
    assert outputs["output"].max() == 1 and outputs["blocks.0.hidden"].max() > 1
