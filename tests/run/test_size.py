"""Tests that size estimates match the models that are built, and the table in docs/concepts/models.md."""

from __future__ import annotations

import json
from dataclasses import fields
from pathlib import Path

import numpy as np
import pytest

from spikemesh.inference import EventEngine
from spikemesh.kernels.spiking.events import EventState
from spikemesh.models import ModelConfig
from spikemesh.report.formatting import format_count
from spikemesh.run.config.presets import PRESET_NAMES, load_preset
from spikemesh.run.size import estimate_contribution_bytes, estimate_size
from spikemesh.snn.connectivity import make_balanced_mask
from spikemesh.units import format_bytes
from tests.cli.conftest import Run, run  # noqa: F401  a command in this process

ROOT = Path(__file__).parents[2]


def make_dense_tensors(config: ModelConfig) -> dict[str, np.ndarray]:
    """Return dense tensors with a 1 for every parameter that the model has."""
    graph, tensors = config.graph, {}
    for name, shape in graph.tensor_shapes.items():
        tensors[name] = np.ones(shape, np.float32)
        if name in graph.fan_ins:
            tensors[name] *= make_balanced_mask(*shape, graph.fan_ins[name], name=name)
    return tensors


@pytest.mark.parametrize("name", ["tiny", "classic-nano", "nano"])
def test_estimate_matches_the_built_model(name: str) -> None:
    config, train_config, outer_config = load_preset(name)
    size, tensors = estimate_size(config, train_config, outer_config), make_dense_tensors(config)
    masked = [tensors[name] for name in config.graph.fan_ins]
    assert size.num_synapses == sum(np.count_nonzero(tensor) for tensor in masked)
    assert size.num_dense_weights == sum(tensor.size for tensor in masked)
    assert size.num_parameters == size.num_synapses + size.num_other_parameters
    assert size.num_layers == config.to_dict()["num_layers"]
    assert size.file_bytes == sum(tensor.nbytes for tensor in tensors.values())

    engine = EventEngine(config, tensors)
    events = sum(
        population.target_rate * population.size * engine.fan_outs()[name]
        for name, population in config.graph.populations.items()
    )
    assert size.synaptic_events == pytest.approx(events, abs=1)
    state = EventState.initial(engine.new_tracing_session()._tracer.network)
    others = sum(tensor.nbytes for name, tensor in tensors.items() if name not in config.graph.projections)
    actual_bytes = engine.num_bytes + others + sum(getattr(state, field.name).nbytes for field in fields(state))
    assert size.inference_bytes == pytest.approx(actual_bytes, rel=0.03)


def test_contribution_size_matches_the_benchmark() -> None:
    committed = json.loads((ROOT / "benchmarks" / "results" / "wire.json").read_text())["results"]
    per_coordinate = {line["name"]: line["value"] for line in committed}
    for name, density in (("wire.top25", 0.25), ("wire.top1_64", 1 / 64)):
        assert estimate_contribution_bytes(1 << 20, density) / (1 << 20) == pytest.approx(
            per_coordinate[name], rel=0.02
        )


def test_documented_table_matches_the_estimates() -> None:
    text = (ROOT / "docs" / "concepts" / "models.md").read_text()
    for name in PRESET_NAMES:
        size = estimate_size(*load_preset(name))
        amounts = size.num_parameters, size.num_dense_weights
        memory = size.train_bytes, size.inference_bytes
        cells = [f"`{name}`", size.family, *map(format_count, amounts), *map(format_bytes, memory)]
        row = " | ".join([*cells, format_count(size.operations), format_bytes(size.contribution_bytes)])
        assert f"| {row} |" in text, row


def test_inspect_preset_prints_text_and_json(run: Run) -> None:  # noqa: F811
    code, out, _ = run("inspect", "--preset", "small")
    assert (
        code == 0
        and out.startswith("small: burst, 1 layer, 2,944 neurons\n")
        and "trainable parameters 1,002,651" in " ".join(out.split())
    )
    assert json.loads(run("inspect", "--preset", "small", "--json")[1])["num_parameters"] == 1_002_651
    for args in (["inspect"], ["inspect", "x", "--preset", "tiny"], ["inspect", "--recipe", "--preset", "tiny"]):
        code, _, err = run(*args)
        assert code == 2 and "expected either a checkpoint or --preset" in err
