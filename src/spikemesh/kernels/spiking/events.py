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

Shapes: D residual stream width, K tokens mixed into the input, A distinct axon delays (the numbers of tokens by which
spikes arrive late), N neurons, I inputs, T tokens of history, M maximum match length, S maximum distance of a match,
G groups (blocks) of a projection.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from importlib import import_module
from itertools import zip_longest
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import implementation
from spikemesh.kernels.spiking.fast_weights import HEAD_DIM, HEAD_STATE_SIZE
from spikemesh.kernels.spiking.ngrams import context_length
from spikemesh.kernels.spiking.quantization import QuantizedTensor, WeightDType
from spikemesh.kernels.spiking.synapses import SynapseLists, copy_to_one_block, group_by_owner, group_by_target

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
    slots: npt.NDArray[np.uint16] | None = None
    """In a block-sparse network, each neuron's position after the population's shuffle [N]."""

    @property
    def num_heads(self) -> int:
        return len(self.leak) // HEAD_DIM if self.fast_weights else 0


@dataclass(frozen=True, eq=False)
class SparseRows:
    """A matrix [N, I] as the synapses of each row, in row-major order."""

    counts: npt.NDArray[np.int64]
    """The number of synapses in each row [N]."""
    columns: npt.NDArray[np.integer[Any]]
    """The input of each synapse, ascending within a row."""
    weights: Floats | QuantizedTensor
    """The weight of each synapse."""

    @classmethod
    def from_dense(cls, matrix: Floats) -> SparseRows:
        """Collect the nonzero weights of `matrix` [N, I]."""
        rows, columns = np.nonzero(matrix)
        return cls(np.bincount(rows, minlength=len(matrix)), columns.astype(np.int32), matrix[rows, columns])


@dataclass(frozen=True, eq=False)
class EventMatrix:
    """A projection and its weights, as passed to `build_event_network`.

    Its input is the concatenated spikes of `sources`, which are ascending population indices. Once the last source has
    fired, the projection's `size` outputs go to `target`: `TO_STREAM`, `TO_READOUT` or the index of a later population.
    """

    sources: tuple[int, ...]
    target: int
    size: int
    weights: SparseRows | Floats | QuantizedTensor
    """Sparse rows, or C-contiguous blocks [G, I / G, size / G].

    Block g has the rows of the g-th slice of each shuffled source in turn. Its outputs are consecutive, except in the
    readout, where byte b is in group b mod G.
    """


@dataclass(frozen=True, eq=False)
class EventProjection:
    """A projection of a network. Without `blocks`, its weights are in `EventNetwork.synapses`, split by source."""

    size: int
    target: int
    scale: Floats | None
    """Per-output factors [N] that convert integer weights to currents, or None for float weights."""
    blocks: Floats | QuantizedTensor | None = None


@dataclass(frozen=True, eq=False)
class EventNgrams:
    """An embedding table. The most recent bytes select one row, which is added to the residual stream."""

    order: int
    """What selects the row: a positive n means a hash of the last n bytes.

    `ngrams.WORD` means a hash of the current word, and `ngrams.LINE` means the position in the current line.
    """
    first_channel: int
    """Index of the first stream channel that the table is added to."""
    rows: Floats | QuantizedTensor
    """The table [rows, channels], as float32 or 8-bit integers."""

    @property
    def shape(self) -> tuple[int, ...]:
        return get_values(self.rows).shape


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
    """Each population's outgoing synapses. A block-sparse network has none.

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
        return max([len(self.delay_mix), *(context_length(table.order, table.shape[0]) for table in self.ngrams)])

    @property
    def num_lanes(self) -> int:
        return NUM_LANES if self.pull else 1

    @property
    def is_block_sparse(self) -> bool:
        return not self.synapses

    def to_pull(self) -> EventNetwork:
        """Return this push-mode network converted to pull mode. It must not be block-sparse."""
        sizes = [sum(self.projections[item].size for item in outgoing) for outgoing in self.outgoing]
        synapses = [group_by_target(*pair, self.weight_dtype) for pair in zip(self.synapses, sizes, strict=True)]
        return replace(self, pull=True, synapses=copy_to_one_block(synapses))


def build_event_network(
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
    """Build a push-mode network, without copying blocks or n-gram tables.

    Either all `matrices` are blocks or none is, and either all are quantized or none is.
    """
    outgoing = tuple(
        tuple(index for index, matrix in enumerate(matrices) if source in matrix.sources)
        for source in range(len(populations))
    )
    tensors = [m.weights.weights if isinstance(m.weights, SparseRows) else m.weights for m in matrices]
    weight_dtype = min(map(_get_dtype, tensors))  # the widest type
    is_block_sparse = not isinstance(matrices[0].weights, SparseRows)
    synapses = [
        _group_by_source(populations, population, [matrices[i] for i in projections], weight_dtype)
        for population, projections in enumerate(() if is_block_sparse else outgoing)
    ]
    return EventNetwork(
        weight_dtype=weight_dtype,
        pull=False,
        embedding=embedding,
        delay_mix=delay_mix,
        populations=tuple(populations),
        synapses=copy_to_one_block(synapses),
        outgoing=outgoing,
        projections=tuple(
            EventProjection(matrix.size, matrix.target, _get_scale(tensor), tensor if is_block_sparse else None)
            for matrix, tensor in zip(matrices, tensors, strict=True)
        ),
        readout_leak=readout_leak,
        bias=bias,
        ngrams=tuple(ngrams),
        copy_head=copy_head,
    )


def _group_by_source(
    populations: Sequence[EventPopulation], population: int, matrices: Sequence[EventMatrix], dtype: WeightDType
) -> SynapseLists:
    """List the nonzero weights from each neuron of `population` to the concatenated outputs of `matrices`."""
    size, first_target = len(populations[population].leak), 0
    sources, targets = [np.zeros(0, np.uint16)], [np.zeros(0, np.uint16)]
    weights: list[npt.NDArray[Any]] = [np.zeros(0, np.float32 if dtype is WeightDType.FLOAT else np.int8)]
    for matrix in matrices:
        rows = matrix.weights
        assert isinstance(rows, SparseRows)
        values = rows.weights.unpack(len(rows.columns)) if isinstance(rows.weights, QuantizedTensor) else rows.weights
        first = sum(len(populations[source].leak) for source in matrix.sources if source < population)
        is_kept = (rows.columns >= first) & (rows.columns < first + size) & (values != 0)
        outputs = np.arange(first_target, first_target := first_target + matrix.size).astype(np.uint16)
        sources.append((rows.columns[is_kept] - first).astype(np.uint16))
        targets.append(np.repeat(outputs, rows.counts)[is_kept])
        weights.append(values[is_kept])
    return group_by_owner(np.concatenate(sources), np.concatenate(targets), np.concatenate(weights), size, dtype)


def get_values(tensor: Floats | QuantizedTensor) -> npt.NDArray[Any]:
    """Return the array that stores the weights of `tensor`."""
    return tensor.values if isinstance(tensor, QuantizedTensor) else tensor


def _get_scale(tensor: Floats | QuantizedTensor) -> Floats | None:
    return tensor.scale.reshape(-1) if isinstance(tensor, QuantizedTensor) else None


def _get_dtype(tensor: Floats | QuantizedTensor) -> WeightDType:
    return tensor.weight_dtype if isinstance(tensor, QuantizedTensor) else WeightDType.FLOAT


def _get_bytes(tensor: Floats | QuantizedTensor) -> npt.NDArray[np.uint8]:
    return get_values(tensor).reshape(-1).view(np.uint8)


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
        [(t.order, t.first_channel, t.shape[1], _get_bytes(t.rows), _get_scale(t.rows)) for t in network.ngrams],
        copy_head and (copy_head.weight, copy_head.decay, copy_head.prior, copy_head.gain),
        _block_arguments(network) if network.is_block_sparse else None,
    )


def _block_arguments(network: EventNetwork) -> tuple[Any, ...]:
    tensors = [projection.blocks for projection in network.projections if projection.blocks is not None]
    blocks = [(int(_get_dtype(tensor)), len(get_values(tensor)), _get_bytes(tensor)) for tensor in tensors]
    return [population.slots for population in network.populations], blocks


def _population_arguments(network: EventNetwork) -> Iterator[tuple[Any, ...]]:
    lists = [(s.starts, s.indices, s.weights.view(np.uint8)) for s in network.synapses]
    for population, arrays, outgoing in zip_longest(network.populations, lists, network.outgoing):
        flags = population.reads_stream, population.bursts, population.fast_weights, population.num_axon_delays
        yield population.leak, population.threshold, *flags, arrays, [*outgoing]
