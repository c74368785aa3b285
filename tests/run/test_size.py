"""What a preset comes to is what its model has once it is made; the table of docs/models.md says the same."""

from __future__ import annotations

import json
from dataclasses import fields
from pathlib import Path

import numpy as np
import pytest

from spikemesh.inference import EventEngine
from spikemesh.kernels import EventState
from spikemesh.models import ModelConfig
from spikemesh.report.formatting import bytes_text, count_text
from spikemesh.run.config.presets import PRESET_NAMES, find_preset
from spikemesh.run.size import contribution_bytes, size_of
from spikemesh.snn.connectivity import balanced_mask
from tests.cli.conftest import Run, run  # noqa: F401  a command in this process

ROOT = Path(__file__).parents[2]


def full_tensors(config: ModelConfig) -> dict[str, np.ndarray]:
    """A model with every synapse that its run starts with."""
    graph, tensors = config.graph, {}
    for name, shape in graph.tensors.items():
        tensors[name] = np.ones(shape, np.float32)
        if name in graph.fan_ins:
            tensors[name] *= balanced_mask(*shape, graph.fan_ins[name], name=name)
    return tensors


@pytest.mark.parametrize("name", ["tiny", "classic-nano", "nano"])
def test_it_is_what_the_model_has(name: str) -> None:
    config, recipe = find_preset(name)
    size, tensors = size_of(config, recipe), full_tensors(config)
    masked = [tensors[name] for name in config.graph.fan_ins]
    assert size.num_synapses == sum(np.count_nonzero(one) for one in masked)
    assert size.num_places == sum(one.size for one in masked)
    assert size.num_trained == size.num_synapses + size.num_others
    assert size.num_blocks == config.to_dict()["num_blocks"]
    assert size.file_bytes == sum(one.nbytes for one in tensors.values())

    engine = EventEngine(config, tensors)
    events = sum(
        population.rate * population.size * engine.fan_outs()[name] for name, population in config.graph.neurons.items()
    )
    assert size.synaptic_events == pytest.approx(events, abs=1)
    state = EventState.at_rest(engine.watched_session()._watched.network)
    others = sum(one.nbytes for name, one in tensors.items() if name not in config.graph.projections)
    held = engine.num_bytes + others + sum(getattr(state, field.name).nbytes for field in fields(state))
    assert size.run_bytes == pytest.approx(held, rel=0.03)


def test_a_contribution_is_as_large_as_those_that_are_measured() -> None:
    committed = json.loads((ROOT / "benchmarks" / "results" / "wire.json").read_text())["results"]
    per_coordinate = {line["name"]: line["value"] for line in committed}
    for name, density in (("wire.top25", 0.25), ("wire.top1_64", 1 / 64)):
        assert contribution_bytes(1 << 20, density) / (1 << 20) == pytest.approx(per_coordinate[name], rel=0.02)


def test_the_document_says_the_same() -> None:
    text = (ROOT / "docs" / "models.md").read_text()
    for name in PRESET_NAMES:
        size = size_of(*find_preset(name))
        amounts = size.num_trained, size.num_places
        memory = size.train_bytes, size.run_bytes
        cells = [f"`{name}`", size.family, *map(count_text, amounts), *map(bytes_text, memory)]
        row = " | ".join([*cells, count_text(size.operations), bytes_text(size.contribution_bytes)])
        assert f"| {row} |" in text, row


def test_it_is_said_to_people_and_programs(run: Run) -> None:  # noqa: F811
    code, out, _ = run("inspect", "--preset", "small")
    assert code == 0 and out.startswith("small: burst, 1 block, 2,944 neurons\n") and "1,002,651 numbers" in out
    assert json.loads(run("inspect", "--preset", "small", "--json")[1])["num_trained"] == 1_002_651
    for wrong in (["inspect"], ["inspect", "x", "--preset", "tiny"], ["inspect", "--recipe", "--preset", "tiny"]):
        code, _, said = run(*wrong)
        assert code == 2 and "expected a checkpoint or --preset" in said
