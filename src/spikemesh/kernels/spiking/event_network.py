"""Describe a spiking network and lay out its arrays for `events`, which defines the terms and runs the network.

Shapes: D residual stream width, K tokens mixed into the input, A distinct axon delays (the numbers of tokens by which
spikes arrive late), N neurons, I inputs, T tokens of history, M maximum match length, S maximum distance of a match,
G groups (blocks) of a projection.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.spiking.fast_weights import HEAD_DIM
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
    weight_dtype = min(map(get_dtype, tensors))  # the widest type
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
            EventProjection(matrix.size, matrix.target, get_scale(tensor), tensor if is_block_sparse else None)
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


def get_scale(tensor: Floats | QuantizedTensor) -> Floats | None:
    """Return the scales of a quantized `tensor` as a vector, or None if it holds floats."""
    return tensor.scale.reshape(-1) if isinstance(tensor, QuantizedTensor) else None


def get_dtype(tensor: Floats | QuantizedTensor) -> WeightDType:
    """Return the number format of `tensor`."""
    return tensor.weight_dtype if isinstance(tensor, QuantizedTensor) else WeightDType.FLOAT


def get_bytes(tensor: Floats | QuantizedTensor) -> npt.NDArray[np.uint8]:
    """Return a flat view of the bytes that store the weights of `tensor`."""
    return get_values(tensor).reshape(-1).view(np.uint8)
