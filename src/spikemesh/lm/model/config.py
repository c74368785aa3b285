"""The architecture of the spiking language model: residual blocks of leaky integrate-and-fire (LIF) neurons.

With u the residual stream, the model computes:

    each block:  a = LIF(u);  h = [LIF(W_in a), LIF(fast_weights(W_memory a))];  u = u + W_out h
    output head: logits = readout(W_head [h of every block, LIF(u)]) + copy head

The stream u starts as a causal convolution over the embeddings of the last `conv_size` bytes, plus the embeddings of
hashed byte n-grams, of the current word and of the column within the line. `readout` is a leaky integrator that does
not spike. Every matrix W is block-sparse (see `snn.BlockSparseLinear`).

The residual stream is real-valued, but it passes through LIF neurons before it reaches a matrix. Every matrix therefore
multiplies only spikes. This design is the membrane shortcut of MS-ResNet (Hu et al. 2021).

Bursts, the embedding tables, the fast weights and the copy head can each be turned off. docs/findings.md reports how
much each one helps.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Annotated

from msgspec import Meta

from spikemesh.advice import Remedy
from spikemesh.errors import UnsupportedFormat
from spikemesh.kernels.spiking.fast_weights import HEAD_DIM
from spikemesh.kernels.spiking.ngrams import LINE, WORD
from spikemesh.lm.model.graph import (
    MAX_COPY_LENGTH,
    READOUT,
    STREAM,
    CopyHeadSpec,
    Graph,
    NgramTable,
    Population,
    Projection,
)
from spikemesh.utils.config import BaseConfig

STREAM_GAIN = 0.5
"""Initial standard deviation of what all blocks together add to the residual stream."""
HEAD_GAIN = 0.1
"""Initial standard deviation of the logits. It is small so that the first predictions are nearly uniform."""
DENSITIES = 1, 0.5, 0.25, 0.125, 0.0625, 0.03125
"""The supported densities. The number of groups must divide the 32 neurons of a fast-weight head."""
MAX_COLUMN = 127
"""Each position in a line up to this one has its own embedding. Later positions share the last one."""
COLUMN_DIM = 8
"""The width of the embedding of a position in a line."""


class ModelConfig(BaseConfig, frozen=True, kw_only=True, dict=True):
    """The architecture and size of a model: the `[model]` section of a preset.

    A config can come from an untrusted peer or file, and it decides how much memory is allocated. Every field therefore
    has bounds. The constructor raises `ValueError` if a value is out of bounds, or if values contradict each other.
    """

    d_model: Annotated[int, Meta(ge=1, le=1 << 14, description="Width of the residual stream.")] = 512
    d_ff: Annotated[int, Meta(ge=1, le=1 << 16, description="Hidden neurons per block.")] = 1024
    num_layers: Annotated[int, Meta(ge=1, le=64, description="Number of blocks.")] = 1
    conv_size: Annotated[int, Meta(ge=1, le=32, description="Recent bytes mixed into each token's input.")] = 4
    density: Annotated[
        float, Meta(description="Fraction of each weight matrix that is trained: 1, 0.5, 0.25, ..., 0.03125.")
    ] = 0.25
    shuffle_seed: Annotated[int, Meta(ge=0, le=1 << 53, description="Seed that chooses which weights are trained.")] = 0

    target_rate: Annotated[float, Meta(ge=1e-3, le=0.9, description="Initial spikes per neuron and token.")] = 0.2
    beta_init: Annotated[
        float, Meta(ge=1e-3, le=0.999, description="Initial fraction of the membrane potential retained per token.")
    ] = 0.15
    surrogate_slope: Annotated[
        float, Meta(ge=1e-3, le=1e3, description="Sharpness of the surrogate gradient of a spike. Larger is narrower.")
    ] = 1.0
    bursts: Annotated[bool, Meta(description="Neurons emit 0 to 3 spikes per token instead of 0 or 1.")] = True
    leaky_readout: Annotated[bool, Meta(description="Add a fraction of each token's logits to the next one's.")] = True

    ngram_order: Annotated[int, Meta(ge=1, description="Longest byte n-gram to embed. 1 disables n-grams.")] = 3
    word_embedding: Annotated[bool, Meta(description="Embed the letters of the current word so far.")] = True
    ngram_rows: Annotated[int, Meta(ge=1, le=1 << 24, description="Rows in each hashed n-gram or word table.")] = 1024
    ngram_dim: Annotated[int, Meta(ge=1, description="Width of the n-gram and word embeddings.")] = 32
    column_embedding: Annotated[bool, Meta(description="Embed the position within the current line.")] = False
    fast_weight_heads: Annotated[int, Meta(ge=0, le=64, description="Heads of associative memory per block.")] = 0
    copy_length: Annotated[
        int,
        Meta(
            ge=0,
            le=MAX_COPY_LENGTH,
            description="Copy from earlier text that matches up to this many of the latest bytes. 0 disables.",
        ),
    ] = 16

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_density()
        self._check_sizes()
        _ = self.graph  # building the graph rejects a model with too many weights

    def _check_density(self) -> None:
        if self.density not in DENSITIES:
            raise ValueError(f"density must be one of {', '.join(map(str, DENSITIES))}; got {self.density}")
        if self.d_model % self.num_groups or self.d_ff % self.num_groups:
            raise ValueError(
                f"at density {self.density}, d_model and d_ff must be multiples of {self.num_groups}, "
                f"got {self.d_model} and {self.d_ff}"
            )

    def _check_sizes(self) -> None:
        if self.ngram_order > self.conv_size:
            raise ValueError(f"ngram_order must be at most conv_size ({self.conv_size}), got {self.ngram_order}")
        min_d_model = max((table.channels.stop for table in self._build_tables()), default=1)
        if self.d_model < min_d_model:
            raise ValueError(
                f"d_model must be at least {min_d_model} to hold the embeddings; raise it or reduce ngram_dim"
            )

    @property
    def num_groups(self) -> int:
        """The number of groups of a block-sparse matrix."""
        return round(1 / self.density)

    @cached_property
    def graph(self) -> Graph:
        """The model's layers and connections. Training, initialization and inference all work from this graph."""
        return Graph(
            d_model=self.d_model,
            conv_size=self.conv_size,
            readout_beta=self.beta_init if self.leaky_readout else 0.0,
            shuffle_seed=self.shuffle_seed,
            parts=tuple(self._build_parts()),
            ngrams=tuple(self._build_tables()),
            copy_head=CopyHeadSpec(max_match=self.copy_length) if self.copy_length else None,
        )

    def _build_tables(self) -> Iterator[NgramTable]:
        if self.column_embedding:
            yield NgramTable(order=LINE, num_rows=MAX_COLUMN + 1, width=COLUMN_DIM, first_channel=self.ngram_dim)
        if self.word_embedding:
            yield NgramTable(order=WORD, num_rows=self.ngram_rows, width=self.ngram_dim)
        for order in range(2, self.ngram_order + 1):
            yield NgramTable(order=order, num_rows=self.ngram_rows, width=self.ngram_dim)

    def _build_parts(self) -> Iterator[Population | Projection]:
        """Yield the populations and projections in execution order."""
        groups = self.num_groups
        # The keys of one fast-weight head compete, so a head must not straddle two groups.
        memory_groups = math.gcd(groups, self.fast_weight_heads)
        stream_gain = STREAM_GAIN / self.num_layers**0.5
        head_inputs: list[Population] = []
        for index in range(self.num_layers):
            block = f"blocks.{index}"
            stream = self._make_population(f"{block}.stream", self.d_model, reads=STREAM)
            hidden = self._make_population(f"{block}.hidden", self.d_ff)
            outputs = [hidden]
            yield stream
            yield _connect(f"{block}.w_in", [stream], hidden.name, groups)
            if self.fast_weight_heads:
                memory = self._make_population(f"{block}.memory", HEAD_DIM * self.fast_weight_heads, fast_weights=True)
                outputs.append(memory)
                yield _connect(f"{block}.w_memory", [stream], memory.name, memory_groups)
            yield from outputs
            yield _connect(f"{block}.w_out", outputs, STREAM, groups, gain=stream_gain)
            head_inputs += outputs
        output = self._make_population("output", self.d_model, reads=STREAM)
        yield output
        yield _connect("head", [*head_inputs, output], READOUT, groups, gain=HEAD_GAIN)

    def _make_population(self, name: str, size: int, *, reads: str = "", fast_weights: bool = False) -> Population:
        return Population(
            name=name,
            size=size,
            reads=reads,
            target_rate=self.target_rate,
            beta=self.beta_init,
            surrogate_slope=self.surrogate_slope,
            bursts=self.bursts,
            fast_weights=fast_weights,
        )


def _connect(name: str, sources: Sequence[Population], target: str, groups: int, *, gain: float = 1.0) -> Projection:
    num_inputs = sum(source.size for source in sources)
    names = tuple(source.name for source in sources)
    return Projection(
        name=name, sources=names, target=target, num_groups=groups, fan_in=num_inputs // groups, gain=gain
    )


def parse_model_config(values: Mapping[str, object]) -> ModelConfig:
    """Build a config from the untrusted values in a genesis or a model file.

    Raises:
        UnsupportedFormat: This version of spikemesh does not know one of the keys.
        InvalidData: A value has the wrong type or is out of bounds.
    """
    unknown = sorted(values.keys() - ModelConfig.__struct_fields__)
    if unknown:
        raise UnsupportedFormat(
            f"unknown model config key {unknown[0][:40]!r}.",
            Remedy("upgrade spikemesh"),
            Remedy("join the run without training, to store and forward updates", train=False),
        )
    return ModelConfig.from_dict(values)
