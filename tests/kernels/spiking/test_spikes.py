"""Test packing, unpacking and joining bit-packed spikes."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.kernels.spiking.spikes import join_spikes, num_bit_bytes, pack_rows, unpack_rows

NUM_TOKENS = st.one_of(st.integers(0, 70), st.sampled_from([127, 128, 255, 256, 257, 300, 600]))


def make_spikes(seed: int, neurons: int, tokens: int) -> npt.NDArray[np.bool_]:
    return np.random.default_rng(seed).random((neurons, tokens)) < 0.5


@given(seed=st.integers(0, 2**32), neurons=st.integers(0, 9), tokens=NUM_TOKENS)
def test_pack_and_unpack_round_trip(seed: int, neurons: int, tokens: int) -> None:
    spikes = make_spikes(seed, neurons, tokens)
    bits = pack_rows(spikes)
    assert bits.size == num_bit_bytes(neurons, tokens)
    assert np.bitwise_count(bits).sum() == spikes.sum()
    assert np.array_equal(unpack_rows(bits, neurons, tokens), spikes)


@given(seed=st.integers(0, 2**32), tokens=NUM_TOKENS, sizes=st.lists(st.integers(1, 5), min_size=1))
def test_join_concatenates_populations(seed: int, tokens: int, sizes: list[int]) -> None:
    populations = [make_spikes(seed + index, size, tokens) for index, size in enumerate(sizes)]
    joined = join_spikes([pack_rows(spikes) for spikes in populations], sizes)
    assert joined.tobytes() == pack_rows(np.concatenate(populations)).tobytes()
