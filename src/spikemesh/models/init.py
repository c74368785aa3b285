"""The start of a run: every population fires at a target rate, and pair-STDP would change no neuron's weights.

Done layer by layer on a sample of real input, as the currents depend on the layers before:

1. *Fluctuation-driven* (Rossbroich, Gygax & Zenke 2022): weights have mean zero and standard deviation
   gain / sqrt(fan_in * rate), so that a neuron's current fluctuates with standard deviation of about `gain`, and
   spikes come from fluctuations that cross the threshold, not from the mean.
2. *Rate-calibrated*: each neuron's threshold is found by bisection such that it fires at `target_rate` on the sample;
   more seldom where only a threshold near zero would do, if neurons burst (`kernels.spiking.settle_bursts`).
3. *STDP-aware*: a common offset is added to each neuron's incoming weights. It decides how strongly the neuron
   follows the summed activity of its inputs, hence how far potentiation outweighs depression (`plasticity`). It is
   found by bisection such that the drift summed over the neuron's synapses is as near to zero as a trial came; at
   each trial offset the threshold is calibrated anew, so rate and drift hold together.

The same config, sample and seed give the same bits on every machine, whatever runs the kernels and on however many
threads: numbers are drawn by their place (`kernels.spiking.draw`), and no operation is left to a library's rounding.

What is different here: neurons of a layer settle without looking at each other, so a few rows at a time are drawn,
settled (`kernels.spiking.settle`) and handed to a sink. Memory is the spikes of one layer as bits, the stream of
currents, and these few rows; the model itself is nowhere.

Shapes: L token, B sequence of the sample, D width, N neuron, R some rows (neurons) of a matrix, K synapse of one.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from decimal import Decimal, localcontext
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from spikemesh.kernels import (
    MAX_BURST,
    Incoming,
    Settling,
    delay_spikes,
    join_spikes,
    num_bit_bytes,
    settle,
    settle_bursts,
    unpack_spikes,
)
from spikemesh.kernels.spiking.fast_weights import FAST_CURRENTS, FAST_STATE, step_fast_weights
from spikemesh.models.config import ModelConfig
from spikemesh.models.graph import READOUT, STREAM, VOCAB, Population, Projection, Recall
from spikemesh.models.random_init import Bits, Drawn, Floats, KeptStart, StartSink, stretches
from spikemesh.progress import SILENT, Progress
from spikemesh.snn.plasticity import StdpWindow

if TYPE_CHECKING:
    from spikemesh.models.module import SpikingLM

Tokens = npt.NDArray[np.int64]

MIX_STD = 0.5
NGRAM_STD = 0.5
OF_GATES = 2.0**-10
"""So much smaller are their weights: half of each error is written at first. In files a zero is no synapse."""
SPIKES_OF_BURST = 2
"""About so many are in one: a burst is fired at as many fewer tokens, for the same rate."""
FIRST_AGREEMENTS = -4.0, 2.0
"""Logarithms of how much a place counts for recall where one byte agrees, and where all do that are compared."""
RECALL_FORGETS = 0.002
"""At each token."""
RATE_STEPS = 12
DRIFT_STEPS = 11
MAX_OFFSET = 2.0
"""Search range of the weight offset, in standard deviations of the neuron's weights."""


def initialise(
    config: ModelConfig, tokens: Tokens, *, seed: int, window: StdpWindow | None = None, num_threads: int = 1
) -> SpikingLM:
    """A model at its start, calibrated on `tokens` [B, L] (a few thousand bytes of training text)."""
    from spikemesh.models.layout import model_from_tensors

    kept = KeptStart(config.graph)
    write_start(config, tokens, seed=seed, sink=kept, window=window, num_threads=num_threads)
    return model_from_tensors(config, kept.tensors)


def write_start(
    config: ModelConfig,
    tokens: Tokens,
    *,
    seed: int,
    sink: StartSink,
    window: StdpWindow | None = None,
    num_threads: int = 1,
    progress: Progress = SILENT,
) -> None:
    """What `initialise` makes, as the tensors that a run ships (`coordinates.start_shapes`), without a model in memory.

    `seed` in 0..2**64-1 is that of the weights; masks follow the config's. Raises `ValueError` for another.
    """
    num_synapses = sum(tensor.num_coordinates for tensor in config.graph.table() if tensor.masked)
    progress.begin("drawing and settling the start", num_synapses, "synapses")
    drawn = Drawn(config.graph, sink, seed=seed, num_threads=num_threads, progress=progress)
    _Start(drawn, tokens, window or StdpWindow()).write()


@dataclass(frozen=True, eq=False)
class _Arriving:
    """What a projection reads: spikes of `num_inputs` neurons, which fire at `rate`."""

    spikes: tuple[Bits, ...]
    """Who fires at all and, where neurons burst, who fires twice and who three times."""
    num_inputs: int
    rate: float

    @cached_property
    def side_by_side(self) -> Bits:
        """As if a second and a third population fired these spikes."""
        return join_spikes(self.spikes, [self.num_inputs] * len(self.spikes))


class _Start:
    """One run through the graph, in the order in which currents flow."""

    def __init__(self, drawn: Drawn, tokens: Tokens, window: StdpWindow) -> None:
        if tokens.ndim != 2 or tokens.size == 0:
            raise ValueError(f"expected tokens [B, L], at least one, got shape {tokens.shape}")
        self.graph, self.drawn, self.tokens, self.window = drawn.graph, drawn, tokens, window

    def write(self) -> None:
        """A projection settles with the next neurons that read its current, as its weights decide how they fire."""
        u = self._input_currents()
        fired: dict[str, _Arriving] = {}
        waiting: dict[str, tuple[Projection, _Arriving]] = {}
        for part in self.graph.parts:
            if isinstance(part, Population):
                currents, source = u if part.reads == STREAM else None, waiting.pop(part.current, None)
                if part.fast_weights and source is not None:
                    currents, source = self._remembered(*source), None
                fired[part.name] = self._population(part, currents, source)
            elif part.target == READOUT:
                self._to_readout(part, _side_by_side([fired[name] for name in part.sources]))
            elif part.target in waiting:
                raise ValueError(f"a start settles one projection to a current at a time, not {part.name}")
            else:
                waiting[part.target] = part, _side_by_side([fired[name] for name in part.sources])
        if self.graph.readout_leak:
            self.drawn.put("readout.leak_logit", 0, np.full(VOCAB, _logit(self.graph.readout_leak), np.float32))
        self.drawn.put("readout.bias", 0, np.zeros(VOCAB, np.float32))
        if self.graph.recall is not None:
            self._recall(self.graph.recall)

    def _input_currents(self) -> Floats:
        """Embedding N(0, 1); each channel listens mostly to one of the last tokens. [D, L * B]."""
        width, delays = self.graph.width, self.graph.num_input_delays
        channels = np.arange(width)
        embedding = self._embedding()
        mix = self.drawn.normals("delay_mix", range(delays), width, MIX_STD)
        mix[channels % delays, channels] = 1.0
        self.drawn.put("delay_mix", 0, mix)
        u = _mixed(embedding, mix, self.tokens)
        known = np.pad(self.tokens.T, ((self.graph.num_earlier_tokens, 0), (0, 0)), constant_values=-1)
        for table in self.graph.ngrams:
            rows = self.drawn.normals(table.name, range(table.num_rows), table.width, NGRAM_STD)
            self.drawn.put(table.name, 0, rows)
            u[table.channels] += rows[table.rows(known, self.tokens.shape[1]).reshape(-1)].T
        return u

    def _embedding(self) -> Floats:
        """N(0, 1) for each channel and byte; where a byte reaches some only, these get as much more."""
        name, width = self.graph.embedding, self.graph.width
        if self.graph.embedding_fan_out is None:
            embedding = self.drawn.normals(name, range(VOCAB), width, 1.0)
            self.drawn.put(name, 0, embedding)
            return embedding
        embedding = np.zeros((VOCAB, width), np.float32)
        for rows, columns, weights in self.drawn.matrix(name, lambda fan_out: math.sqrt(width / fan_out)):
            np.put_along_axis(embedding[rows.start : rows.stop], columns, weights, axis=1)
        return embedding

    def _recall(self, recall: Recall) -> None:
        agreement = np.linspace(*FIRST_AGREEMENTS, recall.longest, dtype=np.float32)
        self.drawn.put("recall.agreement", 0, agreement)
        self.drawn.put("recall.decay_logit", 0, np.array([_logit(1 - RECALL_FORGETS)], np.float32))
        self.drawn.put("recall.prior", 0, np.zeros(1, np.float32))
        self.drawn.put("recall.gain", 0, np.full(1, 0.25, np.float32))

    def _population(
        self, neurons: Population, currents: Floats | None, source: tuple[Projection, _Arriving] | None
    ) -> _Arriving:
        """Settle the population and the weights that lead to it; `currents` [N, L * B] grow by what these bring."""
        how, size = _settling(neurons, self.tokens, self.window), neurons.size
        most = MAX_BURST if neurons.bursts else 1
        spikes = tuple(np.zeros(num_bit_bytes(size, how.num_tokens), np.uint8) for _ in range(most))
        fan_in = 0 if source is None else source[0].fan_in
        for rows in stretches(size, fan_in):
            x = np.zeros((len(rows), how.num_tokens), np.float32)
            if currents is not None:
                x = currents[rows.start : rows.stop]
            incoming = None if source is None else self._incoming(*source, rows)
            thresholds = settle(
                how,
                x,
                incoming,
                spikes=spikes[0],
                first_neuron=rows.start,
                num_neurons=size,
                num_threads=self.drawn.num_threads,
            )
            if neurons.bursts:
                settle_bursts(how, x, thresholds, spikes=spikes, first_neuron=rows.start, num_neurons=size)
            self.drawn.put(f"{neurons.name}.threshold", rows.start, thresholds)
            if source is not None and incoming is not None:
                self.drawn.put(source[0].weight, rows.start * fan_in, incoming.weights[:, :fan_in])
        self.drawn.put(f"{neurons.name}.leak_logit", 0, np.full(size, _logit(neurons.leak), np.float32))
        return _Arriving(tuple(self._delayed(neurons, bits, how) for bits in spikes), size, neurons.rate)

    def _remembered(self, projection: Projection, source: _Arriving) -> Floats:
        """What fast weights say on the sample [N, L * B]. What leads to them stays as it is drawn."""
        spikes, some = np.zeros((2, source.num_inputs, self.tokens.size), np.float32)
        for bits in source.spikes:
            unpack_spikes(bits, source.num_inputs, self.tokens.size, 0, some)
            spikes += some
        x = np.zeros((*self.tokens.T.shape, self.graph.shape(projection)[0]), np.float32)
        name, fan_in = projection.weight, projection.fan_in
        for stretch in self.drawn.stretches(name):
            ((rows, columns),) = self.drawn.synapses(name, stretch)
            weights = self.drawn.normals(name, rows, fan_in, projection.gain / math.sqrt(fan_in * source.rate))
            weights[np.arange(rows.start, rows.stop) % FAST_CURRENTS == FAST_CURRENTS - 1] *= OF_GATES
            self.drawn.put(name, rows.start * fan_in, weights)
            currents = np.zeros((len(rows), self.tokens.size), np.float32)
            for k in range(fan_in):  # one by one, so that the sums have an order
                currents += weights[:, k, None] * spikes[columns[:, k]]
            x[:, :, rows.start : rows.stop] = currents.T.reshape(*self.tokens.T.shape, -1)
        heads = x.reshape(len(x), -1, FAST_CURRENTS)
        state = np.zeros((heads.shape[1], FAST_STATE), np.float32)
        said = np.stack([step_fast_weights(now, state) for now in heads])  # [L, B * H, 32]
        return np.ascontiguousarray(said.reshape(self.tokens.size, -1).T)

    def _to_readout(self, head: Projection, read: _Arriving) -> None:
        """Nothing fires behind it: its weights stay as they are drawn."""
        for _ in self.drawn.matrix(head.weight, lambda fan_in: head.gain / math.sqrt(fan_in * read.rate)):
            pass

    def _incoming(self, projection: Projection, source: _Arriving, rows: range) -> Incoming:
        """The synapses of some rows. Their mask is written, their weights may still move."""
        name, fan_in = projection.weight, projection.fan_in
        ((_, columns),) = self.drawn.synapses(name, rows)
        weights = self.drawn.normals(name, rows, fan_in, projection.gain / math.sqrt(fan_in * source.rate))
        most = len(source.spikes)
        columns = np.concatenate([columns + k * source.num_inputs for k in range(most)], axis=1)
        return Incoming(columns, np.tile(weights, most), source.side_by_side, source.num_inputs * most)

    def _delayed(self, neurons: Population, spikes: Bits, how: Settling) -> Bits:
        """What `snn.AxonDelay` makes of the population's spikes."""
        if neurons.num_axon_delays == 1:
            return spikes
        late = np.empty_like(spikes)
        delay_spikes(spikes, neurons.delays() * how.num_sequences, how.num_tokens, late)
        return late


def _side_by_side(sources: Sequence[_Arriving]) -> _Arriving:
    """Several populations as one, which fires at their mean rate. Those that do not burst never fire twice."""
    sizes, most = [source.num_inputs for source in sources], max(len(source.spikes) for source in sources)
    padded = [source.spikes + (np.zeros_like(source.spikes[0]),) * (most - len(source.spikes)) for source in sources]
    spikes = tuple(join_spikes(same, sizes) for same in zip(*padded, strict=True))
    return _Arriving(spikes, sum(sizes), statistics.mean(source.rate for source in sources))


def _mixed(embedding: Floats, mix: Floats, tokens: Tokens) -> Floats:
    """u[t] = sum over k of mix[k] * embedding[token[t - k]], added in this order; tokens [B, L] -> [D, L * B]."""
    batch, length = tokens.shape
    u = np.zeros((mix.shape[1], length, batch), np.float32)
    for channel, row in enumerate(u):
        said = embedding[:, channel][tokens.T]
        for k, weight in enumerate(mix[:, channel]):
            row[k:] += weight * said[: max(0, length - k)]
    return u.reshape(len(u), -1)


def _settling(neurons: Population, tokens: Tokens, window: StdpWindow) -> Settling:
    return Settling(
        num_steps=tokens.shape[1],
        num_sequences=tokens.shape[0],
        max_spikes=math.floor(neurons.rate * tokens.size / (SPIKES_OF_BURST if neurons.bursts else 1)),
        leak=neurons.leak,
        rate_steps=RATE_STEPS,
        drift_steps=DRIFT_STEPS,
        potentiation_leak=window.potentiation_leak,
        depression_leak=window.depression_leak,
        potentiation=window.potentiation,
        depression=window.depression,
        max_offset=MAX_OFFSET,
    )


def _logit(share: float) -> float:
    """log(share / (1 - share)), rounded correctly, which the system's logarithm need not be."""
    with localcontext(prec=40):
        exact = Decimal(share)
        return float((exact / (1 - exact)).ln())
