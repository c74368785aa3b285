"""NumPy reference implementation of `events`, which runs a spiking network one token at a time.

It adds numbers in the same order as `cpp/spiking/events.cpp`, so the results are bit-identical.

A *population* is a layer of leaky integrate-and-fire neurons. A *projection* is a sparse weight matrix, whose nonzero
entries are the *synapses*. A projection carries spikes to a later population, to the residual stream, or to the
*readout* layer that produces the logits. A *lane* holds one sequence of a batch. There are 32 lanes if the `pull`
argument of `EventRunner` is set, and otherwise one. A *bursting* neuron emits up to three spikes per token.
`event_network.EventNetwork` and `events.EventState` describe the arrays.

Shapes: D residual stream width, N neurons, H heads of the associative memory in `fast_weights`.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.spiking.fast_weights import HEAD_DIM, HEAD_INPUTS, HEAD_STATE_SIZE, step_fast_weights
from spikemesh.kernels.spiking.ngrams import lookup_rows
from spikemesh.kernels.spiking.quantization import WeightDType, unpack_int4

Array = npt.NDArray[Any]
Floats = npt.NDArray[np.float32]
TO_STREAM, TO_READOUT = -1, -2


class EventRunner:
    """The reference backend. It takes the same arguments as the compiled `EventRunner`, but does not validate them."""

    def __init__(
        self,
        weight_dtype: int,
        pull: bool,
        embedding: Floats,
        delay_mix: Floats,
        populations: Sequence[tuple[Floats, Floats, bool, bool, bool, int, Any, Sequence[int]]],
        projections: Sequence[tuple[int, int, Floats | None]],
        readout_leak: Floats,
        bias: Floats,
        ngrams: Sequence[tuple[int, int, int, Array, Floats | None]],
        copy_head: tuple[Floats, Floats, float, float] | None,
        blocks: tuple[Sequence[Array], Sequence[tuple[int, int, Array]]] | None,
    ) -> None:
        self._lanes = 32 if pull else 1
        self._embedding = embedding.reshape(256, -1)
        self._delay_mix = delay_mix.reshape(-1, self._embedding.shape[1])
        self._populations, self._projections = populations, projections
        self._matrices: Sequence[_Matrix | _Blocks]
        if blocks is None:
            self._matrices, self._readout_groups = [_Matrix(p[6], weight_dtype, pull) for p in populations], 1
        else:
            self._matrices = _split_blocks(*blocks, [p[7] for p in populations], [size for size, *_ in projections])
            self._readout_groups = blocks[1][[target for _, target, _ in projections].index(TO_READOUT)][1]
        self._readout_leak, self._bias = readout_leak, bias
        self._ngrams = [
            (order, first, raw.view(np.float32 if scale is None else np.int8).reshape(-1, width), scale)
            for order, first, width, raw, scale in ngrams
        ]
        self._copy_head = None if copy_head is None else CopyHead(*copy_head)
        self.fired: list[npt.NDArray[np.uint32]] = []
        """Each population's spike counts [N, lanes] at the last step. The compiled class does not record them."""
        self.copies: tuple[Array, Array] | None = None
        """The result of `CopyHead.step` for the last active lane at the last step."""

    def step(
        self,
        position: int,
        token: Array,
        active_lanes: int,
        num_generated: int,
        tokens: Array,
        potentials: Floats,
        delay_buffer: Array,
        spike_counts: Array,
        context: Array,
        match_lengths: Array,
        fast_state: Floats,
        logits: Floats,
    ) -> None:
        """Advance by one token, updating the state arrays and writing `logits`.

        Bit i of `active_lanes` is set if lane i is in use.
        """
        lanes = self._lanes
        heads = fast_state.reshape(lanes, -1, HEAD_STATE_SIZE)
        *v, y = np.split(potentials.reshape(-1, lanes), np.cumsum([len(leak) for leak, *_ in self._populations]))
        is_active = (np.uint64(active_lanes) >> np.arange(lanes, dtype=np.uint64) & np.uint64(1)).astype(bool)
        u = self._input_currents(position, token, tokens.reshape(-1, lanes))
        sums: dict[int, Array] = {}
        delay_offset = 0
        self.fired = []
        for index, (leak, threshold, reads_stream, bursts, fast, num_delays, _, outgoing) in enumerate(
            self._populations
        ):
            x = u if reads_stream else self._incoming_currents(index, sums)
            if fast:
                own_heads, heads = np.split(heads, [len(leak) // HEAD_DIM], axis=1)
                x = _step_heads(x, own_heads, is_active)
            fired = fire(x, v[index], leak, threshold, bursts)
            self.fired.append(fired)
            spike_counts[index] += fired[:, is_active].sum()
            if num_delays > 1:
                words = _pack_lanes(fired, bursts)
                ring = delay_buffer[delay_offset : (delay_offset := delay_offset + num_delays * words.size)]
                ring = ring.reshape(num_delays, *words.shape)
                ring[position % num_delays] = words
                fired = _unpack_lanes(_read_delayed(position, ring), lanes)
            sizes = [self._projections[i][0] for i in outgoing]
            partial_sums = [sums.get(i, np.zeros((size, lanes))) for i, size in zip(outgoing, sizes, strict=True)]
            totals = self._matrices[index].propagate(fired, np.concatenate([np.zeros((0, lanes)), *partial_sums]))
            sums |= dict(zip(outgoing, np.split(totals, np.cumsum(sizes, dtype=int)), strict=False))
            for i in outgoing:
                if self._projections[i][1] == TO_STREAM and self._is_complete(i, index):
                    u = u + self._currents(i, sums)
        x = next(self._currents(i, sums) for i, (_, target, _) in enumerate(self._projections) if target == TO_READOUT)
        x = x.reshape(self._readout_groups, -1, lanes).swapaxes(0, 1).reshape(-1, lanes)  # byte b is in group b mod G
        y[:] = fused_multiply_add(self._readout_leak[:, None], y, x)
        logits.reshape(lanes, -1)[:] = (y + self._bias[:, None]).T
        if self._copy_head is not None:
            per_lane = (array.reshape(lanes, -1) for array in (context, match_lengths, logits))
            for row in itertools.compress(zip(token, *per_lane, strict=True), is_active):
                self.copies = self._copy_head.step(position, num_generated, *row)

    def _is_complete(self, projection: int, population: int) -> bool:
        """Return whether `population` is the projection's last source."""
        return all(projection not in outgoing for *_, outgoing in self._populations[population + 1 :])

    def _incoming_currents(self, population: int, sums: dict[int, Array]) -> Floats:
        return next(self._currents(i, sums) for i, (_, to, _) in enumerate(self._projections) if to == population)

    def _currents(self, projection: int, sums: dict[int, Array]) -> Floats:
        scale = self._projections[projection][2]
        return sums[projection] if scale is None else scale[:, None] * sums[projection].astype(np.float32)

    def _input_currents(self, position: int, token: Array, tokens: Array) -> Floats:
        """Record the new token and return the input currents of the residual stream [D, lanes]."""
        tokens[position % len(tokens)] = token
        u = self._delay_mix[0][:, None] * self._embedding[token].T
        for k in range(1, len(self._delay_mix)):
            past_token = tokens[(position - k) % len(tokens)]
            delayed = self._delay_mix[k][:, None] * self._embedding[np.maximum(past_token, 0)].T
            u = np.where(past_token >= 0, u + delayed, u)
        u = np.asarray(u, np.float32)
        history = np.roll(tokens, -1 - position, axis=0).astype(np.int64)
        for order, first, rows, scale in self._ngrams:
            (chosen,) = lookup_rows(order, len(rows), history, length=1)
            u[first : first + rows.shape[1]] += rows[chosen].T if scale is None else scale[chosen] * rows[chosen].T
        return u


class CopyHead:
    """Raises the logits of the bytes that followed earlier occurrences (*matches*) of the most recent bytes.

    `snn/copy_head.py` has the equations. Each lane's state consists of `context`, which holds the recent tokens, and
    `match_lengths`, which holds the length of the match at each distance.
    """

    def __init__(self, weight: Floats, decay: Floats, prior: float, gain: float) -> None:
        self._weight, self._decay, self._prior, self._gain = weight, decay, np.float32(prior), np.float32(gain)

    def step(
        self, position: int, num_generated: int, token: int, context: Array, match_lengths: Array, logits: Floats
    ) -> tuple[Array, Array]:
        """Add the copy head's prediction for the next token to `logits` [256].

        The model generated the last `num_generated` tokens itself. To keep the model from repeating its own output,
        matches within those tokens are ignored. A match in the earlier text counts only if it is longer than every
        ignored match.

        Returns:
            Two arrays with one entry per match: how many tokens ago the copied byte occurred, and how much the match
            added to that byte's logit.
        """
        span = len(self._decay)
        phase, num_distances = position % span, min(position, span)
        if not phase:
            context[span:] = context[:span]
        latest = context[span - 1 - phase :]
        latest[0] = token
        extended = np.minimum(match_lengths[:num_distances].astype(int) + 1, len(self._weight) - 1)
        match_lengths[:num_distances] = np.where(latest[1 : num_distances + 1] == latest[0], extended, 0)
        lengths = match_lengths[:num_distances]
        ages = np.flatnonzero(lengths > lengths[:num_generated].max(initial=0))
        weights = (self._weight[match_lengths[ages]] * self._decay[ages]).astype(np.float64)
        total = np.add.accumulate(weights)[-1] if len(weights) else 0.0  # adds left to right, unlike `np.sum`
        if total == 0:
            return ages, weights
        scale = np.float64(self._gain) / (np.float64(self._prior) + total)
        logits += (scale * np.bincount(latest[ages], weights, 256)).astype(np.float32)
        return ages, scale * weights


def _step_heads(x: Floats, heads: Floats, is_active: npt.NDArray[np.bool_]) -> Floats:
    """Pass the currents `x` through H fast-weight heads, which are associative memories (see `fast_weights`).

    Each head maps 97 rows of `x` to 32 output rows. `heads` [lanes, H, state size] holds the memories and is updated in
    place. The output of inactive lanes is 0.
    """
    outputs = np.zeros((len(heads), heads.shape[1] * HEAD_DIM), np.float32)
    state = heads[is_active].reshape(-1, HEAD_STATE_SIZE)
    outputs[is_active] = step_fast_weights(x.T[is_active].reshape(-1, HEAD_INPUTS), state).reshape(-1, outputs.shape[1])
    heads[is_active] = state.reshape(-1, *heads.shape[1:])
    return outputs.T


def fire(x: Floats, v: Floats, leak: Floats, threshold: Floats, bursts: bool) -> npt.NDArray[np.uint32]:
    """Update the potentials `v` in place and return the spike counts [N, lanes]."""
    u, threshold = fused_multiply_add(leak[:, None], v, x), threshold[:, None]
    v[:] = np.where(u >= threshold, np.float32(0), u)
    thresholds = [np.float32(k) * threshold for k in ((1, 2, 3) if bursts else (1,))]
    return np.asarray(np.sum([u >= level for level in thresholds], axis=0, dtype=np.uint32))


def _pack_lanes(spikes: Array, bursts: bool) -> npt.NDArray[np.uint32]:
    """Pack spike counts [N, lanes] into 32-bit words [N, words], for the buffer that holds delayed spikes.

    With a single lane, the counts are stored unchanged. With 32 lanes, each word holds one bit per lane. A bursting
    neuron's count has two bits, so the neuron then takes two words: one for the low bits and one for the high bits.
    """
    if spikes.shape[1] == 1:
        return spikes.astype(np.uint32)
    lanes = np.arange(spikes.shape[1], dtype=np.uint32)
    digits = [spikes >> digit & 1 for digit in range(1 + bursts)]
    return np.stack([(digit.astype(np.uint32) << lanes).sum(axis=1, dtype=np.uint32) for digit in digits], axis=1)


def _unpack_lanes(words: Array, num_lanes: int) -> npt.NDArray[np.uint32]:
    """Invert `_pack_lanes`."""
    if num_lanes == 1:
        return words
    lanes = np.arange(num_lanes, dtype=np.uint32)
    return np.asarray(sum((words[:, [digit]] >> lanes & 1) << digit for digit in range(words.shape[1])), np.uint32)


def _read_delayed(position: int, delay_buffer: Array) -> Array:
    """Return the packed spikes [N, words] that arrive now.

    The neurons are split into one group per delay, and the spikes of group k arrive k tokens after they were fired.
    """
    num_delays, size, _ = delay_buffer.shape
    words: Array = np.empty_like(delay_buffer[0])
    for k in range(num_delays):
        neurons = slice(size * k // num_delays, size * (k + 1) // num_delays)
        words[neurons] = delay_buffer[(position - k) % num_delays, neurons]
    return words


class _Matrix:
    """A population's outgoing synapses, as parallel arrays of source neurons, targets and weights."""

    def __init__(self, synapses: tuple[Array, Array, Array], dtype: int, pull: bool) -> None:
        starts, indices, raw = synapses
        values: Array = raw.view(np.float32) if dtype == 0 else raw.view(np.int8)
        if dtype == WeightDType.INT4:
            values = unpack_int4(raw[:, None], 2).reshape(-1)
        counts: Array = np.diff(starts.astype(np.int64))
        owners, others = np.repeat(np.arange(len(counts)), counts), indices.astype(np.int64)
        self._sources: Array = others if pull else owners
        self._targets: Array = owners if pull else others
        self._values = values if dtype == 0 else values.astype(np.int32)

    def propagate(self, spikes: Array, initial: Array) -> Array:
        """Return `initial` [N, lanes] plus the weights of the synapses whose source neuron spiked, once per spike.

        `np.add.at` adds each target's inputs one at a time in source order, so it rounds like the compiled kernel.
        """
        sums = initial.astype(self._values.dtype)
        for lane in range(sums.shape[1]):
            counts = spikes[self._sources, lane].astype(sums.dtype)
            active = counts > 0
            np.add.at(sums[:, lane], self._targets[active], counts[active] * self._values[active])
        return sums


class _Blocks:
    """A population's rows in its block-sparse projections, as (rows [G, N / G, bytes or floats], row length) each."""

    def __init__(self, slots: Array, parts: Sequence[tuple[Array, int]]) -> None:
        self._slots, self._parts = slots, parts

    def propagate(self, spikes: Array, initial: Array) -> Array:
        """Return `initial` [outputs, 1] plus the rows of the neurons that spiked, added in shuffled order."""
        shuffled = np.zeros(len(spikes), np.int8)
        shuffled[self._slots] = spikes[:, 0]
        sums: list[Array] = []
        offset = 0
        for blocks, length in self._parts:
            dtype = np.float32 if blocks.dtype == np.float32 else np.int32
            for block, counts in zip(blocks, shuffled.reshape(len(blocks), -1), strict=True):
                rows = unpack_int4(block[counts > 0], length) if block.dtype == np.uint8 else block[counts > 0]
                start = initial[offset : (offset := offset + length)].T.astype(dtype)
                terms = np.concatenate([start, counts[counts > 0, None].astype(dtype) * rows])
                # Unlike `np.sum`, `accumulate` always adds floats in order.
                sums.append(np.add.accumulate(terms)[-1] if dtype is np.float32 else terms.sum(axis=0, dtype=dtype))
        return np.concatenate(sums)[:, None] if sums else initial


def _split_blocks(
    slots: Sequence[Array],
    blocks: Sequence[tuple[int, int, Array]],
    outgoing: Sequence[Sequence[int]],
    sizes: Sequence[int],
) -> list[_Blocks]:
    """Split each projection's blocks by source population. `sizes` are the projections' numbers of outputs."""
    remaining = []
    for (dtype, groups, raw), size in zip(blocks, sizes, strict=True):
        length = (size // groups + 1) // 2 if dtype == WeightDType.INT4 else size // groups
        remaining.append(raw.view((np.float32, np.int8, np.uint8)[dtype]).reshape(groups, -1, length))
    matrices = []
    for own_slots, projections in zip(slots, outgoing, strict=True):
        parts = []
        for i in projections:
            rows, remaining[i] = np.split(remaining[i], [len(own_slots) // len(remaining[i])], axis=1)
            parts.append((rows, sizes[i] // len(rows)))
        matrices.append(_Blocks(own_slots, parts))
    return matrices


def fused_multiply_add(a: Floats, b: Floats, c: Floats) -> Floats:
    """Return a * b + c with a single rounding.

    The product of two float32 values is exact in a double. If the exact sum lies between two doubles, the one whose
    last bit is 1 is chosen. That makes the final rounding to float32 correct ("round to odd", Boldo & Melquiond 2008).
    """
    product, c64 = np.multiply(a, b, dtype=np.float64), c.astype(np.float64)
    total = np.asarray(product + c64)
    part = total - product
    error = (product - (total - part)) + (c64 - part)
    even = (total.view(np.int64) & 1) == 0
    odd = np.where((error != 0) & even, np.nextafter(total, np.copysign(np.inf, error)), total)
    return odd.astype(np.float32)
