"""The start fires at the target rate, has no STDP drift, and is the same for the same seed."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace

import numpy as np
import numpy.typing as npt
import pytest
import torch
from tests.kernels.implementations import ALL
from torch import Tensor

from spikemesh.coordinates import start_shapes
from spikemesh.kernels import draw_columns
from spikemesh.models import Layout, ModelConfig, SpikingLM, init, initialise, random_init, to_tensors
from spikemesh.models.burst import BurstConfig
from spikemesh.snn import LIF, MaskedLinear, StdpWindow, stdp_drift

Spikes = dict[str, Tensor]


def spikes_of(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> tuple[Spikes, Spikes]:
    """(what every weight matrix reads, what every population fires) by module name, [L, B, .]."""
    read: Spikes = {}
    fired: Spikes = {}
    hooks = []
    for name, module in model.named_modules():
        if isinstance(module, MaskedLinear):
            note = lambda _m, x, _y, name=name: read.update({name: torch.cat(x, 2)})  # noqa: E731
            hooks.append(module.register_forward_hook(note))
        if isinstance(module, LIF):
            hooks.append(module.register_forward_hook(lambda _m, _x, y, name=name: fired.update({name: y[0]})))
    with torch.no_grad():
        model(torch.from_numpy(tokens))
    for hook in hooks:
        hook.remove()
    return read, fired


def relative_drifts(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> dict[str, Tensor]:
    """By weight matrix: |drift| of each post-synaptic neuron, as a share of its potentiation alone, [N].

    A burst is one event here, as it is for the start.
    """
    read, fired = ({name: spikes.sign() for name, spikes in each.items()} for each in spikes_of(model, tokens))
    posts = {"blocks.0.w_in": "blocks.0.hidden", "blocks.0.w_out": "blocks.1.stream"}
    posts |= {"blocks.1.w_in": "blocks.1.hidden", "blocks.1.w_out": "output"}
    window = StdpWindow()
    shares = {}
    for layer, population in posts.items():
        mask = model.get_submodule(layer).mask
        drift = (stdp_drift(read[layer], fired[population], window) * mask).sum(1)
        causal = (stdp_drift(read[layer], fired[population], StdpWindow(depression_ratio=0.0)) * mask).sum(1)
        shares[layer] = drift.abs() / causal.clamp_min(1e-9)
    return shares


def test_every_population_fires_at_the_target_rate(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
    _, fired = spikes_of(model, tokens)
    assert set(fired) == {*model.graph.neurons}
    for name, spikes in fired.items():
        population = model.graph.neurons[name]
        # Of bursts the start decides how often they come, not how long they are.
        often = population.rate / (init.SPIKES_OF_BURST if population.bursts else 1)
        rates = (spikes > 0).double().mean((0, 1))
        assert abs(float(rates.mean()) - often) < 0.02, name
        assert float(rates.max()) < often + 0.1, name


def test_expected_stdp_drift_is_zero(
    config: ModelConfig, tokens: npt.NDArray[np.int64], model: SpikingLM, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(init, "MAX_OFFSET", 0.0)
    uncentred = relative_drifts(initialise(config, tokens, seed=3), tokens)
    centred = relative_drifts(model, tokens)
    # The start takes a burst for one spike, so what it removes of their drift is not all.
    left = 0.5 if any(population.bursts for population in model.graph.neurons.values()) else 0.2
    for layer, before in uncentred.items():
        assert float(before.mean()) > 0.03, "the test needs a drift to remove"
        assert float(centred[layer].mean()) < left * float(before.mean()), layer


def test_same_seed_same_bits(config: ModelConfig, tokens: npt.NDArray[np.int64], model: SpikingLM) -> None:
    again, other = (to_tensors(initialise(config, tokens, seed=seed)) for seed in (3, 4))
    start = to_tensors(model)
    assert {k: v.tobytes() for k, v in again.items()} == {k: v.tobytes() for k, v in start.items()}
    assert not np.array_equal(other["theta0"], start["theta0"])


def test_first_predictions_are_close_to_uniform(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
    """But for what is recalled, which needs no training."""
    with torch.no_grad():
        for name, gain in model.named_parameters():
            if name == "recall.gain":
                gain.zero_()
        logits, _ = model(torch.from_numpy(tokens))
    assert float(logits.abs().max()) < 3.0


START = """
import hashlib, numpy as np
from spikemesh.codec import write_tensors
from spikemesh.models import ClassicConfig, drawn, init
from spikemesh.models.burst import BurstConfig
text = np.arange(900) ** 2 % 251
for num_threads in (1, 3):
    for config in (CONFIGS):
        kept = drawn.KeptStart(config.graph)
        init.write_start(config, text.reshape(18, 50), seed=11, sink=kept, num_threads=num_threads)
        print(hashlib.sha256(write_tensors(kept.tensors)).hexdigest())
"""
START_DIGESTS = {
    "ClassicConfig(width=24, hidden=40, num_blocks=2, density=0.25, mask_seed=5)": (
        "f2d9bc63a0370daad8ce73aa6f7cba25d6a9e2056f83bb7f4fa7f505a41c60b2"
    ),
    "BurstConfig(width=24, hidden=40, density=0.25, num_axon_delays=4, ngram_rows=9, ngram_width=9, memory_heads=2)": (
        "2ba0a457b36582be7312731722b7ec7382c8f7eeccf099b1768aa15be4b42d6d"
    ),
}


@pytest.mark.parametrize("name", ALL)
def test_the_start_is_the_one_it_was_whatever_runs_the_kernels(name: str) -> None:
    """In a process of its own, as people run it: the choice is made when the package is loaded."""
    code = START.replace("CONFIGS", ", ".join(START_DIGESTS))
    environment = os.environ | {"SPIKEMESH_KERNELS": name}
    result = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=False)
    assert result.stdout.split() == 2 * [*START_DIGESTS.values()], result.stderr


def test_the_layout_is_known_before_the_model_is_there(model: SpikingLM) -> None:
    assert model.config.graph.table() == Layout.of(model).tensors
    wanted = start_shapes(model.config.graph.table())
    shapes = {name: (np.dtype(dtype), shape) for name, (dtype, shape) in wanted.items()}
    assert shapes == {name: (array.dtype, array.shape) for name, array in to_tensors(model).items()}


def test_the_masks_of_a_start_are_those_of_its_config(model: SpikingLM) -> None:
    start, fresh = to_tensors(model), to_tensors(SpikingLM(model.config))
    for name in start.keys() - {"theta0"}:
        assert np.array_equal(start[name], fresh[name]), name


@pytest.mark.parametrize(("rows", "columns", "fan_in"), [(8, 7, 3), (5, 3, 1), (16, 64, 64), (3, 9, 0), (0, 9, 2)])
def test_mask_bits_are_those_of_the_mask(rows: int, columns: int, fan_in: int) -> None:
    chosen = draw_columns(1, "x", range(rows), num_columns=columns, fan_in=fan_in)
    mask = np.zeros((rows, columns), np.bool_)
    np.put_along_axis(mask, chosen.astype(np.int64), True, axis=1)
    assert random_init.mask_bits([chosen], columns).tobytes() == np.packbits(mask.reshape(-1)).tobytes()


def test_a_start_in_small_pieces_is_the_same(
    config: ModelConfig, tokens: npt.NDArray[np.int64], model: SpikingLM, monkeypatch: pytest.MonkeyPatch
) -> None:
    """How many rows settle together is a matter of memory."""
    monkeypatch.setattr(random_init, "ROWS", 16)
    again = to_tensors(initialise(config, tokens, seed=3, num_threads=2))
    assert {k: v.tobytes() for k, v in again.items()} == {k: v.tobytes() for k, v in to_tensors(model).items()}


def test_progress_comes_to_its_end(config: ModelConfig, tokens: npt.NDArray[np.int64]) -> None:
    told: list[int] = []

    class Told:
        def begin(self, label: str, total: int, unit: str = "bytes") -> None:
            told.append(-total)

        def advance(self, amount: int) -> None:
            told.append(amount)

    init.write_start(config, tokens, seed=3, sink=random_init.KeptStart(config.graph), progress=Told())
    assert len(told) > 4 and sum(told) == 0


def test_some_neurons_of_a_start_may_burst_and_others_not(tokens: npt.NDArray[np.int64]) -> None:
    """A projection may read both."""
    config = BurstConfig(width=24, hidden=40, density=0.25, ngram_width=8)
    parts = [replace(part, bursts=False) if part.name == "output" else part for part in config.graph.parts]
    config.__dict__["graph"] = replace(config.graph, parts=tuple(parts))
    model = initialise(config, tokens, seed=1)
    _, fired = spikes_of(model, tokens)
    assert fired["output"].max() == 1 and fired["blocks.0.hidden"].max() > 1
