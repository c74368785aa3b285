"""Run a spiking network one token at a time, reading only the weights of neurons that spiked.

A network consists of *populations* (layers of leaky integrate-and-fire neurons) and *projections* (block-sparse weight
matrices). One step has four stages:

1. The embeddings of the last K tokens are mixed into a vector of currents, the *residual stream*.
2. The populations fire in order. Each reads the residual stream or the output of one projection. Projections carry
   the spikes to a later population, back into the residual stream, or to the readout of stage 3.
3. The *readout*, a layer of 256 non-spiking neurons, produces the logits of the next byte.
4. The optional *copy head* searches the earlier text for *matches* of the most recent bytes, and raises the logits of
   the bytes that followed those matches.

Each spike adds one contiguous row of a block. The blocks are read in place, so they can be views of a memory-mapped
file. `event_network` describes the arrays, and defines the letters in their shapes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import native
from spikemesh.kernels.spiking.event_network import (
    NUM_READOUTS,
    EventNetwork,
    EventNgrams,
    EventProjection,
    Floats,
    get_bytes,
    get_dtype,
    get_scale,
)
from spikemesh.kernels.spiking.fast_weights import HEAD_STATE_SIZE


@dataclass(frozen=True, eq=False)
class EventState:
    """The recurrent state of one text, which each step updates in place."""

    tokens: npt.NDArray[np.int32]
    """Ring buffer of recent tokens [T], indexed by token position, with -1 where there is none yet."""
    potentials: Floats
    """Membrane potentials of the populations in order, and then of the readout."""
    spike_counts: npt.NDArray[np.int64]
    """Total number of spikes so far in each population."""
    context: npt.NDArray[np.uint8]
    """Recent tokens for the copy head [2 * S], newest first.

    The copy head searches only the last S tokens. The spare half lets the buffer take S new tokens before its contents
    have to be moved.
    """
    match_lengths: npt.NDArray[np.uint8]
    """The current match length at each distance [S + 8].

    The last 8 entries are padding, because the kernel reads 8 entries at a time.
    """
    fast_state: Floats
    """Memory contents of the fast-weight heads of all populations [heads * `HEAD_STATE_SIZE`]."""

    @classmethod
    def initial(cls, network: EventNetwork) -> EventState:
        """Return the state before the first token."""
        span = 0 if network.copy_head is None else len(network.copy_head.decay)
        num_heads = sum(population.num_heads for population in network.populations)
        return cls(
            tokens=np.full(network.history_length, -1, np.int32),
            potentials=np.zeros(network.num_neurons + NUM_READOUTS, np.float32),
            spike_counts=np.zeros(len(network.populations), np.int64),
            context=np.zeros(2 * span, np.uint8),
            match_lengths=np.zeros(span + 8 if span else 0, np.uint8),
            fast_state=np.zeros(num_heads * HEAD_STATE_SIZE, np.float32),
        )


class EventRunner:
    """Runs a network token by token, in compiled code.

    Raises:
        ValueError: If the network's arrays are inconsistent. They are checked once, on construction.
    """

    def __init__(self, network: EventNetwork) -> None:
        self.network = network
        self._compiled = native.EventRunner(*_list_arguments(network))

    def step(self, position: int, token: int, state: EventState, logits: Floats, *, num_generated: int = 0) -> None:
        """Advance a text by one token.

        Args:
            position: Index of this token in its text.
            token: A byte.
            state: Recurrent state, updated in place.
            logits: Receives the logits of the next token [256].
            num_generated: How many of the latest tokens, including this one, the model generated itself. To keep the
                model from repeating its own output, the copy head ignores matches within those tokens. It uses a match
                in the earlier text only if that match is longer than every ignored match.

        Raises:
            ValueError: If `token` is not a byte, or the state belongs to another network.
        """
        self._compiled.step(
            position,
            token,
            num_generated,
            state.tokens,
            state.potentials,
            state.spike_counts,
            state.context,
            state.match_lengths,
            state.fast_state,
            logits,
        )


def _list_arguments(network: EventNetwork) -> list[Any]:
    """Return the arguments of the compiled `EventRunner`, which `bind_events.cpp` describes."""
    copy_head = network.copy_head
    return [
        network.embedding.reshape(-1),
        network.delay_mix.reshape(-1),
        [_describe_population(network, index) for index in range(len(network.populations))],
        [_describe_projection(projection) for projection in network.projections],
        network.readout_leak,
        network.bias,
        [_describe_ngrams(table) for table in network.ngrams],
        copy_head and (copy_head.weight, copy_head.decay, copy_head.prior, copy_head.gain),
    ]


def _describe_population(network: EventNetwork, index: int) -> tuple[Any, ...]:
    neurons = network.populations[index]
    outgoing = [i for i, projection in enumerate(network.projections) if index in projection.sources]
    flags = neurons.reads_stream, neurons.bursts, neurons.fast_weights
    return neurons.leak, neurons.threshold, *flags, neurons.slots, outgoing


def _describe_projection(projection: EventProjection) -> tuple[Any, ...]:
    blocks = projection.blocks
    dtype = int(get_dtype(blocks))
    return projection.size, projection.target, dtype, projection.num_groups, get_bytes(blocks), get_scale(blocks)


def _describe_ngrams(table: EventNgrams) -> tuple[Any, ...]:
    return table.order, table.first_channel, table.shape[1], get_bytes(table.rows), get_scale(table.rows)
