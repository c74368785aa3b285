"""NumPy reference implementation of the operations on bit-packed spikes (see `spikes`).

Shapes: N neurons, T tokens.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.spiking.spikes import BLOCK_BYTES, BLOCK_TOKENS, Bits, Floats, num_bit_bytes


def delay_spikes(bits: Bits, delays: npt.NDArray[np.int64], num_tokens: int, out: Bits) -> None:
    num_planes = _num_planes(bits, len(delays), num_tokens)
    spikes = unpack_rows(bits, len(delays) * num_planes, num_tokens)
    delayed = np.zeros_like(spikes)
    for row, target, delay in zip(spikes, delayed, delays.repeat(num_planes).tolist(), strict=True):
        target[delay:] = row[: max(0, num_tokens - delay)]
    out[:] = pack_rows(delayed)


def unpack_spikes(bits: Bits, num_neurons: int, num_tokens: int, first: int, out: Floats) -> None:
    if out.size:
        rows = out.reshape(num_neurons, -1)
        rows[:] = unpack_counts(bits, num_neurons, num_tokens)[:, first : first + rows.shape[1]]


def unpack_counts(bits: Bits, num_neurons: int, num_tokens: int) -> Floats:
    """Return each neuron's spike count at each token [N, T]."""
    num_planes = _num_planes(bits, num_neurons, num_tokens)
    planes = unpack_rows(bits, num_neurons * num_planes, num_tokens).reshape(num_neurons, num_planes, num_tokens)
    counts: Floats = (planes * (1 << np.arange(num_planes))[:, None]).sum(1, dtype=np.float32)
    return counts


def _num_planes(bits: Bits, num_neurons: int, num_tokens: int) -> int:
    num_planes, remainder = divmod(len(bits), max(1, num_bit_bytes(num_neurons, num_tokens)))
    if remainder or (num_planes not in (1, 2) and len(bits)):
        raise ValueError("the size of `bits` does not match the numbers of neurons and tokens")
    return max(1, num_planes)


def pack_rows(spikes: npt.NDArray[np.bool_]) -> Bits:
    """Pack booleans [N, T] into bits."""
    (num_neurons, num_tokens), num_blocks = spikes.shape, -(-spikes.shape[1] // BLOCK_TOKENS)
    padded = np.zeros((num_neurons, num_blocks * BLOCK_TOKENS), np.bool_)
    padded[:, :num_tokens] = spikes
    packed = np.packbits(padded.reshape(num_neurons, num_blocks, BLOCK_TOKENS), axis=2, bitorder="little")
    return packed.transpose(1, 0, 2).reshape(-1)


def unpack_rows(bits: Bits, num_neurons: int, num_tokens: int) -> npt.NDArray[np.bool_]:
    """Unpack bits into booleans [N, T]."""
    num_blocks = -(-num_tokens // BLOCK_TOKENS)
    rows = (
        bits.reshape(num_blocks, num_neurons, BLOCK_BYTES)
        .transpose(1, 0, 2)
        .reshape(num_neurons, num_blocks * BLOCK_BYTES)
    )
    return np.unpackbits(rows, axis=1, bitorder="little")[:, :num_tokens].view(np.bool_)
