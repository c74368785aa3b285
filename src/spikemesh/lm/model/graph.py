"""A framework-independent description of a model's structure.

The torch module, the inference engine, the initializer and the Hugging Face export are all built from one `Graph`. The
terms population, projection and synapse come from PyNN (Davison et al. 2009). The *fan-in* of a projection's row is
its number of synapses.

To process a token, compute the residual stream and then run `Graph.parts` in order:

    stream      = sum_k delay_mix[k] * embedding[token[t - k]] + embeddings of the latest n-grams
    population:   turns its input current into spikes
    projection:   adds weights @ (spikes of its sources) to its target current
    logits      = leaky integral of the readout current + bias + copy head

The *readout* is a layer of 256 non-spiking neurons, one per byte. The optional *copy head* raises the logits of bytes
that followed earlier occurrences of the current context.

Three tensor names need explaining. `delay_mix` is the kernel of the causal convolution in the first equation.
`recall` is the copy head, whose tensors are named `recall.*`. The sigmoid of a `leak_logit` tensor is the fraction of
its potential that each neuron retains per token. Do not rename tensors: their names seed the shuffles and the
initial weights.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from spikemesh.errors import InvalidData
from spikemesh.kernels.spiking.fast_weights import HEAD_DIM, HEAD_INPUTS, HEAD_STATE_SIZE
from spikemesh.kernels.spiking.ngrams import LINE, WORD, context_length, lookup_rows
from spikemesh.lm.layers.connectivity import COPY_WINDOW, sample_permutation
from spikemesh.utils.coordinates import TensorSpec

VOCAB_SIZE = 256
"""Tokens are bytes."""

STREAM = "stream"
"""Name of the residual stream: the current that starts as the embedding and that projections add to."""
READOUT = "readout"
"""Name of the current that drives the 256 output neurons."""
EMBEDDING = "embedding"
"""Name of the byte embedding [256, d_model]."""

MAX_PARAMETERS = 1 << 31
"""The most trainable parameters that a model may have."""
MAX_COPY_LENGTH = 255
"""The upper limit of `CopyHeadSpec.max_match`."""


@dataclass(frozen=True, kw_only=True)
class Population:
    """A layer of leaky integrate-and-fire neurons, with tensors `<name>.leak_logit` and `<name>.threshold` [size]."""

    name: str
    size: int
    reads: str = ""
    """`STREAM` to read the residual stream, or empty to read a *private* current.

    A private current has the name of its population, and no other population reads it.
    """
    target_rate: float = 0.2
    """Spikes per neuron and token at initialization."""
    beta: float = 0.15
    """Initial fraction of the membrane potential that is retained from one token to the next."""
    surrogate_slope: float = 0.5
    """Larger values narrow the arctangent surrogate gradient."""
    bursts: bool = False
    """Whether a neuron emits one spike per multiple of its threshold, up to 3 per token."""
    fast_weights: bool = False
    """Whether the private current first passes through an associative memory that is updated at every token.

    The memory has one head per 32 neurons. See `layers.fast_weights`.
    """

    @property
    def current(self) -> str:
        """The name of the input current."""
        return self.reads or self.name

    @property
    def num_heads(self) -> int:
        """The number of fast-weight heads."""
        return self.size // HEAD_DIM if self.fast_weights else 0

    @property
    def state_size(self) -> int:
        """The number of potentials and fast weights that are carried from one token to the next."""
        return self.size + self.num_heads * HEAD_STATE_SIZE


@dataclass(frozen=True, kw_only=True)
class Projection:
    """A block-sparse weight matrix `<name>.weight` [outputs, inputs] that maps spikes to a current.

    Its input is the concatenated spikes of the populations named in `sources`. In `Graph.parts`, a projection must come
    after its last source, with no other population in between. Only the residual stream can be the target of more than
    one projection.
    """

    name: str
    sources: tuple[str, ...]
    target: str
    """`STREAM`, `READOUT`, or the name of a population that has a private current."""
    num_groups: int
    """The number of blocks. See `Graph.get_block_indices`."""
    fan_in: int
    """Synapses per output: the number of inputs divided by `num_groups`."""
    gain: float = 1.0
    """Standard deviation of the output at initialization. For comparison, that of the embedding is 1."""

    @property
    def weight_name(self) -> str:
        return f"{self.name}.weight"


class BlockIndices(NamedTuple):
    """Where the blocks lie in the dense matrix: `weight[g, i, o] = dense[rows[g, o], columns[g, i]]`."""

    rows: npt.NDArray[np.int64]
    """The outputs of each group [groups, outputs / groups]."""
    columns: npt.NDArray[np.int64]
    """The inputs of each group [groups, inputs / groups], as indices into the concatenated sources."""

    def locate_rows(self, rows: range) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
        """Return the group of each of these rows of the dense matrix, and the row's position within that group."""
        flat_indices = self.rows.reshape(-1).argsort()[rows.start : rows.stop]
        return np.divmod(flat_indices, self.rows.shape[1])


@dataclass(frozen=True, kw_only=True)
class NgramTable:
    """An embedding table [num_rows, width] that is added to some channels of the residual stream.

    The row is chosen by a hash of the last `order` bytes, so different n-grams can share a row. `order` can also be one
    of two special values. `WORD` hashes the letters of the current word, and `LINE` uses the position within the
    current line of text. The tensor is named `ngrams.<order>`, `ngrams.word` or `ngrams.line`.
    """

    order: int
    num_rows: int
    width: int
    first_channel: int = 0
    """The first channel of the residual stream that the table is added to."""

    @property
    def name(self) -> str:
        return f"ngrams.{ {WORD: 'word', LINE: 'line'}.get(self.order, self.order) }"

    @property
    def channels(self) -> slice:
        return slice(self.first_channel, self.first_channel + self.width)

    def lookup_rows(self, context: Any, length: int) -> Any:
        """Return the table row to use for each of the last `length` tokens of `context`, as [length, batch].

        `context` is a NumPy array or a tensor of bytes [tokens, batch].
        """
        return lookup_rows(self.order, self.num_rows, context, length=length)


@dataclass(frozen=True, kw_only=True)
class CopyHeadSpec:
    """The size of the copy head, which is implemented in `layers.copy_head`.

    A *match* is an earlier occurrence of the most recent bytes. Each match gets a score. The higher the score, the more
    the head raises the logit of the byte that followed the match. In tensor names, the copy head is called `recall`:

    - `recall.agreement` [max_match]: the log score of a match of each length.
    - `recall.decay_logit`: the logit of the factor by which a score decays per token of distance.
    - `recall.prior`: matches have little effect while their total score is well below `exp(prior)`.
    - `recall.gain`: the scale of the output.
    """

    max_match: int
    """The maximum length of a match in bytes. Longer matches count as this length."""


@dataclass(frozen=True, kw_only=True)
class Graph:
    """The structure of a model, without weights. The constructor raises `ValueError` if the parts are inconsistent."""

    d_model: int
    """Width of the residual stream."""
    conv_size: int
    """Kernel size of the depthwise causal convolution over the token embeddings."""
    readout_beta: float
    """Initial fraction of its potential that the readout retains from one token to the next.

    If it is 0, the readout is stateless and has no `readout.leak_logit` tensor.
    """
    shuffle_seed: int
    parts: tuple[Population | Projection, ...]
    ngrams: tuple[NgramTable, ...] = ()
    copy_head: CopyHeadSpec | None = None

    def __post_init__(self) -> None:
        orders = [table.order for table in self.ngrams]
        possible = {LINE, WORD, *range(2, self.conv_size + 1)}
        _require(orders == sorted({*orders} & possible), f"n-gram orders {orders} are unsorted, repeated or too long")
        inside = all(0 <= table.first_channel < table.channels.stop <= self.d_model for table in self.ngrams)
        _require(inside, "an n-gram table extends beyond the residual stream")
        # Populations seen so far (a dict, to keep their order), and currents that already have an input.
        defined = dict[str, None]()
        driven = {STREAM}
        for part in self.parts:
            if isinstance(part, Population):
                _require(part.name not in {STREAM, READOUT, *defined}, f"the name {part.name!r} is already in use")
                _require(part.reads in ("", STREAM), f"{part.name} reads the unknown current {part.reads!r}")
                _require(part.current in driven, f"no earlier projection drives {part.name}")
                fits = not part.fast_weights or (part.reads == "" and part.size % HEAD_DIM == 0)
                _require(fits, f"fast weights need a private current and a size divisible by 32 in {part.name}")
                _require(part.reads == "" or part.size == self.d_model, f"the size of {part.name} must be d_model")
                defined[part.name] = None
            else:
                sources = [name for name in defined if name in part.sources]
                _require(sources == [*part.sources], f"the sources of {part.name} are undefined or out of order")
                _require(sources[-1:] == [*defined][-1:], f"{part.name} does not directly follow its last source")
                targets = {STREAM, READOUT, *self.populations} - defined.keys()
                _require(part.target in targets, f"no later part reads {part.target!r}, the target of {part.name}")
                _require(part.target == STREAM or part.target not in driven, f"two projections target {part.target!r}")
                self._check_groups(part)
                driven.add(part.target)
        _require(READOUT in driven, f"no projection targets {READOUT!r}")
        max_match = 1 if self.copy_head is None else self.copy_head.max_match
        _require(0 < max_match <= MAX_COPY_LENGTH, f"the copy head's max_match must be in 1..{MAX_COPY_LENGTH}")
        num_parameters = self.num_parameters
        _require(num_parameters <= MAX_PARAMETERS, f"it has {num_parameters} parameters, more than {MAX_PARAMETERS}")

    def _check_groups(self, projection: Projection) -> None:
        name = projection.name
        groups = projection.num_groups
        outputs, inputs = self.shape(projection)
        for size in (outputs, *(self.populations[source].size for source in projection.sources)):
            _require(size % groups == 0, f"{name} cannot split {size} neurons into {groups} equal groups")
        _require(projection.fan_in == inputs // groups, f"the fan-in of {name} must be {inputs // groups}")

    def get_block_indices(self, projection: Projection) -> BlockIndices:
        """Return where the blocks of a projection lie in its dense matrix.

        Each population has one shuffle, which all projections that read the population share. Group g reads the g-th
        slice of every shuffled source. The outputs of a group are consecutive, except in the readout, where byte b is
        in group b mod G. With consecutive bytes, all lowercase letters would depend on only two groups of neurons.
        """
        groups = projection.num_groups
        columns = []
        offset = 0
        for name in projection.sources:
            size = self.populations[name].size
            permutation = sample_permutation(size, seed=self.shuffle_seed, name=name)
            columns.append(offset + permutation.reshape(groups, -1))
            offset += size
        outputs = np.arange(self.num_channels(projection.target))
        rows = outputs.reshape(-1, groups).T if projection.target == READOUT else outputs.reshape(groups, -1)
        return BlockIndices(rows, np.concatenate(columns, axis=1))

    @cached_property
    def populations(self) -> Mapping[str, Population]:
        """The populations by name, in execution order."""
        return {part.name: part for part in self.parts if isinstance(part, Population)}

    @cached_property
    def projections(self) -> Mapping[str, Projection]:
        """The projections by the name of their weight tensor, in execution order."""
        return {part.weight_name: part for part in self.parts if isinstance(part, Projection)}

    @cached_property
    def table_names(self) -> frozenset[str]:
        """The names of the lookup tables: the byte embedding and the n-gram tables."""
        return frozenset({EMBEDDING, *(table.name for table in self.ngrams)})

    def num_channels(self, current: str) -> int:
        """Return the width of the named current. With fast weights, the current is wider than its population."""
        if current in (STREAM, READOUT):
            return self.d_model if current == STREAM else VOCAB_SIZE
        population = self.populations[current]
        return population.num_heads * HEAD_INPUTS or population.size

    def shape(self, projection: Projection) -> tuple[int, int]:
        """Return the shape (outputs, inputs) of a projection's weight matrix."""
        return self.num_channels(projection.target), sum(self.populations[name].size for name in projection.sources)

    @cached_property
    def history_length(self) -> int:
        """How many previous tokens the convolution, the n-gram tables and the copy head need."""
        ngram_lengths = [context_length(table.order, table.num_rows) for table in self.ngrams]
        copy_context = 1 if self.copy_head is None else COPY_WINDOW + self.copy_head.max_match
        return max([self.conv_size, copy_context, *ngram_lengths]) - 1

    @property
    def num_layers(self) -> int:
        """The number of residual blocks."""
        return sum(projection.target == STREAM for projection in self.projections.values())

    @property
    def num_weights(self) -> int:
        """The dense weight count: all tensor elements, including those outside the blocks."""
        return sum(math.prod(shape) for shape in self.tensor_shapes.values())

    @property
    def num_parameters(self) -> int:
        """The number of trainable parameters."""
        return sum(math.prod(shape) for shape in self.compact_shapes.values())

    @property
    def num_synapses(self) -> int:
        """The number of trainable parameters in projections."""
        return sum(math.prod(self.compact_shapes[name]) for name in self.projections)

    @property
    def density(self) -> float:
        """The fraction of the entries of all projections that are trainable."""
        return self.num_synapses / sum(math.prod(self.tensor_shapes[name]) for name in self.projections)

    def describe_size(self) -> str:
        """Return a phrase with both the dense weight count and the number of trainable parameters."""
        return f"{self.num_weights:,} weights, of which {self.num_parameters:,} are trainable"

    @cached_property
    def tensor_shapes(self) -> Mapping[str, tuple[int, ...]]:
        """The dense shape of every tensor, by name."""
        shapes: dict[str, tuple[int, ...]] = {
            EMBEDDING: (VOCAB_SIZE, self.d_model),
            "delay_mix": (self.conv_size, self.d_model),
            **({"readout.leak_logit": (VOCAB_SIZE,)} if self.readout_beta else {}),
            "readout.bias": (VOCAB_SIZE,),
        }
        shapes |= {table.name: (table.num_rows, table.width) for table in self.ngrams}
        if self.copy_head is not None:
            shapes |= dict.fromkeys(("recall.decay_logit", "recall.prior", "recall.gain"), (1,))
            shapes["recall.agreement"] = (self.copy_head.max_match,)
        for name, population in self.populations.items():
            shapes |= {f"{name}.leak_logit": (population.size,), f"{name}.threshold": (population.size,)}
        return shapes | {name: self.shape(projection) for name, projection in self.projections.items()}

    @cached_property
    def compact_shapes(self) -> Mapping[str, tuple[int, ...]]:
        """The shape of every tensor's trainable parameters, by name.

        A projection has the shape [groups, inputs / groups, outputs / groups]. Other tensors have their dense shape.
        """
        shapes = dict(self.tensor_shapes)
        for name, projection in self.projections.items():
            groups = projection.num_groups
            shapes[name] = groups, projection.fan_in, self.num_channels(projection.target) // groups
        return shapes

    def tensor_specs(self) -> tuple[TensorSpec, ...]:
        """Return the layout of the flat parameter vector: the compact tensors in name order."""
        shapes = sorted(self.compact_shapes.items())
        return tuple(TensorSpec(name, shape, math.prod(shape), masked=False) for name, shape in shapes)

    def validate_tensors(self, tensors: Mapping[str, npt.NDArray[Any]]) -> None:
        """Raise `InvalidData` unless `tensors` have this model's names and shapes and are finite float32 arrays."""
        shapes_found = {name: array.shape for name, array in tensors.items() if array.dtype == np.float32}
        if shapes_found != self.tensor_shapes or len(tensors) != len(self.tensor_shapes):
            raise InvalidData(f"expected the float32 tensors {self.tensor_shapes!s:.500}, got {shapes_found!s:.500}")
        for name, array in tensors.items():
            if not bool(np.isfinite(array).all()):
                raise InvalidData(f"expected finite weights in {name}, got an infinity or NaN")


def sigmoid(logit: npt.NDArray[Any]) -> npt.NDArray[np.float32]:
    """Convert a `leak_logit` or `decay_logit` tensor to float32 decay factors, computing in float64 for accuracy."""
    with np.errstate(over="ignore"):
        result: npt.NDArray[np.float32] = (1 / (1 + np.exp(-logit.astype(np.float64)))).astype(np.float32)
    return result


def _require(condition: bool, problem: str) -> None:
    if not condition:
        raise ValueError(f"invalid model: {problem}")
