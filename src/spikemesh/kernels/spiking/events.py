"""Run a spiking network one token at a time, reading only the weights of neurons that fired.

`lm/model/config.py` has the model's equations. Each event adds one contiguous row of a block-sparse matrix, times the
event's integer *level*. The matrices are read in place, so they can be views of a memory-mapped file. All instruction
sets give bit-identical results. `event_network` describes the arrays, and defines the letters in their shapes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import native
from spikemesh.kernels.spiking.event_network import (
    EventBlock,
    EventInput,
    EventNetwork,
    EventNgrams,
    EventPopulation,
    Floats,
    Weights,
    get_bytes,
    get_dtype,
    get_scale,
    get_values,
)
from spikemesh.kernels.spiking.fast_weights import HEAD_STATE_SIZE
from spikemesh.kernels.spiking.lif import get_event_unit


@dataclass(frozen=True, eq=False)
class EventState:
    """The recurrent state of one text, which each step updates in place."""

    tokens: npt.NDArray[np.int32]
    """Ring buffer of recent tokens [T], indexed by token position, with -1 where there is none yet."""
    conv_inputs: Floats
    """Ring buffers of each convolution's recent inputs [(blocks + 1) * K * D]."""
    potentials: Floats
    """Membrane potentials of the populations in execution order."""
    levels: npt.NDArray[np.uint8]
    """Each neuron's event at the latest token in units, or 0 if it did not fire."""
    spike_counts: npt.NDArray[np.int64]
    """Total number of events so far in each population."""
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
    """Memory contents of the fast-weight heads of all blocks [heads * `HEAD_STATE_SIZE`]."""

    @classmethod
    def initial(cls, network: EventNetwork) -> EventState:
        """Return the state before the first token."""
        span = 0 if network.copy_head is None else len(network.copy_head.decay)
        num_heads = sum(block.num_heads for block in network.blocks)
        sizes = network.population_sizes
        return cls(
            tokens=np.full(network.history_length, -1, np.int32),
            conv_inputs=np.zeros((len(network.blocks) + 1) * network.head_input.taps.size, np.float32),
            potentials=np.zeros(sum(sizes), np.float32),
            levels=np.zeros(sum(sizes), np.uint8),
            spike_counts=np.zeros(len(sizes), np.int64),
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
        self._compiled = native.EventRunner(
            _describe_network(network),
            num_taps=len(network.head_input.taps),
            max_event=network.max_event,
            unit=get_event_unit(network.max_event),
            gate=network.gate,
            norm_epsilon=network.norm_epsilon,
        )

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
            state.conv_inputs,
            state.potentials,
            state.levels,
            state.spike_counts,
            state.context,
            state.match_lengths,
            state.fast_state,
            logits,
        )


def _describe_network(network: EventNetwork) -> tuple[Any, ...]:
    """Return the arrays as the nested tuples that `bind_events.cpp` describes."""
    copy_head = network.copy_head
    return (
        network.embedding.reshape(-1),
        [_describe_ngrams(table) for table in network.ngrams],
        [_describe_block(block) for block in network.blocks],
        _describe_input(network.head_input),
        _describe_matrix(network.w_head),
        copy_head and (copy_head.weight, copy_head.decay, copy_head.prior, copy_head.gain),
    )


def _describe_block(block: EventBlock) -> tuple[Any, ...]:
    return (
        _describe_input(block.input),
        _describe_matrix(block.w_in),
        block.num_heads,
        None if block.w_memory is None else _describe_matrix(block.w_memory),
        _describe_population(block.hidden),
        _describe_matrix(block.w_out),
    )


def _describe_input(layer: EventInput) -> tuple[Any, ...]:
    return layer.taps.reshape(-1), _describe_population(layer.neurons)


def _describe_population(neurons: EventPopulation) -> tuple[Any, ...]:
    return neurons.leak, neurons.threshold, neurons.permutation


def _describe_matrix(matrix: Weights) -> tuple[Any, ...]:
    num_groups = len(get_values(matrix))
    return int(get_dtype(matrix)), num_groups, get_bytes(matrix), get_scale(matrix)


def _describe_ngrams(table: EventNgrams) -> tuple[Any, ...]:
    return table.order, table.first_channel, table.shape[1], get_bytes(table.rows), get_scale(table.rows)
