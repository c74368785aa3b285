"""One description of a model, which its torch module, its event engine, its start, its NIR graph and all checks read.

A family's settings make a graph of *populations*, which read a current and fire, and *projections*, the weight matrices
that turn spikes into currents. They stand in the order in which currents flow, so whoever runs a model goes through
`Graph.parts` once for each token:

    current "stream"    = sum over k of delay_mix[k] * embedding[token[t-k]] + a row of each table of n-grams
    a population          reads a current and fires; its axons deliver up to a few tokens late
    a projection          adds (weights * spikes that arrive from its sources) to a current
    logits              = leaky integral of the current "readout" + bias + what is recalled

No torch, so that a model can be described, checked and run without it. The words are those of PyNN (Davison et al.
2009).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.coordinates import TensorSpec
from spikemesh.errors import InvalidData
from spikemesh.kernels.spiking.fast_weights import FAST_CURRENTS, VALUES
from spikemesh.kernels.spiking.ngrams import LINE, WORD, num_looked_at, table_rows
from spikemesh.snn.connectivity import SPAN, delay_bounds

VOCAB = 256
"""Bytes are tokens."""

STREAM = "stream"
"""The current that bytes bring. Projections may add to it, so that it runs through the whole depth."""
READOUT = "readout"
"""The current of the readout's 256 neurons."""

MAX_WEIGHTS = 1 << 31
MAX_AGREEING = 255
"""Bytes that recall can tell apart."""
RARE_SHARE = 8
"""Rare bytes have so many times fewer synapses."""


@dataclass(frozen=True, kw_only=True)
class Population:
    """LIF neurons. Tensors: `<name>.leak_logit` and `<name>.threshold`, one of each per neuron."""

    name: str
    size: int
    reads: str = ""
    """The current that drives the neurons, one channel each: `STREAM`, or one of their own, which has their name."""
    num_axon_delays: int = 1
    """Neuron n's spikes arrive n * num_axon_delays // size tokens late."""
    rate: float = 0.2
    """Spikes per neuron and token at the start."""
    leak: float = 0.15
    """At the start: what a potential keeps from one token to the next."""
    sharpness: float = 0.5
    """Of the arctangent surrogate: larger is narrower."""
    bursts: bool = False
    """Whether a neuron fires once for each threshold that its potential holds, up to three times a token."""
    fast_weights: bool = False
    """Whether it hears what heads of 32 neurons remember; their own current is what `snn/fast_weights.py` reads."""

    @property
    def current(self) -> str:
        return self.reads or self.name

    @property
    def num_heads(self) -> int:
        """Of fast weights."""
        return self.size // VALUES if self.fast_weights else 0

    def delays(self) -> npt.NDArray[np.int64]:
        """How many tokens late each neuron's spikes arrive, [N]."""
        return np.repeat(np.arange(self.num_axon_delays), np.diff(delay_bounds(self.size, self.num_axon_delays)))


@dataclass(frozen=True, kw_only=True)
class Projection:
    """Synapses from some populations, side by side, to one current. Tensor: `<name>.weight` [outputs, inputs].

    It stands directly behind the last population that it reads. To the stream may lead several, elsewhere one.
    """

    name: str
    sources: tuple[str, ...]
    target: str
    """`STREAM`, `READOUT` or the own current of a population."""
    fan_in: int
    """Synapses of each output in a run's start; neurons of the readout for rare bytes have fewer."""
    gain: float = 1.0
    """How strongly the current fluctuates that it brings at the start; the embedding's is 1."""

    @property
    def weight(self) -> str:
        return f"{self.name}.weight"


@dataclass(frozen=True, kw_only=True)
class Ngrams:
    """A table of currents: a row for the last `order` bytes, which goes into `width` channels of the stream.

    Bytes find their row by a hash (`ngram_rows`), so several share one. Of order `WORD` it is the letters since the
    last byte that is none (`word_rows`), and of order `LINE` how many bytes the line has so far (`line_rows`).
    Tensor: `ngrams.<order>`, `ngrams.word` or `ngrams.line`, [num_rows, width].
    """

    order: int
    num_rows: int
    width: int
    first: int = 0
    """Of the channels that it reaches."""

    @property
    def name(self) -> str:
        return f"ngrams.{ {WORD: 'word', LINE: 'line'}.get(self.order, self.order) }"

    @property
    def channels(self) -> slice:
        return slice(self.first, self.first + self.width)

    def rows(self, known: Any, length: int) -> Any:
        """As `table_rows`."""
        return table_rows(self.order, self.num_rows, known, length=length)


@dataclass(frozen=True, kw_only=True)
class Recall:
    """What followed earlier, where the text agreed with its last bytes, as a part of the logits; see `snn/copy_head.py`.

    Tensors: `recall.agreement` [longest], `recall.decay_logit`, `recall.prior` and `recall.gain`, [1].
    """

    longest: int
    """Bytes that are compared."""


@dataclass(frozen=True, kw_only=True)
class Graph:
    """A model, apart from its weights. `ValueError` if its parts do not fit together."""

    width: int
    """Channels of the stream, D."""
    num_input_delays: int
    """How many of the last tokens each channel's input current mixes, K."""
    readout_leak: float
    """At the start. With 0 the readout keeps nothing for good, and there is no tensor `readout.leak_logit`."""
    mask_seed: int
    parts: tuple[Population | Projection, ...]
    ngrams: tuple[Ngrams, ...] = ()
    recall: Recall | None = None
    embedding_fan_out: int | None = None
    """How many channels each byte reaches, by synapses; None: all."""
    rare_bytes: frozenset[int] = frozenset()
    """These reach an eighth as many channels, and their neurons of the readout have an eighth of the synapses."""

    def __post_init__(self) -> None:
        orders = [table.order for table in self.ngrams]
        possible = {LINE, WORD, *range(2, self.num_input_delays + 1)}
        _require(orders == sorted({*orders} & possible), f"it has n-grams of {orders} of {self.num_input_delays} bytes")
        inside = all(0 <= table.first < table.channels.stop <= self.width for table in self.ngrams)
        _require(inside, "a table reaches channels that the stream does not have")
        _require(self.embedding_fan_out is None or 0 < self.embedding_fan_out <= self.width, "a byte reaches too much")
        fired, fed = dict[str, None](), {STREAM}
        for part in self.parts:
            if isinstance(part, Population):
                _require(part.name not in {STREAM, READOUT, *fired}, f"there are two {part.name!r}")
                _require(part.reads in ("", STREAM), f"{part.name} reads {part.reads!r}, which is no current")
                _require(part.current in fed, f"nothing leads to {part.name} before it fires")
                fits = not part.fast_weights or (part.reads == "" and part.size % VALUES == 0)
                _require(fits, f"{part.name} has fast weights and no own current of whole heads")
                _require(part.reads == "" or part.size == self.width, f"{part.name} is not as wide as the stream")
                fired[part.name] = None
            else:
                read = [name for name in fired if name in part.sources]
                _require(read == [*part.sources], f"{part.name} reads populations out of their order")
                _require(read[-1:] == [*fired][-1:], f"{part.name} does not stand behind the last that it reads")
                known = {STREAM, READOUT, *self.neurons} - fired.keys()
                _require(part.target in known, f"{part.name} leads to {part.target!r}, which nothing reads afterwards")
                _require(part.target == STREAM or part.target not in fed, f"two lead to {part.target!r}")
                _require(0 < part.fan_in <= self.shape(part)[1], f"{part.name} has a fan-in of {part.fan_in}")
                fed.add(part.target)
        _require(READOUT in fed, f"nothing leads to {READOUT!r}")
        _require(self.recall is None or 0 < self.recall.longest <= MAX_AGREEING, "it compares too many bytes or none")
        _require(self.num_weights <= MAX_WEIGHTS, f"it has {self.num_weights} weights, more than {MAX_WEIGHTS}")

    @cached_property
    def neurons(self) -> Mapping[str, Population]:
        """The populations by name, in the order in which they fire."""
        return {part.name: part for part in self.parts if isinstance(part, Population)}

    @cached_property
    def projections(self) -> Mapping[str, Projection]:
        """By the name of their weights, in the order in which currents flow."""
        return {part.weight: part for part in self.parts if isinstance(part, Projection)}

    def channels(self, current: str) -> int:
        """How many numbers a current is."""
        if current in (STREAM, READOUT):
            return self.width if current == STREAM else VOCAB
        neurons = self.neurons[current]
        return neurons.num_heads * FAST_CURRENTS or neurons.size

    def shape(self, projection: Projection) -> tuple[int, int]:
        """(outputs, inputs)."""
        return self.channels(projection.target), sum(self.neurons[name].size for name in projection.sources)

    @cached_property
    def num_earlier_tokens(self) -> int:
        """How many tokens before the latest one have a part in what the model says at once."""
        looked_at = [num_looked_at(table.order, table.num_rows) for table in self.ngrams]
        recalled = 1 if self.recall is None else SPAN + self.recall.longest
        return max([self.num_input_delays, recalled, *looked_at]) - 1

    @property
    def num_weights(self) -> int:
        """Elements of all tensors, masked ones included."""
        return sum(math.prod(shape) for shape in self.tensors.values())

    @property
    def embedding(self) -> str:
        """The name of its tensor [256, width]."""
        return "embedding" if self.embedding_fan_out is None else "embedding.weight"

    @cached_property
    def fan_ins(self) -> Mapping[str, npt.NDArray[np.int64]]:
        """Of each tensor with a mask: how many synapses stand in each row of it."""
        fan_ins = {
            name: self._of_bytes(one.fan_in) if one.target == READOUT else np.full(self.shape(one)[0], one.fan_in)
            for name, one in self.projections.items()
        }
        if self.embedding_fan_out is not None:
            fan_ins[self.embedding] = self._of_bytes(self.embedding_fan_out)
        return fan_ins

    def _of_bytes(self, fan_in: int) -> npt.NDArray[np.int64]:
        counts = np.full(VOCAB, fan_in)
        counts[sorted(self.rare_bytes)] = max(1, fan_in // RARE_SHARE)
        return counts

    @cached_property
    def tensors(self) -> Mapping[str, tuple[int, ...]]:
        """Shape of every tensor of a model file, by name."""
        shapes: dict[str, tuple[int, ...]] = {
            self.embedding: (VOCAB, self.width),
            "delay_mix": (self.num_input_delays, self.width),
            **({"readout.leak_logit": (VOCAB,)} if self.readout_leak else {}),
            "readout.bias": (VOCAB,),
        }
        shapes |= {table.name: (table.num_rows, table.width) for table in self.ngrams}
        if self.recall is not None:
            shapes |= dict.fromkeys(("recall.decay_logit", "recall.prior", "recall.gain"), (1,))
            shapes["recall.agreement"] = (self.recall.longest,)
        for name, population in self.neurons.items():
            shapes |= {f"{name}.leak_logit": (population.size,), f"{name}.threshold": (population.size,)}
        return shapes | {name: self.shape(projection) for name, projection in self.projections.items()}

    def table(self) -> tuple[TensorSpec, ...]:
        """The tensors of a run that starts with this model, in coordinate order: of a weight matrix, its synapses."""
        return tuple(
            TensorSpec(name, shape, int(self.fan_ins[name].sum()), True)
            if name in self.fan_ins
            else TensorSpec(name, shape, math.prod(shape), False)
            for name, shape in sorted(self.tensors.items())
        )

    def check(self, tensors: Mapping[str, npt.NDArray[Any]]) -> None:
        """`InvalidData` unless these are the finite float32 tensors of such a model."""
        seen = {name: array.shape for name, array in tensors.items() if array.dtype == np.float32}
        if seen != self.tensors or len(tensors) != len(self.tensors):
            raise InvalidData(f"expected the float32 tensors {self.tensors!s:.500}, got {seen!s:.500}")
        for name, array in tensors.items():
            if not bool(np.isfinite(array).all()):
                raise InvalidData(f"expected finite weights in {name}, got an infinity or NaN")


def _require(holds: bool, otherwise: str) -> None:
    if not holds:
        raise ValueError(f"this is no model: {otherwise}")
