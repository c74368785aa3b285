"""Data-dependent weight initialization for spiking models.

Layers are initialized in order on a sample of real text, because each layer's input depends on the layers before it.
Each layer takes three steps:

1. Fluctuation-driven weights (Rossbroich, Gygax & Zenke 2022). Weights have zero mean, so that spikes are caused by
   fluctuations of the input. Each projection specifies `gain`, the desired standard deviation of its output. To reach
   that value, the weights get the standard deviation gain / sqrt(fan_in * rate), where `fan_in` is the number of
   synapses per neuron and `rate` is the firing rate of the inputs.
2. Rate calibration. Bisection finds the threshold at which each neuron fires at `target_rate` on the sample. A
   *bursting* neuron emits one spike per multiple of its threshold, up to 3 per token. A threshold near zero would make
   the neuron emit 3 spikes at almost every token, so such a threshold is raised, even if the rate then becomes too low.
3. Balance under spike-timing-dependent plasticity (STDP, see `layers.plasticity`). Each neuron gets one offset, which
   is added to all of its incoming weights. Bisection finds the offset at which STDP would change the weights least, and
   repeats step 2 for every trial offset. STDP serves only as this criterion, and training does not use it.

The same config, sample and seed give bit-identical weights on every machine and with any number of threads.
Random numbers come from a counter-based generator, and no result depends on a math library's rounding.

The neurons of a layer are independent, so they are sampled, calibrated and written to a `WeightSink` in *tiles* of a
few rows. Memory holds only one tile, the residual stream and one block's bit-packed spikes, never the whole model.

The fast weights and the copy head are written without calibration.

Shapes: L tokens per sequence, B sequences in the sample, D model width, N neurons, H fast-weight heads.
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

from spikemesh.kernels import MAX_BURST
from spikemesh.kernels.spiking.calibration import (
    CalibrationConfig,
    IncomingSynapses,
    calibrate_bursts,
    calibrate_neurons,
)
from spikemesh.kernels.spiking.fast_weights import HEAD_INPUTS, HEAD_STATE_SIZE, step_fast_weights
from spikemesh.kernels.spiking.spikes import Bits, join_spikes, num_bit_bytes, unpack_rows
from spikemesh.lm.layers.plasticity import StdpWindow
from spikemesh.lm.model.config import ModelConfig
from spikemesh.lm.model.graph import EMBEDDING, READOUT, STREAM, VOCAB_SIZE, CopyHeadSpec, Population, Projection
from spikemesh.lm.model.random_init import WeightSink, WeightWriter, iter_tiles
from spikemesh.lm.model.weights import Floats
from spikemesh.utils.progress import SILENT, Progress

if TYPE_CHECKING:
    from spikemesh.lm.model.module import SpikingLM

Tokens = npt.NDArray[np.int64]

MIX_STD = 0.5
"""Initial standard deviation of the weights of the convolution over the byte embeddings."""
NGRAM_STD = 0.5
GATE_WEIGHT_SCALE = 2.0**-10
"""Shrinks the initial weights that compute the *gate* of the fast weights. The gate sets the strength of each write.

With tiny weights, the gate starts near 0, which means half strength. The weights cannot be exactly 0, because merging
reads a zero as a missing synapse.
"""
MEAN_BURST_SIZE = 2
"""Typical spikes per burst.

To emit `target_rate` spikes per token, a bursting neuron should fire on a fraction `target_rate / 2` of the tokens.
"""
MATCH_LOGIT_RANGE = -4.0, 2.0
"""Initial log scores of the shortest and the longest match. The scores of other lengths are interpolated linearly."""
COPY_DECAY_RATE = 0.002
"""Initial fraction by which a match's score shrinks per token of distance."""
RATE_STEPS = 12
"""Bisection steps for a threshold."""
DRIFT_STEPS = 11
"""Bisection steps for a weight offset."""
MAX_OFFSET = 2.0
"""The largest weight offset that is tried, in standard deviations of the neuron's weights."""


def initialize(
    config: ModelConfig,
    tokens: Tokens,
    *,
    seed: int,
    window: StdpWindow | None = None,
    num_threads: int = 1,
    progress: Progress = SILENT,
) -> SpikingLM:
    """Create a model with calibrated initial weights.

    Args:
        tokens: A few thousand bytes of training text [B, L] to calibrate on.
        seed: Seed of the weights. The shuffles use `shuffle_seed` from the config.
        window: How STDP changes a weight as a function of spike timing. None uses the default `StdpWindow`.
    """
    from spikemesh.lm.model.module import SpikingLM

    theta = np.zeros(config.graph.num_parameters, np.float32)

    def sink(start: int, values: Floats) -> None:
        theta[start : start + len(values)] = values

    write_initial_weights(
        config, tokens, seed=seed, sink=sink, window=window, num_threads=num_threads, progress=progress
    )
    return SpikingLM.from_flat(config, theta)


def write_initial_weights(
    config: ModelConfig,
    tokens: Tokens,
    *,
    seed: int,
    sink: WeightSink,
    window: StdpWindow | None = None,
    num_threads: int = 1,
    progress: Progress = SILENT,
) -> None:
    """Stream the weights that `initialize` would create to `sink`, without holding the model in memory.

    Raises:
        ValueError: `seed` is outside 0..2**64-1, or `tokens` is not a non-empty array [B, L].
    """
    graph = config.graph
    progress.begin("initializing weights", graph.num_synapses, "synapses")
    writer = WeightWriter(graph, sink, seed=seed, num_threads=num_threads, progress=progress)
    _Initializer(writer, tokens, window or StdpWindow()).write()


@dataclass(frozen=True, eq=False)
class _RecordedSpikes:
    """The spikes of `num_inputs` neurons on the calibration sample. `rate` is the neurons' target firing rate."""

    spikes: tuple[Bits, ...]
    """One bit array per *burst level*.

    Array k marks the tokens with more than k spikes. Neurons that cannot burst have only array 0.
    """
    num_inputs: int
    rate: float

    @cached_property
    def stacked_bits(self) -> Bits:
        """The burst levels concatenated along the neuron axis, as if each were a binary population."""
        return join_spikes(self.spikes, [self.num_inputs] * len(self.spikes))


class _Initializer:
    """Initializes the parts of a graph in execution order."""

    def __init__(self, writer: WeightWriter, tokens: Tokens, window: StdpWindow) -> None:
        if tokens.ndim != 2 or tokens.size == 0:
            raise ValueError(f"expected a non-empty array of tokens [B, L], got shape {tokens.shape}")
        self.graph = writer.graph
        self.writer = writer
        self.tokens = tokens
        self.window = window

    def write(self) -> None:
        """Write all tensors. A projection is calibrated together with the next population that reads its output."""
        u = self._init_input()
        recorded: dict[str, _RecordedSpikes] = {}
        pending: dict[str, tuple[Projection, _RecordedSpikes]] = {}
        calibrated = [projection for projection in self.graph.projections.values() if projection.target != READOUT]
        last_readers = {name: projection for projection in calibrated for name in projection.sources}
        for part in self.graph.parts:
            if isinstance(part, Population):
                currents = u if part.reads == STREAM else None
                source = pending.pop(part.current, None)
                if part.fast_weights and source is not None:
                    currents, source = self._init_fast_weights(*source), None
                recorded[part.name] = self._init_population(part, currents, source)
            elif part.target == READOUT:
                self._init_head(part)
            elif part.target in pending:
                raise ValueError(
                    f"cannot initialize {part.name}: an earlier projection also targets {part.target!r}. "
                    "Put a population that reads this target between the two projections"
                )
            else:
                pending[part.target] = part, _concat_spikes([recorded[name] for name in part.sources])
                recorded = {name: spikes for name, spikes in recorded.items() if last_readers.get(name) is not part}
        if self.graph.readout_beta:
            self.writer.put("readout.leak_logit", 0, np.full(VOCAB_SIZE, _logit(self.graph.readout_beta), np.float32))
        self.writer.put("readout.bias", 0, np.zeros(VOCAB_SIZE, np.float32))
        if self.graph.copy_head is not None:
            self._init_copy_head(self.graph.copy_head)

    def _init_input(self) -> Floats:
        """Write the embeddings and the input convolution, and return the residual stream [D, L * B]."""
        d_model = self.graph.d_model
        conv_size = self.graph.conv_size
        channels = np.arange(d_model)
        embedding = self.writer.sample_normals(EMBEDDING, range(VOCAB_SIZE), d_model, 1.0)
        self.writer.put(EMBEDDING, 0, embedding)
        mix = self.writer.sample_normals("delay_mix", range(conv_size), d_model, MIX_STD)
        mix[channels % conv_size, channels] = 1.0  # at first, channel c mostly sees the token (c % conv_size) steps ago
        self.writer.put("delay_mix", 0, mix)
        u = _convolve_embeddings(embedding, mix, self.tokens)
        context = np.pad(self.tokens.T, ((self.graph.history_length, 0), (0, 0)), constant_values=-1)
        for table in self.graph.ngrams:
            rows = self.writer.sample_normals(table.name, range(table.num_rows), table.width, NGRAM_STD)
            self.writer.put(table.name, 0, rows)
            u[table.channels] += rows[table.lookup_rows(context, self.tokens.shape[1]).reshape(-1)].T
        return u

    def _init_copy_head(self, spec: CopyHeadSpec) -> None:
        agreement = np.linspace(*MATCH_LOGIT_RANGE, spec.max_match, dtype=np.float32)
        self.writer.put("recall.agreement", 0, agreement)
        self.writer.put("recall.decay_logit", 0, np.array([_logit(1 - COPY_DECAY_RATE)], np.float32))
        self.writer.put("recall.prior", 0, np.zeros(1, np.float32))
        self.writer.put("recall.gain", 0, np.full(1, 0.25, np.float32))

    def _init_population(
        self, population: Population, currents: Floats | None, source: tuple[Projection, _RecordedSpikes] | None
    ) -> _RecordedSpikes:
        """Calibrate a population together with its incoming projection, and return the population's spikes.

        The population's input is `currents` [N, L * B] plus the output of the projection. `source` holds the projection
        and the spikes that the projection reads. Either `currents` or `source` can be None.
        """
        calibration = _make_calibration_config(population, self.tokens, self.window)
        size = population.size
        num_levels = MAX_BURST if population.bursts else 1
        spikes = tuple(np.zeros(num_bit_bytes(size, calibration.num_tokens), np.uint8) for _ in range(num_levels))
        fan_in = 0 if source is None else source[0].fan_in
        for rows in iter_tiles(size, fan_in):
            x = np.zeros((len(rows), calibration.num_tokens), np.float32)
            if currents is not None:
                x = currents[rows.start : rows.stop]
            incoming = None if source is None else self._sample_synapses(*source, rows)
            threads = self.writer.num_threads
            thresholds = calibrate_neurons(
                calibration,
                x,
                incoming,
                spikes=spikes[0],
                first_neuron=rows.start,
                num_neurons=size,
                num_threads=threads,
            )
            if population.bursts:
                calibrate_bursts(calibration, x, thresholds, spikes=spikes, first_neuron=rows.start, num_neurons=size)
            self.writer.put(f"{population.name}.threshold", rows.start, thresholds)
            if source is not None and incoming is not None:
                self.writer.put_rows(source[0], rows, incoming.weights[:, :fan_in])
        self.writer.put(f"{population.name}.leak_logit", 0, np.full(size, _logit(population.beta), np.float32))
        return _RecordedSpikes(spikes, size, population.target_rate)

    def _init_fast_weights(self, projection: Projection, source: _RecordedSpikes) -> Floats:
        """Write the fast-weight projection without calibrating it, and return the memory's output [N, L * B]."""
        spikes = np.zeros((source.num_inputs, self.tokens.size), np.float32)
        for bits in source.spikes:
            spikes += unpack_rows(bits, source.num_inputs, self.tokens.size)
        num_outputs, _ = self.graph.shape(projection)
        x = np.zeros((*self.tokens.T.shape, num_outputs), np.float32)
        for rows in iter_tiles(num_outputs, projection.fan_in):
            columns = self.writer.get_columns(projection, rows)
            weights = self._sample_weights(projection, rows, source.rate)
            weights[np.arange(rows.start, rows.stop) % HEAD_INPUTS == HEAD_INPUTS - 1] *= GATE_WEIGHT_SCALE
            self.writer.put_rows(projection, rows, weights)
            currents = np.zeros((len(rows), self.tokens.size), np.float32)
            for k in range(projection.fan_in):  # a fixed summation order keeps the result reproducible
                currents += weights[:, k, None] * spikes[columns[:, k]]
            x[:, :, rows.start : rows.stop] = currents.T.reshape(*self.tokens.T.shape, -1)
        heads = x.reshape(len(x), -1, HEAD_INPUTS)
        state = np.zeros((heads.shape[1], HEAD_STATE_SIZE), np.float32)
        outputs = np.stack([step_fast_weights(inputs, state) for inputs in heads])  # [L, B * H, 32]
        return np.ascontiguousarray(outputs.reshape(self.tokens.size, -1).T)

    def _init_head(self, head: Projection) -> None:
        """Write the output head. It needs no calibration, because the readout does not spike."""
        rate = statistics.mean(self.graph.populations[name].target_rate for name in head.sources)
        for rows in iter_tiles(VOCAB_SIZE, head.fan_in):
            self.writer.put_rows(head, rows, self._sample_weights(head, rows, rate))

    def _sample_weights(self, projection: Projection, rows: range, input_rate: float) -> Floats:
        """Sample the fluctuation-driven weights [rows, fan-in] of a projection whose inputs fire at `input_rate`."""
        std = projection.gain / math.sqrt(projection.fan_in * input_rate)
        return self.writer.sample_normals(projection.weight_name, rows, projection.fan_in, std)

    def _sample_synapses(self, projection: Projection, source: _RecordedSpikes, rows: range) -> IncomingSynapses:
        """Sample the weights of `rows`. The caller writes them after calibration."""
        columns = self.writer.get_columns(projection, rows)
        weights = self._sample_weights(projection, rows, source.rate)
        levels = len(source.spikes)  # a burst of n spikes is treated as n binary inputs that share one weight
        columns = np.concatenate([columns + k * source.num_inputs for k in range(levels)], axis=1)
        return IncomingSynapses(columns, np.tile(weights, levels), source.stacked_bits, source.num_inputs * levels)


def _concat_spikes(sources: Sequence[_RecordedSpikes]) -> _RecordedSpikes:
    """Concatenate the spikes of several populations, and average their rates."""
    sizes = [source.num_inputs for source in sources]
    levels = zip(*(source.spikes for source in sources), strict=True)
    spikes = tuple(join_spikes(level, sizes) for level in levels)
    return _RecordedSpikes(spikes, sum(sizes), statistics.mean(source.rate for source in sources))


def _convolve_embeddings(embedding: Floats, mix: Floats, tokens: Tokens) -> Floats:
    """Compute u[t] = sum_k mix[k] * embedding[token[t - k]] in a fixed order: tokens [B, L] -> u [D, L * B]."""
    batch, length = tokens.shape
    u = np.zeros((mix.shape[1], length, batch), np.float32)
    for channel, row in enumerate(u):
        embedded = embedding[:, channel][tokens.T]
        for k, weight in enumerate(mix[:, channel]):
            row[k:] += weight * embedded[: max(0, length - k)]
    return u.reshape(len(u), -1)


def _make_calibration_config(population: Population, tokens: Tokens, window: StdpWindow) -> CalibrationConfig:
    return CalibrationConfig(
        num_steps=tokens.shape[1],
        num_sequences=tokens.shape[0],
        max_spikes=math.floor(population.target_rate * tokens.size / (MEAN_BURST_SIZE if population.bursts else 1)),
        leak=population.beta,
        rate_steps=RATE_STEPS,
        drift_steps=DRIFT_STEPS,
        potentiation_leak=window.potentiation_decay,
        depression_leak=window.depression_decay,
        potentiation=window.potentiation,
        depression=window.depression,
        max_offset=MAX_OFFSET,
    )


def _logit(p: float) -> float:
    """Return log(p / (1 - p)), correctly rounded. `math.log` can differ between platforms."""
    with localcontext(prec=40):
        exact = Decimal(p)
        return float((exact / (1 - exact)).ln())
