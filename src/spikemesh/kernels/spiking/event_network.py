"""The arrays of a spiking network, laid out for `events`, which runs the network.

Shapes: D residual stream width, K tokens mixed into the input, N neurons, I inputs, T tokens of history, M maximum
match length, S maximum distance of a match, G groups (blocks) of a projection.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.spiking.fast_weights import HEAD_DIM
from spikemesh.kernels.spiking.ngrams import context_length
from spikemesh.kernels.spiking.quantization import QuantizedTensor, WeightDType

Floats = npt.NDArray[np.float32]

NUM_READOUTS = 256
TO_STREAM = -1
"""The target of a projection that is added to the residual stream."""
TO_READOUT = -2
"""The target of the projection that produces the logits."""


@dataclass(frozen=True, eq=False)
class EventPopulation:
    """A group of LIF neurons, driven either by the residual stream or by a single projection."""

    leak: Floats
    """Fraction of its potential that each neuron keeps per token [N]."""
    threshold: Floats
    reads_stream: bool
    slots: npt.NDArray[np.uint16]
    """Each neuron's position after the population's shuffle [N]."""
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
class EventProjection:
    """A block-sparse weight matrix.

    Its input is the concatenated spikes of `sources`, which are ascending population indices. Once the last source has
    fired, the projection's `size` outputs go to `target`: `TO_STREAM`, `TO_READOUT` or the index of a later population.
    """

    sources: tuple[int, ...]
    target: int
    size: int
    blocks: Floats | QuantizedTensor
    """C-contiguous blocks [G, I / G, size / G].

    Block g has the rows of the g-th slice of each shuffled source in turn. Its outputs are consecutive, except in the
    readout, where byte b is in group b mod G.
    """

    @property
    def num_groups(self) -> int:
        return len(get_values(self.blocks))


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
    """Parameters of the copy head. The equations are in `lm/layers/copy_head.py`."""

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
    """All arrays of a model. Either all projections are quantized, or none is."""

    embedding: Floats
    """Token embeddings [256, D]."""
    delay_mix: Floats
    """Convolution kernel of the input [K, D]. Row k multiplies the embedding of the token k steps back."""
    populations: tuple[EventPopulation, ...]
    """The populations in firing order."""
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
    def num_neurons(self) -> int:
        return sum(len(population.leak) for population in self.populations)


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
