"""Data-dependent weight initialization for spiking models.

Layers are initialized in order on a sample of real text, because each layer's input depends on the layers before it:

1. Fluctuation-driven weights (Rossbroich, Gygax & Zenke 2022). Weights have zero mean and standard deviation
   gain / sqrt(fan_in * rate), so a neuron's input has a standard deviation of about `gain`. Spikes are then caused by
   fluctuations of the input and not by its mean.
2. Rate calibration. Bisection finds the threshold at which each neuron fires at `target_rate` on the sample. A
   bursting neuron fires less often if that rate would need a threshold near zero.
3. STDP balance. Each neuron's incoming weights get a common offset, which controls how closely it follows the total
   activity of its inputs. Bisection finds the offset at which spike-timing-dependent plasticity would change these
   weights least (see `snn.plasticity`). The threshold is recalibrated for every trial offset.

The same config, sample and seed give identical bits on every machine, with any kernel backend and thread count. Random
numbers come from a counter-based generator, and no result depends on a math library's rounding.

The neurons of a layer are independent, so a few rows at a time are sampled, calibrated and written to a `WeightSink`.
Memory holds only those rows, the residual stream and bit-packed spikes, never the whole model.

`models.graph` defines population, projection, synapse and current.

Shapes: L tokens, B sequences in the sample, D model width, N neurons.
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

from spikemesh.kernels import MAX_BURST, delay_spikes, join_spikes, num_bit_bytes, unpack_spikes
from spikemesh.kernels.spiking.calibration import (
    CalibrationConfig,
    IncomingSynapses,
    calibrate_bursts,
    calibrate_neurons,
)
from spikemesh.kernels.spiking.fast_weights import HEAD_INPUTS, HEAD_STATE_SIZE, step_fast_weights
from spikemesh.models.config import ModelConfig
from spikemesh.models.graph import READOUT, STREAM, VOCAB_SIZE, CopyHeadSpec, Population, Projection
from spikemesh.models.random_init import Bits, Floats, InMemorySink, WeightSink, WeightWriter, iter_tiles
from spikemesh.progress import SILENT, Progress
from spikemesh.snn.plasticity import StdpWindow

if TYPE_CHECKING:
    from spikemesh.models.module import SpikingLM

Tokens = npt.NDArray[np.int64]

MIX_STD = 0.5
"""Initial standard deviation of the input convolution's weights."""
NGRAM_STD = 0.5
GATE_WEIGHT_SCALE = 2.0**-10
"""Scale of the initial weights of fast-weight gates. With a gate near 0, half of each error is written.

It is not exactly 0, because a zero weight in a model file means that there is no synapse.
"""
MEAN_BURST_SIZE = 2
"""Typical spikes per burst. To reach the same rate, bursting neurons fire on correspondingly fewer tokens."""
MATCH_LOGIT_RANGE = -4.0, 2.0
"""Initial log weights of the copy head for a match of one byte and for a match of the maximum length."""
COPY_DECAY_RATE = 0.002
"""Initial fraction of a match's weight that the copy head loses per token of distance."""
RATE_STEPS = 12
"""Bisection steps for a threshold."""
DRIFT_STEPS = 11
"""Bisection steps for a weight offset."""
MAX_OFFSET = 2.0
"""Search range of the weight offset, in standard deviations of the neuron's weights."""


def initialize(
    config: ModelConfig, tokens: Tokens, *, seed: int, window: StdpWindow | None = None, num_threads: int = 1
) -> SpikingLM:
    """Create a model with calibrated initial weights.

    Args:
        tokens: A few thousand bytes of training text [B, L] to calibrate on.
        seed: Seed of the weights. The masks use `mask_seed` from the config.
        window: The STDP window to balance against. None uses the default `StdpWindow`.
    """
    from spikemesh.models.serialization import model_from_flat_tensors

    sink = InMemorySink(config.graph)
    write_initial_weights(config, tokens, seed=seed, sink=sink, window=window, num_threads=num_threads)
    return model_from_flat_tensors(config, sink.tensors)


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

    The sink receives the tensors listed by `coordinates.get_initial_shapes`: the flat parameter vector and the masks.

    Raises:
        ValueError: `seed` is outside 0..2**64-1, or `tokens` is not a non-empty array [B, L].
    """
    num_synapses = sum(tensor.num_coordinates for tensor in config.graph.tensor_specs() if tensor.masked)
    progress.begin("initializing weights", num_synapses, "synapses")
    writer = WeightWriter(config.graph, sink, seed=seed, num_threads=num_threads, progress=progress)
    _Initializer(writer, tokens, window or StdpWindow()).write()


@dataclass(frozen=True, eq=False)
class _SpikeRecord:
    """The spikes of `num_inputs` neurons on the calibration sample, and their target `rate`."""

    spikes: tuple[Bits, ...]
    """One bit array per burst level: at least 1 spike and, for bursting neurons, at least 2 and at least 3."""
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
        self.graph, self.writer, self.tokens, self.window = writer.graph, writer, tokens, window

    def write(self) -> None:
        """Write all tensors. A projection is calibrated together with the next population that reads its output."""
        u = self._init_input()
        records: dict[str, _SpikeRecord] = {}
        pending: dict[str, tuple[Projection, _SpikeRecord]] = {}
        for part in self.graph.parts:
            if isinstance(part, Population):
                currents, source = u if part.reads == STREAM else None, pending.pop(part.current, None)
                if part.fast_weights and source is not None:
                    currents, source = self._init_fast_weights(*source), None
                records[part.name] = self._init_population(part, currents, source)
            elif part.target == READOUT:
                self._init_head(part, _concat_records([records[name] for name in part.sources]))
            elif part.target in pending:
                raise ValueError(f"cannot initialize {part.name}: no population reads the previous projection first")
            else:
                pending[part.target] = part, _concat_records([records[name] for name in part.sources])
        if self.graph.readout_beta:
            self.writer.put("readout.leak_logit", 0, np.full(VOCAB_SIZE, _logit(self.graph.readout_beta), np.float32))
        self.writer.put("readout.bias", 0, np.zeros(VOCAB_SIZE, np.float32))
        if self.graph.copy_head is not None:
            self._init_copy_head(self.graph.copy_head)

    def _init_input(self) -> Floats:
        """Write the embeddings and the input convolution, and return the residual stream [D, L * B]."""
        d_model, conv_size = self.graph.d_model, self.graph.conv_size
        channels = np.arange(d_model)
        embedding = self._init_embedding()
        mix = self.writer.sample_normals("delay_mix", range(conv_size), d_model, MIX_STD)
        mix[channels % conv_size, channels] = 1.0  # each channel starts out dominated by one of the last tokens
        self.writer.put("delay_mix", 0, mix)
        u = _convolve_embeddings(embedding, mix, self.tokens)
        context = np.pad(self.tokens.T, ((self.graph.history_length, 0), (0, 0)), constant_values=-1)
        for table in self.graph.ngrams:
            rows = self.writer.sample_normals(table.name, range(table.num_rows), table.width, NGRAM_STD)
            self.writer.put(table.name, 0, rows)
            u[table.channels] += rows[table.lookup_rows(context, self.tokens.shape[1]).reshape(-1)].T
        return u

    def _init_embedding(self) -> Floats:
        """Write and return the embedding: N(0, 1) if dense, and scaled up to the same row norm if sparse."""
        name, d_model = self.graph.embedding_name, self.graph.d_model
        if self.graph.embedding_fan_out is None:
            embedding = self.writer.sample_normals(name, range(VOCAB_SIZE), d_model, 1.0)
            self.writer.put(name, 0, embedding)
            return embedding
        embedding = np.zeros((VOCAB_SIZE, d_model), np.float32)
        for rows, columns, weights in self.writer.write_matrix(name, lambda fan_out: math.sqrt(d_model / fan_out)):
            np.put_along_axis(embedding[rows.start : rows.stop], columns, weights, axis=1)
        return embedding

    def _init_copy_head(self, spec: CopyHeadSpec) -> None:
        agreement = np.linspace(*MATCH_LOGIT_RANGE, spec.max_match, dtype=np.float32)
        self.writer.put("recall.agreement", 0, agreement)
        self.writer.put("recall.decay_logit", 0, np.array([_logit(1 - COPY_DECAY_RATE)], np.float32))
        self.writer.put("recall.prior", 0, np.zeros(1, np.float32))
        self.writer.put("recall.gain", 0, np.full(1, 0.25, np.float32))

    def _init_population(
        self, population: Population, currents: Floats | None, source: tuple[Projection, _SpikeRecord] | None
    ) -> _SpikeRecord:
        """Calibrate a population and its incoming projection, whose output is added to `currents` [N, L * B]."""
        calibration, size = _make_calibration_config(population, self.tokens, self.window), population.size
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
                self.writer.put(source[0].weight_name, rows.start * fan_in, incoming.weights[:, :fan_in])
        self.writer.put(f"{population.name}.leak_logit", 0, np.full(size, _logit(population.beta), np.float32))
        delayed = tuple(self._apply_delays(population, bits, calibration) for bits in spikes)
        return _SpikeRecord(delayed, size, population.target_rate)

    def _init_fast_weights(self, projection: Projection, source: _SpikeRecord) -> Floats:
        """Write the fast-weight projection without calibrating it, and return the memory's output [N, L * B]."""
        spikes, level = np.zeros((2, source.num_inputs, self.tokens.size), np.float32)
        for bits in source.spikes:
            unpack_spikes(bits, source.num_inputs, self.tokens.size, 0, level)
            spikes += level
        x = np.zeros((*self.tokens.T.shape, self.graph.shape(projection)[0]), np.float32)
        name, fan_in = projection.weight_name, projection.fan_in
        for tile in self.writer.iter_tiles(name):
            ((rows, columns),) = self.writer.write_mask(name, tile)
            weights = self.writer.sample_normals(name, rows, fan_in, projection.gain / math.sqrt(fan_in * source.rate))
            weights[np.arange(rows.start, rows.stop) % HEAD_INPUTS == HEAD_INPUTS - 1] *= GATE_WEIGHT_SCALE
            self.writer.put(name, rows.start * fan_in, weights)
            currents = np.zeros((len(rows), self.tokens.size), np.float32)
            for k in range(fan_in):  # a fixed summation order keeps the result reproducible
                currents += weights[:, k, None] * spikes[columns[:, k]]
            x[:, :, rows.start : rows.stop] = currents.T.reshape(*self.tokens.T.shape, -1)
        heads = x.reshape(len(x), -1, HEAD_INPUTS)
        state = np.zeros((heads.shape[1], HEAD_STATE_SIZE), np.float32)
        outputs = np.stack([step_fast_weights(inputs, state) for inputs in heads])  # [L, B * H, 32]
        return np.ascontiguousarray(outputs.reshape(self.tokens.size, -1).T)

    def _init_head(self, head: Projection, source: _SpikeRecord) -> None:
        """Write the output head. It needs no calibration, because the readout does not spike."""
        for _ in self.writer.write_matrix(head.weight_name, lambda fan_in: head.gain / math.sqrt(fan_in * source.rate)):
            pass

    def _sample_synapses(self, projection: Projection, source: _SpikeRecord, rows: range) -> IncomingSynapses:
        """Write the mask of `rows` and sample their weights. The caller writes the weights after calibration."""
        name, fan_in = projection.weight_name, projection.fan_in
        ((_, columns),) = self.writer.write_mask(name, rows)
        weights = self.writer.sample_normals(name, rows, fan_in, projection.gain / math.sqrt(fan_in * source.rate))
        levels = len(source.spikes)  # each burst level is a separate input with the same weight
        columns = np.concatenate([columns + k * source.num_inputs for k in range(levels)], axis=1)
        return IncomingSynapses(columns, np.tile(weights, levels), source.stacked_bits, source.num_inputs * levels)

    def _apply_delays(self, population: Population, spikes: Bits, calibration: CalibrationConfig) -> Bits:
        """Apply the population's axonal delays, as `snn.AxonDelay` does."""
        if population.num_axon_delays == 1:
            return spikes
        delayed = np.empty_like(spikes)
        delay_spikes(spikes, population.delays() * calibration.num_sequences, calibration.num_tokens, delayed)
        return delayed


def _concat_records(sources: Sequence[_SpikeRecord]) -> _SpikeRecord:
    """Concatenate the records of several populations, averaging their rates and padding missing burst levels."""
    sizes, levels = [source.num_inputs for source in sources], max(len(source.spikes) for source in sources)
    padded = [source.spikes + (np.zeros_like(source.spikes[0]),) * (levels - len(source.spikes)) for source in sources]
    spikes = tuple(join_spikes(level_bits, sizes) for level_bits in zip(*padded, strict=True))
    return _SpikeRecord(spikes, sum(sizes), statistics.mean(source.rate for source in sources))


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
