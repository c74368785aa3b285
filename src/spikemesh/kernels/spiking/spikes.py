"""Operations on spikes that are packed into bits. The neuron kernels write this format, and sparse layers read it.

Packed spikes are a flat uint8 array with one bit per neuron and token. The tokens of a whole batch form a single axis,
on which step t of sequence b has the index `t * batch_size + b`. That axis is split into *blocks* of 256 tokens. A
block takes 32 bytes per neuron, so the array is laid out as [blocks, N, 32]. Within a byte, the earliest token is the
lowest bit. Bits after the last token are zero.

Bursting neurons emit 0 to 3 spikes per token, so their spike count needs two bits. The low bits and the high bits are
stored separately, as two *planes*, in the layout [blocks, N, 2, 32]. The count is plane 0 + 2 * plane 1.

Shapes: N neurons.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import flat_view, native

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
    """Concatenate the packed spikes of several populations (layers of neurons) along the neuron axis.

    Args:
        sizes: Number of neurons in each population.
        num_planes: Number of planes of each population, 1 by default. If any population has two planes, the others get
            a second plane of zeros.
    """
    if len(populations) == 1:
        return populations[0]
    max_planes, blocks = max(num_planes, default=1), []
    for bits, size, planes in zip(populations, sizes, num_planes or (1,) * len(sizes), strict=True):
        padded = np.pad(bits.reshape(-1, planes, BLOCK_BYTES), ((0, 0), (0, max_planes - planes), (0, 0)))
        blocks.append(padded.reshape(-1, size, max_planes * BLOCK_BYTES))
    joined: Bits = np.concatenate(blocks, axis=1).reshape(-1)
    return joined


def delay_spikes(bits: Bits, delays: npt.NDArray[np.int64], num_tokens: int, out: Bits) -> None:
    """Write the spikes to `out`, with neuron n shifted later by `delays[n]` positions on the token axis.

    To delay a neuron by one time step, shift it by `batch_size` positions. The vacated positions at the start become
    zero. Spikes that are shifted past the last token are dropped.
    """
    native.delay_spikes(bits, delays, num_tokens, out)


def unpack_spikes(bits: Bits, num_neurons: int, num_tokens: int, first_token: int, out: Floats) -> None:
    """Fill `out` [N, ...] with each neuron's spike counts, from `first_token` on.

    `num_tokens` is the number of tokens in `bits`. The size of `out` determines how many of them are unpacked.
    """
    native.unpack_spikes(bits, num_neurons, num_tokens, first_token, flat_view(out))
