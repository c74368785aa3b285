"""Tests that the layout describes the module, and that the shuffles are the same on every machine."""

from __future__ import annotations

import hashlib

import pytest

from spikemesh.models.spiking.layers import LIF
from spikemesh.models.spiking.layers.connectivity import sample_permutation
from spikemesh.models.spiking.model import SpikingLM
from tests.models.spiking.model.conftest import FULL_CONFIG, VARIANTS


@pytest.mark.parametrize("variant", VARIANTS)
def test_layout_matches_the_module(variant: str) -> None:
    model = SpikingLM(VARIANTS[variant])
    layout = model.config.layout
    assert layout.compact_shapes == {name: values.shape for name, values in model.named_parameters()}
    populations = [(name, layer.num_neurons) for name, layer in model.named_modules() if isinstance(layer, LIF)]
    assert [*layout.populations.items()] == populations


def test_shuffles_are_golden() -> None:
    """Model files do not store the shuffles, so a change here would break every saved model and every run."""
    layout = FULL_CONFIG.replace(d_model=24, d_ff=8, d_memory=32, shuffle_seed=5).layout
    starts = {name: layout.get_permutation(matrix)[:8].tolist() for name, matrix in layout.matrices.items()}
    assert starts == {
        "blocks.0.w_in.weight": [1, 17, 18, 21, 16, 22, 11, 7],
        "blocks.0.w_memory.weight": [1, 17, 18, 21, 16, 22, 11, 7],
        "blocks.0.w_out.weight": [4, 39, 33, 1, 34, 30, 14, 21],
        "blocks.1.w_in.weight": [16, 14, 3, 0, 21, 6, 17, 4],
        "blocks.1.w_memory.weight": [16, 14, 3, 0, 21, 6, 17, 4],
        "blocks.1.w_out.weight": [32, 22, 6, 19, 2, 18, 9, 29],
        "head.w_out.weight": [0, 1, 2, 3, 4, 5, 6, 7],
    }
    large = sample_permutation(1 << 16, seed=1 << 53, name="blocks.416.hidden")
    assert hashlib.sha256(large.astype("<i8")).hexdigest()[:32] == "76730b715bdff583763742b9a97b282d"
