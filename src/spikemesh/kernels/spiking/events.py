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

The compiled kernels and the NumPy fallback in `events_reference` give bit-identical results.

Shapes: D residual stream width, K tokens mixed into the input, A distinct axon delays (the numbers of tokens by which
spikes arrive late), N neurons, I inputs, T tokens of history, M maximum match length, S maximum distance of a match.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from importlib import import_module
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import implementation
from spikemesh.kernels.spiking.fast_weights import HEAD_DIM, HEAD_STATE_SIZE
from spikemesh.kernels.spiking.ngrams import context_length
from spikemesh.kernels.spiking.synapses import (
    SynapseLists,
    WeightDType,
    copy_to_one_block,
    group_by_source,
    group_by_target,
    quantize_rows,
)

Floats = npt.NDArray[np.float32]

NUM_LANES = 32
"""Number of sequences in pull mode, chosen so that a neuron's spikes fit in one 32-bit word."""
NUM_READOUTS = 256
TO_STREAM, TO_READOUT = -1, -2
"""Special projection targets: the residual stream and the readout layer."""


@dataclass(frozen=True, eq=False)
class EventPopulation:
    """A group of LIF neurons, driven either by the residual stream or by a single projection."""

    leak: Floats
    """Fraction of its potential that each neuron keeps per token [N]."""
    threshold: Floats
    reads_stream: bool
    num_axon_delays: int = 1
    """Number of distinct spike delays, A.

    The neurons are split into A consecutive groups of nearly equal size. The spikes of group k arrive k tokens late.
    """
    bursts: bool = False
    """Whether a neuron emits one spike per multiple of its threshold that it reaches, up to three per token."""
    fast_weights: bool = False
    """Whether the input first passes through fast weights, an associative memory that is updated at every token.

    The memory consists of *heads* (see the `fast_weights` module). Each head reads 97 outputs of the incoming
    projection and drives 32 neurons.
    """

    @property
    def num_heads(self) -> int:
        return len(self.leak) // HEAD_DIM if self.fast_weights else 0


@dataclass(frozen=True, eq=False)
class EventMatrix:
    """A projection with dense weights [N, I], as passed to `build_event_network`.

    Its input is the concatenated spikes of `sources`, which are ascending population indices. Once the last source has
    fired, the projection's output goes to `target`: `TO_STREAM`, `TO_READOUT` or the index of a later population.
    """

    sources: tuple[int, ...]
    target: int
    weights: Floats


@dataclass(frozen=True, eq=False)
class EventProjection:
    """The metadata of a projection. Its weights are stored in `EventNetwork.synapses`, split by source population."""

    size: int
    target: int
    scale: Floats | None
    """Per-output factors [N] that convert integer weights to currents, or None for float weights."""


@dataclass(frozen=True, eq=False)
class EventNgrams:
    """An embedding table. The most recent bytes select one row, which is added to the residual stream."""

    order: int
    """What selects the row: a positive n means a hash of the last n bytes.

    `ngrams.WORD` means a hash of the current word, and `ngrams.LINE` means the position in the current line.
    """
    first_channel: int
    """Index of the first stream channel that the table is added to."""
    rows: Floats
    """The table [rows, channels]."""


@dataclass(frozen=True, eq=False)
class EventCopyHead:
    """Parameters of the copy head. The equations are in `snn/copy_head.py`."""

    weight: Floats
    """Score of a match for each length from 0 to M, shape [M + 1]."""
    decay: Floats
    """Factor on that score for each distance from 1 to S, shape [S]."""
    prior: float
    """Each score is normalized by dividing it by `prior` plus the total score of all matches."""
    gain: float
    """Factor that converts the normalized scores to logits."""


@dataclass(frozen=True, eq=False)
class EventNetwork:
    """All arrays of a model, laid out for push or pull mode. Create it with `build_event_network`."""

    weight_dtype: WeightDType
    pull: bool
    embedding: Floats
    """Token embeddings [256, D]."""
    delay_mix: Floats
    """Convolution kernel of the input [K, D]. Row k multiplies the embedding of the token k steps back."""
    populations: tuple[EventPopulation, ...]
    """The populations in firing order."""
    synapses: tuple[SynapseLists, ...]
    """Each population's outgoing synapses.

    A population can feed several projections. The outputs of these projections are concatenated, and a synapse's target
    is an index into that concatenation.
    """
    outgoing: tuple[tuple[int, ...], ...]
    """The indices of each population's outgoing projections."""
    projections: tuple[EventProjection, ...]
    readout_leak: Floats
    bias: Floats
    ngrams: tuple[EventNgrams, ...] = ()
    copy_head: EventCopyHead | None = None

    @property
    def history_length(self) -> int:
        """The number of recent tokens, T, that the input currents depend on."""
        return max([len(self.delay_mix), *(context_length(table.order, len(table.rows)) for table in self.ngrams)])

    @property
    def num_lanes(self) -> int:
        return NUM_LANES if self.pull else 1

    def to_pull(self) -> EventNetwork:
        """Return this push-mode network converted to pull mode."""
        sizes = [sum(self.projections[item].size for item in outgoing) for outgoing in self.outgoing]
        synapses = [group_by_target(*pair, self.weight_dtype) for pair in zip(self.synapses, sizes, strict=True)]
        return replace(self, pull=True, synapses=copy_to_one_block(synapses))


def build_event_network(
    weight_dtype: WeightDType,
    populations: Sequence[EventPopulation],
    matrices: Sequence[EventMatrix],
    *,
    embedding: Floats,
    delay_mix: Floats,
    readout_leak: Floats,
    bias: Floats,
    ngrams: Sequence[EventNgrams] = (),
    copy_head: EventCopyHead | None = None,
) -> EventNetwork:
    """Build a push-mode network from dense matrices, quantizing the weights to `weight_dtype`."""
    quantized = [
        (matrix.weights, None) if weight_dtype is WeightDType.FLOAT else quantize_rows(matrix.weights, weight_dtype)
        for matrix in matrices
    ]
    outgoing = tuple(
        tuple(index for index, matrix in enumerate(matrices) if source in matrix.sources)
        for source in range(len(populations))
    )
    synapses, dtype = [], np.float32 if weight_dtype is WeightDType.FLOAT else np.int8
    for population, projections in enumerate(outgoing):
        parts = [quantized[i][0][:, _input_columns(populations, matrices[i], population)] for i in projections]
        empty = np.zeros((0, len(populations[population].leak)), dtype)
        synapses.append(group_by_source(np.concatenate([empty, *parts]), weight_dtype))
    return EventNetwork(
        weight_dtype=weight_dtype,
        pull=False,
        embedding=embedding,
        delay_mix=delay_mix,
        populations=tuple(populations),
        synapses=copy_to_one_block(synapses),
        outgoing=outgoing,
        projections=tuple(
            EventProjection(len(matrix.weights), matrix.target, scale)
            for matrix, (_, scale) in zip(matrices, quantized, strict=True)
        ),
        readout_leak=readout_leak,
        bias=bias,
        ngrams=tuple(ngrams),
        copy_head=copy_head,
    )


def _input_columns(populations: Sequence[EventPopulation], matrix: EventMatrix, population: int) -> slice:
    """Return the columns of `matrix` that belong to one source population."""
    first = sum(len(populations[source].leak) for source in matrix.sources if source < population)
    return slice(first, first + len(populations[population].leak))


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
        return implementation("spiking.events_reference")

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
        [(table.order, table.first_channel, table.rows.shape[1], table.rows.reshape(-1)) for table in network.ngrams],
        copy_head and (copy_head.weight, copy_head.decay, copy_head.prior, copy_head.gain),
    )


def _population_arguments(network: EventNetwork) -> Iterator[tuple[Any, ...]]:
    for population, synapses, outgoing in zip(network.populations, network.synapses, network.outgoing, strict=True):
        arrays = synapses.starts, synapses.indices, synapses.weights.view(np.uint8)
        flags = population.reads_stream, population.bursts, population.fast_weights, population.num_axon_delays
        yield population.leak, population.threshold, *flags, arrays, [*outgoing]
