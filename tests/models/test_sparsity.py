"""Tests of the spike-rate and weight-density measurements."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import torch

from spikemesh.models import SpikingLM, compute_weight_densities, measure_spike_rates


def test_spike_rates_and_weight_densities(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
    rates = measure_spike_rates(model, torch.from_numpy(tokens))
    assert set(rates) == {*model.graph.populations}
    assert all(0.05 < rate < 0.3 for rate in rates.values())
    assert not any(m._forward_hooks for m in model.modules()), "the meter must remove its hooks"
    densities = compute_weight_densities(model)
    assert set(densities) == {"total", *(name.removesuffix(".weight") for name in model.graph.fan_ins)}
    projections = {projection.name for projection in model.graph.projections.values()} - {"head"}
    assert all(abs(densities[name] - 0.25) < 0.01 for name in projections)
