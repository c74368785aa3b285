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
    assert rates.pop("head.input") == pytest.approx(model.config.head_rate, abs=0.01)
    assert rates == pytest.approx(dict.fromkeys(rates, model.config.block_rate), abs=0.01)
    assert not any(m._forward_hooks for m in model.modules()), "the meter must remove its hooks"
