"""Test packing, unpacking, delaying and joining bit-packed spikes on every implementation."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.kernels import delay_spikes, join_spikes, num_bit_bytes, unpack_spikes
from spikemesh.kernels.spiking.spikes import count_spikes
from spikemesh.kernels.spiking.spikes_reference import pack_rows
from tests.kernels.guards import GuardedArrays
from tests.kernels.implementations import ALL, using

NUM_TOKENS = st.one_of(st.integers(0, 70), st.sampled_from([127, 128, 255, 256, 257, 300, 600]))
GUARD = np.full(67, 0xA5, np.uint8)
PLANES = st.sampled_from([1, 2])
"""Ordinary neurons have one bit plane, and bursting neurons have two."""


def random_spikes(seed: int, neurons: int, tokens: int, planes: int) -> npt.NDArray[np.uint8]:
    """Return random spike counts [neurons, tokens]."""
    values = np.random.default_rng(seed).integers(0, 1 << planes, (neurons, tokens), np.uint8)
    return values * (values > 1) if planes == 2 else values


def packed(spikes: npt.NDArray[np.uint8], planes: int) -> npt.NDArray[np.uint8]:
    bits = spikes[:, None] >> np.arange(planes, dtype=np.uint8)[:, None] & 1
    return pack_rows(bits.reshape(len(spikes) * planes, spikes.shape[1]) == 1)


@pytest.mark.parametrize("name", ALL)
@given(
    seed=st.integers(0, 2**32), neurons=st.integers(0, 9), tokens=NUM_TOKENS, fraction=st.floats(0, 1), planes=PLANES
)
def test_pack_and_unpack_round_trip(
    name: str, seed: int, neurons: int, tokens: int, fraction: float, planes: int
) -> None:
    spikes, guarded, first = random_spikes(seed, neurons, tokens, planes), GuardedArrays(), round(fraction * tokens)
    bits = packed(spikes, planes)
    assert bits.size == num_bit_bytes(neurons, tokens, planes) and count_spikes(bits, planes) == spikes.sum()
    out = guarded.allocate((neurons, tokens - first))
    with using(name):
        unpack_spikes(bits, neurons, tokens, first, out)
    guarded.check()
    assert np.array_equal(out, spikes[:, first:])


@pytest.mark.parametrize("name", ALL)
@given(seed=st.integers(0, 2**32), neurons=st.integers(0, 9), tokens=NUM_TOKENS, planes=PLANES, data=st.data())
def test_delay_shifts_spikes_and_pads_with_zeros(
    name: str, seed: int, neurons: int, tokens: int, planes: int, data: st.DataObject
) -> None:
    delay_values = st.one_of(st.integers(0, 9), st.integers(0, 700), st.sampled_from([63, 64, 65, 128, 256]))
    delays = np.array(data.draw(st.lists(delay_values, min_size=neurons, max_size=neurons)), np.int64)
    spikes, size = random_spikes(seed, neurons, tokens, planes), num_bit_bytes(neurons, tokens, planes)
    memory = np.concatenate([GUARD, np.full(size, 0xFF, np.uint8), GUARD])
    out = memory[len(GUARD) : len(GUARD) + size]
    with using(name):
        delay_spikes(packed(spikes, planes), delays, tokens, out)
    expected = np.zeros_like(spikes)
    for delayed, row, delay in zip(expected, spikes, delays.tolist(), strict=True):
        delayed[delay:] = row[: max(0, tokens - delay)]
    assert out.tobytes() == packed(expected, planes).tobytes()
    assert np.array_equal(memory[: len(GUARD)], GUARD) and np.array_equal(memory[len(GUARD) + size :], GUARD)


@given(seed=st.integers(0, 2**32), tokens=NUM_TOKENS, parts=st.lists(st.tuples(st.integers(1, 5), PLANES), min_size=1))
def test_join_concatenates_populations(seed: int, tokens: int, parts: list[tuple[int, int]]) -> None:
    """The populations may be any mix of bursting and ordinary ones."""
    spikes = [random_spikes(seed + i, neurons, tokens, planes) for i, (neurons, planes) in enumerate(parts)]
    sizes, planes = [neurons for neurons, _ in parts], [planes for _, planes in parts]
    joined = join_spikes([packed(*part) for part in zip(spikes, planes, strict=True)], sizes, planes)
    assert joined.tobytes() == packed(np.concatenate(spikes), max(planes)).tobytes()
