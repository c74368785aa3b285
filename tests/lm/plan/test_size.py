"""Tests that size estimates match the models that are built, and the table in docs/how-to/choose-a-model.md."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from spikemesh.lm.plan.size import estimate_size
from spikemesh.lm.presets import PRESET_NAMES, load_preset
from spikemesh.models.spiking.model import ModelConfig, ModelWeights
from spikemesh.models.spiking.model.file_format import save_weights
from spikemesh.models.spiking.size import count_operations, estimate_spiking_size
from spikemesh.run.costs.capacity import Footprint
from spikemesh.utils.units import format_bytes
from testbed import MID_PRESET
from tests.ui.cli.conftest import Run

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize(
    ("name", "overrides"), [("tiny", {}), ("nano", {}), (MID_PRESET, {"model.d_model": 320, "model.d_ff": 512})]
)
def test_estimate_matches_the_built_model(name: str, overrides: dict[str, int], tmp_path: Path) -> None:
    preset = load_preset(name, overrides)
    size = estimate_size(preset)
    spiking = estimate_spiking_size(preset.model)
    layout = preset.model.layout
    weights = ModelWeights.from_flat(preset.model, np.ones(layout.num_parameters, np.float32))
    dense = weights.to_dense()
    assert size.num_weights == sum(tensor.size for tensor in dense.values())
    assert size.num_parameters == sum(np.count_nonzero(tensor) for tensor in dense.values())
    synapses = {name: np.count_nonzero(dense[name]) for name in layout.matrices}
    assert spiking.num_synapses == sum(synapses.values())
    assert spiking.num_layers == preset.model.to_dict()["num_layers"]
    for kind, num_bytes in spiking.file_bytes.items():
        header_bytes = save_weights(tmp_path / "m.safetensors", weights, kind).stat().st_size - num_bytes
        assert 0 < header_bytes < 4096 * spiking.num_layers

    config = preset.model
    hidden_rate = (config.ff_rate_init * config.d_ff + config.rate_init * config.d_memory) / config.num_hidden
    hidden_synapses = sum(synapses.pop(f"blocks.{index}.w_out.weight") for index in range(config.num_layers))
    events = hidden_rate * hidden_synapses + config.rate_init * sum(synapses.values())
    assert spiking.synaptic_events == pytest.approx(events, abs=1)


def test_operations_match_a_count_by_hand() -> None:
    config = ModelConfig(vocab_size=300, d_model=16, embedding_divisor=2, d_ff=32, density=0.5, d_memory=32)
    rates = {"blocks.0.input": 0.5, "blocks.0.hidden": 0.25, "head.input": 0.25}  # 8, 16 and 2 events
    assert count_operations(config, rates)._asdict() == {
        "synaptic_events": 8 * (32 + 32) + 16 * 8 + 2 * 300,
        "neurons": 2 * (16 + 64 + 8) + 3 * (8 + 16 + 2),
        "norms": 2 * (16 + 32 + 32 + 8),
        "convolutions": (16 + 8) * 4,
        "gates": 2 * 32,
        "residuals": 16 + 8,
        "recurrences": 4 * 32,
        "copy_head": 2 * 1024 + 6 * 300,
    }


def test_parts_that_are_turned_off_cost_no_operations() -> None:
    config = ModelConfig(gate=False, norm=False, copy_length=0, max_event=1)
    parts = {name for name, count in count_operations(config)._asdict().items() if count}
    assert parts == {"synaptic_events", "neurons", "convolutions", "residuals"}


def test_update_size_matches_the_benchmark() -> None:
    committed = json.loads((ROOT / "benchmarks" / "results" / "wire.json").read_text())["results"]
    per_coordinate = {line["name"]: line["value"] for line in committed}
    for name, density in (("wire.top25", 0.25), ("wire.top1_64", 1 / 64)):
        assert Footprint(1 << 20, density).update_bytes / (1 << 20) == pytest.approx(per_coordinate[name], rel=0.02)


def test_documented_table_has_the_size_of_each_preset() -> None:
    text = (ROOT / "docs" / "how-to" / "choose-a-model.md").read_text()
    for name in PRESET_NAMES:
        layout = load_preset(name).model.layout
        assert f"| `{name}` | {layout.num_parameters:,} | {layout.num_weights:,} |" in text


def test_plan_prints_the_model_size_as_text_and_json(run: Run) -> None:
    size = estimate_size(load_preset("tiny"))
    code, out, _ = run("plan", "--preset", "tiny")
    words = " ".join(out.split())
    assert code == 0 and "shape 1 block, 128 neurons" in words
    assert f"trainable parameters {size.num_parameters:,}" in words
    assert f"without updates {format_bytes(size.folder_bytes)}" in words
    assert json.loads(run("plan", "--preset", "tiny", "--json")[1])["size"]["num_parameters"] == size.num_parameters
