"""The STDP scheme of `init_study` changes the weights, but keeps their moments and the spike rates."""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pytest
import torch

from benchmarks.model.support.init_schemes import CALIBRATED, STDP, initialize_with_scheme
from spikemesh.lm.data import sample_batch
from spikemesh.lm.model import measure_spike_rates
from spikemesh.lm.presets import load_preset

TEXT = np.frombuffer(Path(argparse.__file__).read_bytes(), np.uint8)


def sample_sequences(index: int) -> npt.NDArray[np.int64]:
    return sample_batch(TEXT, seed=0, step=index, batch_size=8, seq_len=64)


def test_stdp_keeps_each_neurons_moments_and_the_target_rates() -> None:
    config = load_preset("tiny").model
    before = initialize_with_scheme(CALIBRATED, config, sample_sequences, seed=0)
    after = initialize_with_scheme(STDP, config, sample_sequences, seed=0)
    old = before.get_parameter("blocks.0.w_in.weight")
    new = after.get_parameter("blocks.0.w_in.weight")
    assert (new - old).norm() > 0.1 * old.norm()
    torch.testing.assert_close(torch.std_mean(new, 1), torch.std_mean(old, 1))
    for rate in measure_spike_rates(after, torch.from_numpy(sample_sequences(0))).values():
        assert rate == pytest.approx(config.target_rate, rel=0.02)
