"""The family `burst`: the blocks of `classic`, but neurons say how strongly; n-grams and words, and recall.

    neurons   fire once for each threshold that their potential holds, up to three times
    n-grams   the last bytes together add currents of their own, and so do the word so far and the place in the line
    memory    some neurons hear what the text itself wrote into their synapses
    recall    what followed earlier, where the text agreed with its last bytes, is a part of the logits
    bytes     that ASCII texts are not written with have few synapses, where the text is one

What each part is worth is measured: see docs/lab-notes.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Annotated, ClassVar, Self

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.spiking.fast_weights import FAST_CURRENTS, VALUES
from spikemesh.kernels.spiking.ngrams import LINE, WORD
from spikemesh.models.classic import ClassicConfig
from spikemesh.models.graph import MAX_AGREEING, STREAM, VOCAB, Graph, Ngrams, Population, Projection, Recall
from spikemesh.snn.connectivity import balanced_fan_in

PRINTED = (*b"\t\n\r", *range(ord(" "), ord("~") + 1))
"""What ASCII texts are written with."""
MOST_OTHERS = 0.02
"""As a share of such a text."""
LONGEST_LINE, LINE_CHANNELS = 127, 8
"""Places in longer lines are all the same; so many channels say which it is."""
MAX_HEADS, MAX_REACHED = 64, 1 << 16
"""Of a block. The stream's neurons reach hidden ones and heads together."""


@dataclass(frozen=True, kw_only=True)
class BurstConfig(ClassicConfig):
    """The defaults are measured: see docs/lab-notes.md."""

    family: ClassVar[str] = "burst"
    later: ClassVar[frozenset[str]] = frozenset({"ascii", "ngram_lines", "memory_heads", "leaky_readout"})

    num_axon_delays: Annotated[int, "The axons of a stream population deliver 0..num_axon_delays-1 tokens late."] = 1
    embedding_density: Annotated[float, "Share of the channels that a byte reaches."] = 0.4
    bursts: Annotated[bool, "Whether neurons fire up to three times a token, or once."] = True
    ngram_order: Annotated[int, "There is a table for each two, three .. so many last bytes; 1: none."] = 3
    ngram_words: Annotated[bool, "Whether there is a table for the word so far."] = True
    ngram_rows: Annotated[int, "Rows of each of these tables."] = 1024
    ngram_width: Annotated[int, "Channels of the stream that they reach."] = 32
    ngram_lines: Annotated[bool, "Whether the place in the line has a small table too."] = False
    memory_heads: Annotated[int, "Each is 32 neurons of a block that hear fast weights, by 64 keys."] = 0
    recall_length: Annotated[int, "What followed is recalled where up to so many last bytes agree; 0: nothing."] = 16
    leaky_readout: Annotated[bool, "Whether the readout keeps a part of its potentials for the next token."] = True
    ascii: Annotated[bool, "The text is mostly ASCII: all other bytes have an eighth of the synapses."] = False
    sharpness: Annotated[float, "Of the arctangent surrogate: larger is narrower."] = 1.0

    def check_own(self) -> None:
        super().check_own()
        self.check_bounds(
            ("width", 1 + LINE_CHANNELS * self.ngram_lines, 1 << 14),
            ("embedding_density", 1e-4, 1.0),
            ("ngram_order", 1, self.num_input_delays),
            ("ngram_rows", 1, 1 << 24),
            ("ngram_width", 1, self.width - LINE_CHANNELS * self.ngram_lines),
            ("memory_heads", 0, MAX_HEADS),
            ("hidden", 1, MAX_REACHED - self.memory_heads * FAST_CURRENTS),
            ("recall_length", 0, MAX_AGREEING),
        )

    def suited_to(self, text: npt.NDArray[np.integer]) -> Self:
        """Without `ascii` if it is not, as in most languages."""
        is_ascii = np.count_nonzero(np.isin(text, PRINTED)) >= (1 - MOST_OTHERS) * text.size
        return self if is_ascii else replace(self, ascii=False)

    @cached_property
    def graph(self) -> Graph:
        orders = [*[WORD] * self.ngram_words, *range(2, self.ngram_order + 1)]
        tables = [Ngrams(order=order, num_rows=self.ngram_rows, width=self.ngram_width) for order in orders]
        if self.ngram_lines:
            place = Ngrams(order=LINE, num_rows=LONGEST_LINE + 1, width=LINE_CHANNELS, first=self.ngram_width)
            tables.insert(0, place)
        return replace(
            super().graph,
            readout_leak=self.initial_leak if self.leaky_readout else 0.0,
            ngrams=tuple(tables),
            recall=Recall(longest=self.recall_length) if self.recall_length else None,
            embedding_fan_out=balanced_fan_in(self.width, self.embedding_density),
            rare_bytes=frozenset(range(VOCAB)).difference(PRINTED) if self.ascii else frozenset(),
        )

    def _parts(self) -> Iterator[Population | Projection]:
        for part in super()._parts():
            if isinstance(part, Population):
                yield replace(part, bursts=self.bursts)
            elif part.target == STREAM:
                yield replace(part, gain=part.gain / self.num_blocks**0.5)
            else:
                yield part

    def _inner(self, block: str, stream: str, neurons: Callable[..., Population]) -> Iterator[Population | Projection]:
        w_in, hidden = super()._inner(block, stream, neurons)
        yield w_in
        if self.memory_heads:  # before anything fires that it does not read
            fan_in = self._fan_in(self.width)
            yield Projection(name=f"{block}.w_memory", sources=(stream,), target=f"{block}.memory", fan_in=fan_in)
        yield hidden
        if self.memory_heads:
            yield neurons(name=f"{block}.memory", size=VALUES * self.memory_heads, fast_weights=True)
