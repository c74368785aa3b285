"""Tests that bit-packed spikes give the same outputs and gradients as float spikes."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor

from spikemesh.snn import LIF, AxonDelay, SparseLinear, make_balanced_mask
from spikemesh.snn.memory_format import to_feature_major
from spikemesh.snn.packed import PackedSpikes

LENGTH, BATCH, NEURONS, DELAYS = 11, 5, 7, 4


def make_population(*, bursts: bool = False) -> LIF:
    random = torch.Generator().manual_seed(2)
    neurons = LIF(NEURONS, beta=0.6, surrogate_slope=1.0, bursts=bursts)
    with torch.no_grad():
        neurons.threshold.uniform_(0.2, 0.8, generator=random)
    return neurons


def make_currents(length: int = LENGTH) -> Tensor:
    return torch.randn(length, BATCH, NEURONS, generator=torch.Generator().manual_seed(1)).requires_grad_()


def assert_packed_matches_float(run: Any, length: int = LENGTH) -> None:
    """Check that `run(spikes, v)` gives the same outputs and gradients for packed and float spikes."""
    for bursts in (False, True):
        for one, other in zip(*run_packed_and_float(run, length, bursts), strict=True):
            assert torch.equal(one, other) and bool(other.any())


def run_packed_and_float(run: Any, length: int, bursts: bool) -> list[list[Tensor]]:
    results = []
    for packed in (True, False):
        neurons, x = make_population(bursts=bursts), make_currents(length)
        spikes, v = neurons(to_feature_major(x), torch.zeros(BATCH, NEURONS), packed=packed)
        assert isinstance(spikes, PackedSpikes if packed else Tensor) and tuple(spikes.shape) == x.shape
        outputs = run(spikes, v)
        random = torch.Generator().manual_seed(3)
        sum((part * torch.randn(part.shape, generator=random)).sum() for part in outputs).backward()
        results.append([part.detach() for part in outputs] + [x.grad, neurons.leak_logit.grad, neurons.threshold.grad])
    return results


def as_floats(spikes: PackedSpikes | Tensor) -> Tensor:
    return spikes.unpack() if isinstance(spikes, PackedSpikes) else spikes


def test_packed_spikes_and_gradients_match_floats() -> None:
    assert_packed_matches_float(lambda spikes, v: [as_floats(spikes), v])


@pytest.mark.parametrize("num_steps", [1, 3, LENGTH])
def test_unpack_last_matches_slicing(num_steps: int) -> None:
    assert_packed_matches_float(
        lambda spikes, _v: [spikes.unpack_last(num_steps) if isinstance(spikes, PackedSpikes) else spikes[-num_steps:]]
    )


@pytest.mark.parametrize("length", [2, 3, LENGTH])
@pytest.mark.parametrize("buffer_value", [0.0, 1.0])
def test_packed_delay_matches_float_delay(length: int, buffer_value: float) -> None:
    axons, buffer = AxonDelay(NEURONS, num_delays=DELAYS), torch.full((DELAYS - 1, BATCH, NEURONS), buffer_value)

    def run(spikes: PackedSpikes | Tensor, _v: Tensor) -> list[Tensor]:
        delayed, new_buffer = axons(spikes, buffer)
        return [as_floats(delayed), new_buffer]

    assert_packed_matches_float(run, length)


def make_two_input_layer() -> SparseLinear:
    return SparseLinear(make_balanced_mask(6, 2 * NEURONS, NEURONS))


def test_sparse_linear_accepts_several_packed_populations() -> None:
    layer = make_two_input_layer()
    with torch.no_grad():
        layer.weight.random_(-4, 5, generator=torch.Generator().manual_seed(4))  # integer weights avoid rounding

    def run(spikes: PackedSpikes | Tensor, _v: Tensor) -> list[Tensor]:
        return [layer(spikes, spikes)]

    assert_packed_matches_float(run)


def test_sparse_linear_rejects_mixed_packed_and_float_inputs() -> None:
    spikes, _ = make_population()(to_feature_major(make_currents()), torch.zeros(BATCH, NEURONS), packed=True)
    with pytest.raises(ValueError, match="cannot mix packed and unpacked"):
        make_two_input_layer()(spikes, torch.zeros(LENGTH, BATCH, NEURONS))


def test_rate_matches_mean_of_unpacked_spikes() -> None:
    spikes, _ = make_population()(to_feature_major(make_currents()), torch.zeros(BATCH, NEURONS), packed=True)
    assert isinstance(spikes, PackedSpikes)
    assert spikes.rate == pytest.approx(float(spikes.unpack().detach().mean())) and 0.1 < spikes.rate < 0.9
    assert spikes.carrier.untyped_storage().nbytes() == 4, "the carrier must hold a single element"
