"""A NumPy implementation of `events`, which also records the spikes and the copy head's matches for `watch`.

It adds numbers in the same order as `cpp/spiking/events.cpp`, so the results are bit-identical.

Shapes: D residual stream width, N neurons, G groups (blocks) of a projection.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.spiking.event_network import (
    TO_READOUT,
    TO_STREAM,
    EventCopyHead,
    EventNetwork,
    EventPopulation,
    EventProjection,
    Floats,
    get_scale,
    get_values,
)
from spikemesh.kernels.spiking.events import EventState
from spikemesh.kernels.spiking.fast_weights import HEAD_INPUTS, HEAD_STATE_SIZE, step_fast_weights
from spikemesh.kernels.spiking.ngrams import lookup_rows
from spikemesh.kernels.spiking.quantization import unpack_int4

Spikes = npt.NDArray[np.uint8]


class Copies(NamedTuple):
    """The matches that the copy head used at one step."""

    distances: npt.NDArray[np.intp]
    """For each match, how many tokens ago the copied byte occurred."""
    logits: npt.NDArray[np.float64]
    """For each match, how much it added to that byte's logit."""


class ReferenceRunner:
    """Runs a network like `events.EventRunner`, but more slowly and without validating it."""

    def __init__(self, network: EventNetwork) -> None:
        self.network = network
        self.spikes: list[Spikes] = []
        """Each population's spike counts [N] at the last step."""
        self.copies: Copies | None = None
        """The copy head's matches at the last step, or None if there is no copy head."""

    def step(self, position: int, token: int, state: EventState, logits: Floats, *, num_generated: int = 0) -> None:
        """Advance a text by one token. `EventRunner.step` describes the arguments."""
        network = self.network
        state.tokens[position % len(state.tokens)] = token
        neuron_ends = np.cumsum([len(population.leak) for population in network.populations])
        *potentials, readout = np.split(state.potentials, neuron_ends)
        head_ends = np.cumsum([population.num_heads for population in network.populations])
        heads = np.split(state.fast_state.reshape(-1, HEAD_STATE_SIZE), head_ends)

        stream = _compute_input_currents(network, position, state.tokens)
        currents: dict[int, Floats] = {}
        shuffled: list[Spikes] = []
        self.spikes = []
        for index, population in enumerate(network.populations):
            x = stream if population.reads_stream else currents[index]
            if population.fast_weights:
                x = step_fast_weights(x.reshape(-1, HEAD_INPUTS), heads[index]).reshape(-1)
            spikes = _fire(population, x, potentials[index])
            self.spikes.append(spikes)
            state.spike_counts[index] += int(spikes.sum())
            shuffled.append(np.zeros_like(spikes))
            shuffled[index][population.slots] = spikes
            for projection in network.projections:
                if projection.sources[-1] != index:
                    continue
                output = _project(projection, shuffled)
                if projection.target == TO_STREAM:
                    stream = stream + output
                else:
                    currents[projection.target] = output

        readout[:] = fused_multiply_add(network.readout_leak, readout, currents[TO_READOUT])
        logits[:] = readout + network.bias
        if network.copy_head is not None:
            self.copies = _step_copy_head(network.copy_head, position, token, num_generated, state, logits)


def _compute_input_currents(network: EventNetwork, position: int, tokens: npt.NDArray[np.int32]) -> Floats:
    """Return the residual stream [D] before the first population, given the ring buffer of `tokens`."""
    history = np.roll(tokens, -1 - position).astype(np.int64)  # oldest first
    stream: Floats = network.delay_mix[0] * network.embedding[history[-1]]
    for k in range(1, len(network.delay_mix)):
        token = history[-1 - k]
        if token >= 0:
            stream += network.delay_mix[k] * network.embedding[token]
    for table in network.ngrams:
        num_rows, width = table.shape
        index = lookup_rows(table.order, num_rows, history[:, None], length=1).item()
        row = get_values(table.rows)[index]
        scale = get_scale(table.rows)
        stream[table.first_channel : table.first_channel + width] += row if scale is None else scale[index] * row
    return stream


def _fire(population: EventPopulation, x: Floats, v: Floats) -> Spikes:
    """Update the potentials `v` in place with the currents `x`, and return the spike counts [N]."""
    u = fused_multiply_add(population.leak, v, x)
    v[:] = np.where(u >= population.threshold, np.float32(0), u)
    spikes = np.zeros(len(u), np.uint8)
    for multiple in (1, 2, 3) if population.bursts else (1,):
        spikes += u >= np.float32(multiple) * population.threshold
    return spikes


def _project(projection: EventProjection, shuffled: list[Spikes]) -> Floats:
    """Return a projection's output currents, given the shuffled spike counts of each population."""
    num_groups = projection.num_groups
    inputs = np.concatenate([shuffled[source].reshape(num_groups, -1) for source in projection.sources], axis=1)
    blocks = zip(get_values(projection.blocks), inputs, strict=True)
    sums = np.concatenate([_sum_rows(block, spikes, projection.size // num_groups) for block, spikes in blocks])
    scale = get_scale(projection.blocks)
    currents: Floats = sums if scale is None else scale * sums.astype(np.float32)
    if projection.target == TO_READOUT:  # byte b is in group b mod G
        return currents.reshape(num_groups, -1).T.reshape(-1)
    return currents


def _sum_rows(block: npt.NDArray[Any], spikes: Spikes, row_length: int) -> npt.NDArray[Any]:
    """Add up the rows of `block`, each times its neuron's spike count."""
    has_spiked = spikes > 0
    counts = spikes[has_spiked, None]
    rows = block[has_spiked]
    if block.dtype == np.float32:
        terms = np.concatenate([np.zeros((1, row_length), np.float32), counts * rows])
        return np.asarray(np.add.accumulate(terms)[-1])  # Unlike `np.sum`, `accumulate` always adds in order.
    if block.dtype == np.uint8:
        rows = unpack_int4(rows, row_length)
    return np.asarray(np.sum(counts.astype(np.int32) * rows, axis=0, dtype=np.int32))


def _step_copy_head(
    copy_head: EventCopyHead, position: int, token: int, num_generated: int, state: EventState, logits: Floats
) -> Copies:
    """Add the copy head's prediction for the next token to `logits` [256], as `lm/layers/copy_head.py` does."""
    span = len(copy_head.decay)
    phase = position % span
    if phase == 0:
        state.context[span:] = state.context[:span]
    latest = state.context[span - 1 - phase :]
    latest[0] = token

    lengths = state.match_lengths[: min(position, span)]
    extended = np.minimum(lengths.astype(int) + 1, len(copy_head.weight) - 1)
    lengths[:] = np.where(latest[1 : len(lengths) + 1] == token, extended, 0)

    distances = np.flatnonzero(lengths > lengths[:num_generated].max(initial=0))
    scores = (copy_head.weight[lengths[distances]] * copy_head.decay[distances]).astype(np.float64)
    total = np.add.accumulate(scores)[-1] if len(scores) else 0.0
    if total == 0:
        return Copies(distances, scores)
    scale = float(np.float32(copy_head.gain)) / (float(np.float32(copy_head.prior)) + total)
    logits += (scale * np.bincount(latest[distances], scores, len(logits))).astype(np.float32)
    return Copies(distances, scale * scores)


def fused_multiply_add(a: Floats, b: Floats, c: Floats) -> Floats:
    """Return a * b + c with a single rounding.

    The product of two float32 values is exact in a double. If the exact sum lies between two doubles, the one whose
    last bit is 1 is chosen. That makes the final rounding to float32 correct ("round to odd", Boldo & Melquiond 2008).
    """
    product = np.multiply(a, b, dtype=np.float64)
    c64 = c.astype(np.float64)
    total = np.asarray(product + c64)
    part = total - product
    error = (product - (total - part)) + (c64 - part)
    even = (total.view(np.int64) & 1) == 0
    odd = np.where((error != 0) & even, np.nextafter(total, np.copysign(np.inf, error)), total)
    return odd.astype(np.float32)
