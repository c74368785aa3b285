"""NumPy reference implementation of `spikes`, which operates on spikes that are packed into bits.

Packed spikes (`bits`) are a flat uint8 array that stores a boolean matrix [rows, T]. The tokens are split into *blocks*
of 256. A block takes 32 bytes per row, so the array is laid out as [blocks, rows, 32]. Within a byte, the earliest
token is the lowest bit. Bits after the last token are zero.

An ordinary neuron spikes at most once per token and takes one row. A bursting neuron emits 0 to 3 spikes per token and
takes two adjacent rows: one for the low bit of its spike count, and one for the high bit. The rows of a neuron are
called its *planes*.

Shapes: N neurons, T tokens.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.spiking.spikes import BLOCK_BYTES, BLOCK_TOKENS, Bits, Floats, num_bit_bytes


def delay_spikes(bits: Bits, delays: npt.NDArray[np.int64], num_tokens: int, out: Bits) -> None:
    """Write the spikes to `out`, with neuron n shifted later by `delays[n]` tokens and zeros shifted in."""
    num_planes = _num_planes(bits, len(delays), num_tokens)
    spikes = unpack_rows(bits, len(delays) * num_planes, num_tokens)
    delayed = np.zeros_like(spikes)
    for row, target, delay in zip(spikes, delayed, delays.repeat(num_planes).tolist(), strict=True):
        target[delay:] = row[: max(0, num_tokens - delay)]
    out[:] = pack_rows(delayed)


def unpack_spikes(bits: Bits, num_neurons: int, num_tokens: int, first_token: int, out: Floats) -> None:
    """Fill `out` with each neuron's spike counts, from `first_token` on, for as many tokens as fit."""
    if out.size:
        rows = out.reshape(num_neurons, -1)
        rows[:] = unpack_counts(bits, num_neurons, num_tokens)[:, first_token : first_token + rows.shape[1]]


def unpack_counts(bits: Bits, num_neurons: int, num_tokens: int) -> Floats:
    """Return each neuron's spike count at each token [N, T]."""
    num_planes = _num_planes(bits, num_neurons, num_tokens)
    planes = unpack_rows(bits, num_neurons * num_planes, num_tokens).reshape(num_neurons, num_planes, num_tokens)
    counts: Floats = (planes * (1 << np.arange(num_planes))[:, None]).sum(1, dtype=np.float32)
    return counts


def _num_planes(bits: Bits, num_neurons: int, num_tokens: int) -> int:
    """Infer the number of planes per neuron (1 or 2) from the size of `bits`."""
    num_planes, remainder = divmod(len(bits), max(1, num_bit_bytes(num_neurons, num_tokens)))
    if remainder or (num_planes not in (1, 2) and len(bits)):
        raise ValueError("the size of `bits` does not match the numbers of neurons and tokens")
    return max(1, num_planes)


def pack_rows(spikes: npt.NDArray[np.bool_]) -> Bits:
    """Pack a boolean matrix [rows, T] into the flat layout [blocks, rows, 32]."""
    (num_rows, num_tokens), num_blocks = spikes.shape, -(-spikes.shape[1] // BLOCK_TOKENS)
    padded = np.zeros((num_rows, num_blocks * BLOCK_TOKENS), np.bool_)
    padded[:, :num_tokens] = spikes
    packed = np.packbits(padded.reshape(num_rows, num_blocks, BLOCK_TOKENS), axis=2, bitorder="little")
    return packed.transpose(1, 0, 2).reshape(-1)


def unpack_rows(bits: Bits, num_rows: int, num_tokens: int) -> npt.NDArray[np.bool_]:
    """Invert `pack_rows`, returning a boolean matrix [rows, T]."""
    num_blocks = -(-num_tokens // BLOCK_TOKENS)
    blocks = bits.reshape(num_blocks, num_rows, BLOCK_BYTES)
    rows = blocks.transpose(1, 0, 2).reshape(num_rows, num_blocks * BLOCK_BYTES)
    return np.unpackbits(rows, axis=1, bitorder="little")[:, :num_tokens].view(np.bool_)
