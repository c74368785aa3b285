"""Run a spiking network one token at a time, reading only the synapses of neurons that spiked.

A network consists of *populations* (layers of leaky integrate-and-fire neurons) and *projections* (sparse weight
matrices, whose nonzero entries are the *synapses*). One step has four stages:

1. The embeddings of the last K tokens are mixed into a vector of currents, the *residual stream*.
2. The populations fire in order. Each reads the residual stream or the output of one projection. Projections carry
   the spikes to a later population, back into the residual stream, or to the readout of stage 3.
3. The *readout*, a layer of 256 non-spiking neurons, produces the logits of the next byte.
4. The optional *copy head* searches the earlier text for *matches* of the most recent bytes, and raises the logits of
   the bytes that followed those matches.

A *lane* holds one sequence of a batch. There are two modes:

- Push mode runs one lane. Each spike adds the weights of its outgoing synapses to their targets.
- Pull mode runs 32 lanes. Each neuron gathers the input from its incoming synapses for all lanes at once.

A *block-sparse* network stores blocks instead of lists of synapses, and runs only in push mode. Each spike adds one
contiguous row of a block. The blocks are read in place, so they can be views of a memory-mapped file.

The compiled kernels and the NumPy fallback in `events_reference` give bit-identical results.

`event_network` builds the `EventNetwork` that this module runs, and defines the letters in array shapes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib import import_module
from itertools import zip_longest
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import native
from spikemesh.kernels.spiking.event_network import (
    NUM_READOUTS,
    EventNetwork,
    Floats,
    get_bytes,
    get_dtype,
    get_scale,
    get_values,
)
from spikemesh.kernels.spiking.fast_weights import HEAD_STATE_SIZE


@dataclass(frozen=True, eq=False)
class EventState:
    """The recurrent state, which each step updates in place. Ring buffers are indexed by token position."""

    tokens: npt.NDArray[np.int32]
    """Ring buffer of recent tokens [T, lanes], with -1 where there is none yet."""
    potentials: Floats
    """Membrane potentials [neurons, lanes] of the populations in order, and then of the readout."""
    delay_buffer: npt.NDArray[np.uint32]
    """Concatenated ring buffers [A, N] of recent spikes, one for each population with axon delays.

    Push mode stores each neuron's spike count in one 32-bit word. Pull mode uses one bit of that word per lane. A
    bursting neuron's count (0 to 3) has two bits, so in pull mode the neuron takes two words: one for the low bits and
    one for the high bits.
    """
    spike_counts: npt.NDArray[np.int64]
    """Total number of spikes so far in each population."""
    context: npt.NDArray[np.uint8]
    """Recent tokens for the copy head [lanes, 2 * S], newest first.

    The copy head searches only the last S tokens. The spare half lets the buffer take S new tokens before its contents
    have to be moved.
    """
    match_lengths: npt.NDArray[np.uint8]
    """The current match length at each distance [lanes, S + 8].

    The last 8 entries are padding, because the kernel reads 8 entries at a time.
    """
    fast_state: Floats
    """Memory contents of the fast-weight heads of all populations [lanes, heads, `HEAD_STATE_SIZE`]."""

    @classmethod
    def initial(cls, network: EventNetwork) -> EventState:
        """Return the state before the first token."""
        lanes, sizes = network.num_lanes, [len(population.leak) for population in network.populations]
        words = sum(
            len(population.leak) * population.num_axon_delays * (2 if population.bursts and network.pull else 1)
            for population in network.populations
            if population.num_axon_delays > 1
        )
        span = 0 if network.copy_head is None else len(network.copy_head.decay)
        num_heads = sum(population.num_heads for population in network.populations)
        return cls(
            np.full((network.history_length, lanes), -1, np.int32),
            np.zeros((sum(sizes) + NUM_READOUTS, lanes), np.float32),
            np.zeros(words, np.uint32),
            np.zeros(len(sizes), np.int64),
            np.zeros((lanes, 2 * span), np.uint8),
            np.zeros((lanes, span + 8 if span else 0), np.uint8),
            np.zeros((lanes, num_heads, HEAD_STATE_SIZE), np.float32),
        )

    def flatten(self) -> tuple[npt.NDArray[Any], ...]:
        """Return one-dimensional views of all arrays, in the order that `Stepper.step` expects."""
        core_arrays = self.tokens.reshape(-1), self.potentials.reshape(-1), self.delay_buffer, self.spike_counts
        return *core_arrays, self.context.reshape(-1), self.match_lengths.reshape(-1), self.fast_state.reshape(-1)


class Stepper(Protocol):
    """The interface shared by the compiled and reference backends."""

    def step(
        self,
        position: int,
        token: npt.NDArray[np.int32],
        active_lanes: int,
        num_generated: int,
        *state_and_logits: npt.NDArray[Any],
    ) -> None: ...


class EventRunner:
    """Run a network token by token.

    Raises:
        ValueError: If the network's arrays are inconsistent. They are checked once, on construction.
    """

    def __init__(self, network: EventNetwork) -> None:
        self.network = network
        self._stepper: Stepper = self._kernels().EventRunner(*_backend_arguments(network))

    def _kernels(self) -> Any:
        return native

    def step(
        self,
        position: int,
        token: npt.NDArray[np.int32],
        state: EventState,
        logits: Floats,
        *,
        num_sequences: int = 1,
        num_generated: int = 0,
    ) -> None:
        """Advance every lane by one token.

        Args:
            position: Index of this token in its sequence.
            token: One byte per lane.
            state: Recurrent state, updated in place.
            logits: Receives the logits of the next token [lanes, 256].
            num_sequences: Number of lanes in use. The other lanes are left out of `state.spike_counts` and skip the
                copy head.
            num_generated: How many of the latest tokens, including this one, the model generated itself. To keep the
                model from repeating its own output, the copy head ignores matches within those tokens. It uses a match
                in the earlier text only if that match is longer than every ignored match.
        """
        active_lanes = (1 << num_sequences) - 1
        self._stepper.step(position, token, active_lanes, num_generated, *state.flatten(), logits.reshape(-1))


class TracingEventRunner(EventRunner):
    """A runner that also reports which neurons fired and what the copy head copied.

    Its logits are identical to those of `EventRunner`, but it always uses the slower reference implementation.
    """

    _stepper: Any

    def _kernels(self) -> Any:
        return import_module("spikemesh.kernels.spiking.events_reference")

    def last_spikes(self) -> Sequence[npt.NDArray[np.uint32]]:
        """Return each population's spike counts [N, lanes] at the last step."""
        fired: Sequence[npt.NDArray[np.uint32]] = self._stepper.fired
        return fired

    def last_copies(self) -> tuple[npt.NDArray[Any], npt.NDArray[Any]] | None:
        """Describe the matches that the copy head used at the last step, or return None if no copy head has run.

        Returns:
            Two arrays with one entry per match: how many tokens ago the copied byte occurred, and how much the match
            added to that byte's logit.
        """
        copies: tuple[npt.NDArray[Any], npt.NDArray[Any]] | None = self._stepper.copies
        return copies


def _backend_arguments(network: EventNetwork) -> Sequence[Any]:
    copy_head = network.copy_head
    return (
        int(network.weight_dtype),
        network.pull,
        network.embedding.reshape(-1),
        network.delay_mix.reshape(-1),
        [*_population_arguments(network)],
        [(projection.size, projection.target, projection.scale) for projection in network.projections],
        network.readout_leak,
        network.bias,
        [(t.order, t.first_channel, t.shape[1], get_bytes(t.rows), get_scale(t.rows)) for t in network.ngrams],
        copy_head and (copy_head.weight, copy_head.decay, copy_head.prior, copy_head.gain),
        _block_arguments(network) if network.is_block_sparse else None,
    )


def _block_arguments(network: EventNetwork) -> tuple[Any, ...]:
    tensors = [projection.blocks for projection in network.projections if projection.blocks is not None]
    blocks = [(int(get_dtype(tensor)), len(get_values(tensor)), get_bytes(tensor)) for tensor in tensors]
    return [population.slots for population in network.populations], blocks


def _population_arguments(network: EventNetwork) -> Iterator[tuple[Any, ...]]:
    lists = [(s.starts, s.indices, s.weights.view(np.uint8)) for s in network.synapses]
    for population, arrays, outgoing in zip_longest(network.populations, lists, network.outgoing):
        flags = population.reads_stream, population.bursts, population.fast_weights, population.num_axon_delays
        yield population.leak, population.threshold, *flags, arrays, [*outgoing]
