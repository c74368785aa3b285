"""Tests that an exported NIR graph produces exactly the model's spikes in an independent interpreter."""

from __future__ import annotations

import math
import sys
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
import torch
from hypothesis import given, settings

from spikemesh.errors import InvalidData, SpikemeshError
from spikemesh.models import ClassicConfig, ModelConfig, SpikingLM, to_dense_tensors
from spikemesh.models.burst import BurstConfig
from spikemesh.models.nir import DEFAULT_DT, Timing, to_nir_core, to_nir_graph, to_node_name
from tests.inference.test_engine import burst_configs, classic_configs, make_exact_model, trained

nir = pytest.importorskip("nir", reason="pip install '.[nir]'")
from tests.models.nir_interpreter import Interpreter  # noqa: E402

assert trained
classic_only = pytest.mark.parametrize("trained", ["classic"], indirect=True)
"""NIR cannot express the n-gram tables and the copy head of the `burst` family."""

Spikes = dict[str, npt.NDArray[np.float32]]
NUM_TOKENS = 9
NO_EXTRAS = {
    "ngram_order": 1,
    "word_embedding": False,
    "column_embedding": False,
    "fast_weight_heads": 0,
    "copy_length": 0,
}
"""Options that reduce a `burst` model to its bursting neurons."""


def run_model(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> tuple[Spikes, npt.NDArray[np.float32]]:
    """Return the spikes [L, N] of each population of the torch model, and its logits [L, 256]."""
    seen: Spikes = {}

    def make_hook(name: str) -> Any:
        def hook(_module: object, _inputs: object, outputs: tuple[torch.Tensor, torch.Tensor]) -> None:
            seen[name] = outputs[0][:, 0].numpy()

        return hook

    handles = [
        model.get_submodule(name).register_forward_hook(make_hook(name)) for name in [*model.config.graph.populations]
    ]
    with torch.no_grad():
        logits, _ = model(torch.from_numpy(tokens)[None])
    for handle in handles:
        handle.remove()
    return seen, logits[0].numpy()


def run_graph(graph: Any, config: ModelConfig, tokens: npt.NDArray[np.int64]) -> tuple[Spikes, npt.NDArray[np.float32]]:
    """Return the spikes and logits of a graph from `to_nir_graph`."""
    interpreter, names = Interpreter(graph, DEFAULT_DT), node_names(config)
    spikes: dict[str, list[npt.NDArray[np.float32]]] = {name: [] for name in names.values()}
    logits = []
    for token in tokens:
        node_outputs: Spikes = {}
        logits.append(interpreter.step(np.eye(256, dtype=np.float32)[token], node_outputs))
        for node, name in names.items():
            spikes[name].append(node_outputs[node])
        for _ in range(1, Timing.from_graph(config.graph).steps_per_token):
            interpreter.step(np.zeros(256, np.float32), node_outputs)
            assert not any(node_outputs[node].any() for node in names)
    return {name: np.stack(rows) for name, rows in spikes.items()}, np.stack(logits)


def run_core(graph: Any, model: SpikingLM, tokens: npt.NDArray[np.int64]) -> Spikes:
    """Return the spikes of a graph from `to_nir_core`, supplying its input currents and delayed spikes."""
    config, interpreter = model.config, Interpreter(graph, DEFAULT_DT)
    with torch.no_grad():
        currents, _ = model.embed(torch.from_numpy(tokens)[:, None], model.initial_state(1).last_tokens)
    delays = config.graph.populations["blocks.0.stream"].delays()
    sizes = [population.size for population in config.graph.populations.values()]
    history = [np.zeros((config.num_layers, config.d_model), np.float32)] * config.num_axon_delays
    rows = []
    for u in currents[:, 0].numpy():
        delayed = [
            np.choose(delays, [np.zeros_like(u), *(past[b] for past in history[:0:-1])])
            for b in range(config.num_layers)
        ]
        rows.append(interpreter.step(np.concatenate([u, *delayed]) if config.num_axon_delays > 1 else u))
        streams = np.split(rows[-1], np.cumsum(sizes)[:-1])[: 2 * config.num_layers : 2]
        history = [*history[1:], np.stack(streams)]
    parts = np.split(np.stack(rows), np.cumsum(sizes)[:-1], axis=1)
    return dict(zip([*config.graph.populations], parts, strict=True))


def node_names(config: ModelConfig) -> dict[str, str]:
    """Map each population's node name to its name in the model."""
    return {to_node_name(name): name for name in config.graph.populations}


def round_trip(graph: Any, folder: Path) -> Any:
    nir.write(folder / "model.nir", graph)
    return nir.read(folder / "model.nir")


def _tokens(seed: int, length: int = NUM_TOKENS) -> npt.NDArray[np.int64]:
    return np.random.default_rng(seed).integers(0, 256, length)


@settings(max_examples=15, deadline=None)
@given(classic_configs)
def test_graph_matches_model_exactly(config: ModelConfig) -> None:
    model, tokens = make_exact_model(config), _tokens(config.mask_seed)
    expected, logits = run_model(model, tokens)
    spikes, nir_logits = run_graph(to_nir_graph(config, to_dense_tensors(model)), config, tokens)
    assert np.array_equal(nir_logits, logits)
    for name, values in expected.items():
        assert np.array_equal(spikes[name], values), name


@settings(max_examples=15, deadline=None)
@given(burst_configs.map(lambda config: config.replace(**NO_EXTRAS)))
def test_bursting_graph_matches_model_with_two_steps_per_token(
    tmp_path_factory: pytest.TempPathFactory, config: ModelConfig
) -> None:
    model, tokens = make_exact_model(config), _tokens(config.mask_seed)
    with torch.no_grad():
        for name, values in model.named_parameters():
            if name.endswith("threshold"):  # irrational thresholds avoid ties that rounding would decide
                values.abs_().add_(1).div_(math.pi)
    expected, logits = run_model(model, tokens)
    graph = round_trip(to_nir_graph(config, to_dense_tensors(model)), tmp_path_factory.mktemp("nir"))
    spikes, nir_logits = run_graph(graph, config, tokens)
    assert "2 steps" in str(graph.metadata["spikemesh.step"])
    np.testing.assert_allclose(nir_logits, logits, atol=1e-4)
    for name, values in expected.items():
        assert np.array_equal(spikes[name], values), name


def test_bursts_are_rejected_in_core_and_with_zero_threshold() -> None:
    config = BurstConfig(d_model=32, d_ff=6, **NO_EXTRAS)
    tensors = to_dense_tensors(SpikingLM(config))
    with pytest.raises(SpikemeshError, match="burst"):
        to_nir_core(config, tensors)
    tensors["output.threshold"][3] = 0
    with pytest.raises(InvalidData, match="thresholds above 0 in output"):
        to_nir_graph(config, tensors)


@settings(max_examples=15, deadline=None)
@given(classic_configs)
def test_core_matches_model_spikes(config: ModelConfig) -> None:
    model, tokens = make_exact_model(config), _tokens(config.mask_seed)
    expected, _ = run_model(model, tokens)
    spikes = run_core(to_nir_core(config, to_dense_tensors(model)), model, tokens)
    for name, values in expected.items():
        assert np.array_equal(spikes[name], values), name


@classic_only
def test_trained_model_matches_after_file_round_trip(trained: SpikingLM, tmp_path: Path) -> None:
    """After training, every neuron has its own beta and threshold."""
    tokens = np.frombuffer(b"    def test(self, name: str) -> None:\n        return self.name", np.uint8).astype(
        np.int64
    )
    expected, logits = run_model(trained, tokens)
    tensors = to_dense_tensors(trained)
    spikes, nir_logits = run_graph(round_trip(to_nir_graph(trained.config, tensors), tmp_path), trained.config, tokens)
    core = run_core(round_trip(to_nir_core(trained.config, tensors), tmp_path), trained, tokens)
    assert np.abs(nir_logits - logits).max() < 1e-3
    assert sum(values.sum() for values in expected.values()) > 1000
    for name, values in expected.items():
        assert np.array_equal(spikes[name], values), name
        assert np.array_equal(core[name], values), name


@classic_only
def test_file_has_expected_nodes_and_parameters(trained: SpikingLM, tmp_path: Path) -> None:
    config, tensors = trained.config, to_dense_tensors(trained)
    graph = round_trip(to_nir_graph(config, tensors), tmp_path)
    assert "spikemesh.model" in graph.metadata and "forward Euler" in str(graph.metadata["spikemesh.step"])
    assert {type(node).__name__ for node in graph.nodes.values()} == {
        *("Input", "Output", "Linear", "Affine", "Delay", "LIF", "LI")
    }
    lif = graph.nodes["blocks_1_hidden"]
    beta = 1 / (1 + np.exp(-tensors["blocks.1.hidden.leak_logit"].astype(np.float64)))
    assert np.array_equal((1 - DEFAULT_DT / lif.tau).astype(np.float32), beta.astype(np.float32))
    assert np.array_equal((lif.r * DEFAULT_DT / lif.tau).astype(np.float32), np.ones(64))
    threshold = tensors["blocks.1.hidden.threshold"]
    assert (lif.v_threshold < threshold).all()
    assert np.array_equal(np.nextafter(lif.v_threshold.astype(np.float32), np.float32(np.inf)), threshold)
    core = round_trip(to_nir_core(config, tensors), tmp_path)
    kinds = {type(node).__name__ for node in core.nodes.values()}
    assert kinds == {"Input", "Output", "Linear", "NIRGraph"}
    for node in core.nodes.values():
        if isinstance(node, nir.NIRGraph):
            assert {type(inner).__name__ for inner in node.nodes.values()} == {"Input", "Output", "Linear", "LIF"}


@classic_only
def test_core_nodes_are_stored_in_topological_order(trained: SpikingLM, tmp_path: Path) -> None:
    """Importers need every node to come after its inputs in the file."""
    graph = round_trip(to_nir_core(trained.config, to_dense_tensors(trained)), tmp_path)
    positions = {name: position for position, name in enumerate(graph.nodes)}
    assert all(positions[source] < positions[target] for source, target in graph.edges)


def test_identical_neurons_share_one_node() -> None:
    config = ClassicConfig(d_model=4, d_ff=6, num_layers=1, num_axon_delays=1)
    graph = to_nir_core(config, to_dense_tensors(SpikingLM(config)))
    names = {name.partition("_")[2]: name for name in graph.nodes}
    assert isinstance(graph.nodes[names["blocks_0_hidden"]], nir.LIF) and "blocks_0_stream_late" not in names


def test_unsupported_models_are_rejected() -> None:
    config = ClassicConfig(d_model=4, d_ff=6)
    tensors = to_dense_tensors(SpikingLM(config))
    for name, logit, makers in (
        ("output", 100.0, (to_nir_graph, to_nir_core)),
        ("readout", 100.0, (to_nir_graph,)),
        ("output", -200.0, (to_nir_core,)),
    ):
        changed = tensors | {f"{name}.leak_logit": np.full_like(tensors[f"{name}.leak_logit"], logit)}
        for make in makers:
            with pytest.raises(InvalidData, match=name):
                make(config, changed)
    with pytest.raises(InvalidData):
        to_nir_graph(config, {})
    large = ClassicConfig(d_model=4096, d_ff=64, num_layers=1, density=0.01)
    with pytest.raises(SpikemeshError, match="neurons"):
        to_nir_core(large, to_dense_tensors(SpikingLM(large)))


def test_missing_nir_package_gives_install_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "nir", None)
    with pytest.raises(SpikemeshError, match=r'pip install "\.\[nir\]"'):
        to_nir_graph(ClassicConfig(), {})
