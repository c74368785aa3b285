"""The `burst` model family: a spiking language model that extends the `classic` family with optional features.

- Bursts: a neuron emits one spike per multiple of its threshold, up to 3 per token.
- Extra embeddings: hashed byte n-grams, the current word so far, and the column within the line.
- Fast weights: an associative memory in each block, which the delta rule updates at every token (`snn.fast_weights`).
- Copy head: raises the logits of bytes that followed earlier occurrences of the current context (`snn.copy_head`).
- ASCII mode: bytes that are rare in ASCII text get fewer weights in the embedding and in the output head.

A *population* is a layer of spiking neurons, and a *projection* is a weight matrix. Most weights of a projection stay
zero. docs/findings.md reports how much each feature helps.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cached_property
from typing import Annotated, ClassVar, Self

import numpy as np
import numpy.typing as npt
from msgspec import Meta

from spikemesh.kernels.spiking.fast_weights import HEAD_DIM, HEAD_INPUTS
from spikemesh.kernels.spiking.ngrams import LINE, WORD
from spikemesh.models.classic import AxonDelays, ClassicConfig, SurrogateSlope
from spikemesh.models.graph import (
    MAX_COPY_LENGTH,
    STREAM,
    VOCAB_SIZE,
    CopyHeadSpec,
    Graph,
    NgramTable,
    Population,
    Projection,
)
from spikemesh.snn.connectivity import compute_fan_in

PRINTABLE_BYTES = (*b"\t\n\r", *range(ord(" "), ord("~") + 1))
"""The bytes that are common in ASCII text."""
MAX_NON_ASCII_FRACTION = 0.02
"""A dataset counts as ASCII if at most this fraction of its bytes is outside `PRINTABLE_BYTES`."""
MAX_COLUMN, COLUMN_DIM = 127, 8
"""Each position in a line up to `MAX_COLUMN` has an embedding of width `COLUMN_DIM`.

Later positions share the embedding of position `MAX_COLUMN`.
"""
MAX_BLOCK_CHANNELS = 1 << 16
"""The upper limit on `d_ff + fast_weight_heads * HEAD_INPUTS`. `HEAD_INPUTS` is the input width of one head."""


class BurstConfig(ClassicConfig, frozen=True, kw_only=True):
    """Config of a `burst` model. docs/findings.md explains the defaults."""

    family: ClassVar[str] = "burst"

    num_axon_delays: AxonDelays = 1
    embedding_density: Annotated[
        float, Meta(ge=1e-4, le=1, description="Fraction of the byte embedding that is trained. The rest stays zero.")
    ] = 0.4
    bursts: Annotated[bool, Meta(description="Neurons emit 0 to 3 spikes per token instead of 0 or 1.")] = True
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
    leaky_readout: Annotated[bool, Meta(description="Add a fraction of each token's logits to the next token's.")] = (
        True
    )
    ascii: Annotated[bool, Meta(description="Give non-ASCII and control bytes 1/8 as many trained weights.")] = False
    surrogate_slope: SurrogateSlope = 1.0

    def validate(self) -> None:
        if self.ngram_order > self.conv_size:
            raise ValueError(f"ngram_order must be at most conv_size ({self.conv_size}), got {self.ngram_order}")
        if self.d_model < (needed := self.ngram_dim + COLUMN_DIM * self.column_embedding):
            raise ValueError(f"d_model must be at least {needed} to hold the embeddings; raise it or reduce ngram_dim")
        if self.d_ff > (limit := MAX_BLOCK_CHANNELS - self.fast_weight_heads * HEAD_INPUTS):
            raise ValueError(f"d_ff must be at most {limit} with this many fast_weight_heads, got {self.d_ff}")

    def adapt_to_data(self, sample: npt.NDArray[np.integer]) -> Self:
        """Turn off `ascii` unless `sample` is almost entirely ASCII. `sample` holds bytes of the training text."""
        is_ascii = np.count_nonzero(np.isin(sample, PRINTABLE_BYTES)) >= (1 - MAX_NON_ASCII_FRACTION) * sample.size
        return self if is_ascii else self.replace(ascii=False)

    @cached_property
    def graph(self) -> Graph:
        orders = [*[WORD] * self.word_embedding, *range(2, self.ngram_order + 1)]
        tables = [NgramTable(order=order, num_rows=self.ngram_rows, width=self.ngram_dim) for order in orders]
        if self.column_embedding:
            column = NgramTable(order=LINE, num_rows=MAX_COLUMN + 1, width=COLUMN_DIM, first_channel=self.ngram_dim)
            tables.insert(0, column)
        return replace(
            super().graph,
            readout_beta=self.beta_init if self.leaky_readout else 0.0,
            ngrams=tuple(tables),
            copy_head=CopyHeadSpec(max_match=self.copy_length) if self.copy_length else None,
            embedding_fan_out=compute_fan_in(self.d_model, self.embedding_density),
            rare_bytes=frozenset(range(VOCAB_SIZE)).difference(PRINTABLE_BYTES) if self.ascii else frozenset(),
        )

    def _build_parts(self) -> Iterator[Population | Projection]:
        for part in super()._build_parts():
            if isinstance(part, Population):
                yield replace(part, bursts=self.bursts)
            elif part.target == STREAM:  # keep the variance of the residual stream independent of the depth
                yield replace(part, gain=part.gain / self.num_layers**0.5)
            else:
                yield part

    def _build_block(
        self, block: str, stream: str, make_population: Callable[..., Population]
    ) -> Iterator[Population | Projection]:
        w_in, hidden = super()._build_block(block, stream, make_population)
        yield w_in
        if self.fast_weight_heads:  # `Graph` requires every projection that reads `stream` to come before `hidden`
            w_memory = self._make_projection(f"{block}.w_memory", {stream: self.d_model}, f"{block}.memory")
            if self.block_sparse:  # the keys of one head compete, so a head must not straddle two groups
                groups = math.gcd(self.num_groups, self.fast_weight_heads)
                w_memory = replace(w_memory, num_groups=groups, fan_in=self.d_model // groups)
            yield w_memory
        yield hidden
        if self.fast_weight_heads:
            yield make_population(name=f"{block}.memory", size=HEAD_DIM * self.fast_weight_heads, fast_weights=True)
