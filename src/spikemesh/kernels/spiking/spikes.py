"""Operations on bit-packed spikes, which the LIF kernels write and the sparse products read.

Tokens are split into blocks of 256, and a block holds 32 bytes per neuron: [blocks, N, 32]. The first token of a byte
is its lowest bit, and bits after the last token are zero. Bursting neurons have two bit *planes*, [blocks, N, 2, 32],
and their spike count is plane 0 + 2 * plane 1.

Shapes: N neurons. The token axis covers the whole batch, in the order `step * batch_size + row`.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import flat_view, implementation

Floats = npt.NDArray[np.float32]
Bits = npt.NDArray[np.uint8]

BLOCK_TOKENS = 256
BLOCK_BYTES = BLOCK_TOKENS // 8


def num_bit_bytes(num_neurons: int, num_tokens: int, num_planes: int = 1) -> int:
    """Return the size in bytes of an array of packed spikes."""
    return -(-num_tokens // BLOCK_TOKENS) * num_neurons * num_planes * BLOCK_BYTES


def count_spikes(bits: Bits, num_planes: int = 1) -> int:
    """Return the total number of spikes over all neurons and tokens."""
    counts = np.bitwise_count(bits.view(np.uint64)).reshape(-1, num_planes, BLOCK_BYTES // 8)
    # Sum each plane separately, because summing over two axes at once is nine times slower.
    planes = (np.ascontiguousarray(counts[:, plane]).sum(dtype=np.uint64) for plane in range(num_planes))
    return sum(int(count) << plane for plane, count in enumerate(planes))


def join_spikes(populations: Sequence[Bits], sizes: Sequence[int], num_planes: Sequence[int] = ()) -> Bits:
    """Concatenate populations along the neuron axis. If any has two planes, the others get a zero second plane."""
    if len(populations) == 1:
        return populations[0]
    max_planes, blocks = max(num_planes, default=1), []
    for bits, size, planes in zip(populations, sizes, num_planes or (1,) * len(sizes), strict=True):
        padded = np.pad(bits.reshape(-1, planes, BLOCK_BYTES), ((0, 0), (0, max_planes - planes), (0, 0)))
        blocks.append(padded.reshape(-1, size, max_planes * BLOCK_BYTES))
    joined: Bits = np.concatenate(blocks, axis=1).reshape(-1)
    return joined


def delay_spikes(bits: Bits, delays: npt.NDArray[np.int64], num_tokens: int, out: Bits) -> None:
    """Delay each neuron's spikes by `delays` [N] tokens. `out` starts with zeros, and the last spikes are dropped."""
    implementation("spiking.spikes_reference").delay_spikes(bits, delays, num_tokens, out)


def unpack_spikes(bits: Bits, num_neurons: int, num_tokens: int, first: int, out: Floats) -> None:
    """Fill `out` [N, ...] with each neuron's spike counts, starting at token `first`."""
    implementation("spiking.spikes_reference").unpack_spikes(bits, num_neurons, num_tokens, first, flat_view(out))
