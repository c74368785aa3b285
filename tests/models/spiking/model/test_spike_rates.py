"""Tests of the spike-rate measurement."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import pytest
import torch

from spikemesh.models.spiking.model import SpikingLM, measure_spike_rates


def test_spike_rates_cover_every_population(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
    rates = measure_spike_rates(model, torch.from_numpy(tokens))
    assert set(rates) == {*model.config.layout.populations}
    config = model.config
    hidden_rate = np.average([config.ff_rate_init, config.rate_init], weights=[config.d_ff, config.d_memory])
    expected = {name: hidden_rate if name.endswith(".hidden") else config.rate_init for name in rates}
    assert rates == pytest.approx(expected, abs=0.01)
    assert not any(m._forward_hooks for m in model.modules()), "the meter must remove its hooks"
