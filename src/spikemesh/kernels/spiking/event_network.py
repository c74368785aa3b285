"""The arrays of a spiking network, laid out for `events`, which runs the network.

Shapes: D residual stream width, K taps of a convolution, N neurons, G groups of a matrix, T tokens of history, M
maximum match length, S maximum distance of a match.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.spiking.fast_weights import HEAD_INPUTS
from spikemesh.kernels.spiking.ngrams import context_length
from spikemesh.kernels.spiking.quantization import QuantizedTensor, WeightDType

Floats = npt.NDArray[np.float32]
Weights = Floats | QuantizedTensor
"""A C-contiguous table, or a block-sparse matrix [G, inputs / G, outputs / G]."""


@dataclass(frozen=True, eq=False)
class EventPopulation:
    """A layer of LIF neurons."""

    leak: Floats
    """Fraction of its potential that each neuron keeps per token [N]."""
    threshold: Floats
    permutation: npt.NDArray[np.int32]
    """The neuron at each input of the matrices that read this population [N]."""


@dataclass(frozen=True, eq=False)
class EventInput:
    """A convolution over the residual stream, and the population that it drives."""

    taps: Floats
    """The convolution's weights [K, D]. Row k multiplies the stream of k tokens ago."""
    neurons: EventPopulation


@dataclass(frozen=True, kw_only=True, eq=False)
class EventBlock:
    """A residual block. `lm/model/config.py` has its equations."""

    input: EventInput
    w_in: Weights
    w_memory: Weights | None
    hidden: EventPopulation
    w_out: Weights

    @property
    def num_heads(self) -> int:
        """The number of fast-weight heads. Each reads 97 outputs of `w_memory` and drives 32 hidden neurons."""
        if self.w_memory is None:
            return 0
        scale = get_scale(self.w_memory)
        num_groups, _, fan_out = get_values(self.w_memory).shape
        num_outputs: int = num_groups * fan_out if scale is None else len(scale)
        return num_outputs // HEAD_INPUTS


@dataclass(frozen=True, eq=False)
class EventNgrams:
    """An embedding table. The most recent bytes select one row, which is added to the residual stream."""

    order: int
    """What selects the row: a positive n means a hash of the last n bytes.

    `ngrams.WORD` means a hash of the current word, and `ngrams.LINE` means the position in the current line.
    """
    first_channel: int
    """Index of the first stream channel that the table is added to."""
    rows: Weights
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


@dataclass(frozen=True, kw_only=True, eq=False)
class EventNetwork:
    """All arrays and settings of a model."""

    embedding: Floats
    """Token embeddings [256, D]."""
    ngrams: tuple[EventNgrams, ...]
    blocks: tuple[EventBlock, ...]
    head_input: EventInput
    w_head: Weights
    copy_head: EventCopyHead | None
    max_event: int
    gate: bool
    norm_epsilon: float | None
    """Added to the mean square in the RMS norms. None turns the norms off."""

    @property
    def history_length(self) -> int:
        """The number of recent tokens, T, that the embeddings depend on."""
        return max((context_length(table.order, table.shape[0]) for table in self.ngrams), default=1)

    @property
    def population_sizes(self) -> list[int]:
        """The number of neurons in each population, in execution order."""
        populations = [population for block in self.blocks for population in (block.input.neurons, block.hidden)]
        return [len(population.leak) for population in (*populations, self.head_input.neurons)]


def get_values(tensor: Weights) -> npt.NDArray[Any]:
    """Return the array that stores the weights of `tensor`."""
    return tensor.values if isinstance(tensor, QuantizedTensor) else tensor


def get_scale(tensor: Weights) -> Floats | None:
    """Return the scales of a quantized `tensor` as a vector, or None if it holds floats."""
    return tensor.scale.reshape(-1) if isinstance(tensor, QuantizedTensor) else None


def get_dtype(tensor: Weights) -> WeightDType:
    """Return the number format of `tensor`."""
    return tensor.weight_dtype if isinstance(tensor, QuantizedTensor) else WeightDType.FLOAT


def get_bytes(tensor: Weights) -> npt.NDArray[np.uint8]:
    """Return a flat view of the bytes that store the weights of `tensor`."""
    return get_values(tensor).reshape(-1).view(np.uint8)
