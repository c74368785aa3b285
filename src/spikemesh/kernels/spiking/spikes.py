"""Spikes packed into bits, in which initialization records the activity of a layer on its sample of text.

Packed spikes are a flat uint8 array with one bit per neuron and token. The tokens of a whole batch form a single axis,
on which step t of sequence b has the index `t * batch_size + b`. That axis is split into *blocks* of 256 tokens. A
block takes 32 bytes per neuron, so the array is laid out as [blocks, N, 32]. Within a byte, the earliest token is the
lowest bit. Bits after the last token are zero.

Shapes: N neurons, T tokens.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

Bits = npt.NDArray[np.uint8]

BLOCK_TOKENS = 256
BLOCK_BYTES = BLOCK_TOKENS // 8


def num_bit_bytes(num_neurons: int, num_tokens: int) -> int:
    """Return the size in bytes of an array of packed spikes."""
    return math.ceil(num_tokens / BLOCK_TOKENS) * num_neurons * BLOCK_BYTES


def join_spikes(populations: Sequence[Bits], sizes: Sequence[int]) -> Bits:
    """Concatenate the packed spikes of several populations along the neuron axis. `sizes` counts their neurons."""
    if len(populations) == 1:
        return populations[0]
    blocks = [bits.reshape(-1, size, BLOCK_BYTES) for bits, size in zip(populations, sizes, strict=True)]
    joined: Bits = np.concatenate(blocks, axis=1).reshape(-1)
    return joined


def pack_rows(spikes: npt.NDArray[np.bool_]) -> Bits:
    """Pack a boolean matrix [N, T]."""
    num_neurons, num_tokens = spikes.shape
    num_blocks = math.ceil(num_tokens / BLOCK_TOKENS)
    padded = np.zeros((num_neurons, num_blocks * BLOCK_TOKENS), np.bool_)
    padded[:, :num_tokens] = spikes
    packed = np.packbits(padded.reshape(num_neurons, num_blocks, BLOCK_TOKENS), axis=2, bitorder="little")
    return packed.transpose(1, 0, 2).reshape(-1)


def unpack_rows(bits: Bits, num_neurons: int, num_tokens: int) -> npt.NDArray[np.bool_]:
    """Invert `pack_rows`, returning a boolean matrix [N, T]."""
    num_blocks = math.ceil(num_tokens / BLOCK_TOKENS)
    blocks = bits.reshape(num_blocks, num_neurons, BLOCK_BYTES)
    rows = blocks.transpose(1, 0, 2).reshape(num_neurons, num_blocks * BLOCK_BYTES)
    return np.unpackbits(rows, axis=1, bitorder="little")[:, :num_tokens].view(np.bool_)
