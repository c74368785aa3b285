"""Tests that the trace-based STDP drift equals the sum over all spike pairs."""

from __future__ import annotations

import math

import torch

from spikemesh.models.spiking.layers import StdpWindow
from testbed.stdp import stdp_drift

WINDOW = StdpWindow(potentiation=0.7, potentiation_tau=3.0, depression_tau=5.0, depression_ratio=1.1)


def make_spike_trains(seed: int, num_neurons: int, length: int = 20) -> torch.Tensor:
    g = torch.Generator().manual_seed(seed)
    return (torch.rand(length, 2, num_neurons, generator=g) < 0.3).double()


def pair_drift(pre: torch.Tensor, post: torch.Tensor) -> float:
    """Sum the STDP window over every spike pair of two spike trains [L]."""
    total = 0.0
    for t_pre in pre.nonzero().flatten().tolist():
        for t_post in post.nonzero().flatten().tolist():
            d = t_post - t_pre
            if d >= 0:
                total += WINDOW.potentiation * math.exp(-d / WINDOW.potentiation_tau)
            else:
                total -= WINDOW.depression * math.exp((d + 1) / WINDOW.depression_tau)
    return total


def test_drift_matches_sum_over_all_spike_pairs() -> None:
    pre = make_spike_trains(1, 4)
    post = make_spike_trains(2, 3)
    drift = stdp_drift(pre, post, WINDOW)
    for i in range(3):
        for j in range(4):
            expected = sum(pair_drift(pre[:, b, j], post[:, b, i]) for b in range(2)) / (20 * 2)
            assert math.isclose(drift[i, j].item(), expected, rel_tol=1e-9, abs_tol=1e-12)


def test_uncorrelated_trains_depress_by_the_ratio() -> None:
    g = torch.Generator().manual_seed(8)
    pre, post = ((torch.rand(4000, 20, 1, generator=g) < 0.2).double() for _ in range(2))
    window = StdpWindow(depression_ratio=1.5)
    area = window.potentiation / (1 - window.potentiation_decay)
    expected = (1 - 1.5) * area * float(pre.mean() * post.mean())
    assert math.isclose(stdp_drift(pre, post, window).item(), expected, rel_tol=0.05)
