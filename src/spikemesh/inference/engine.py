"""An event-driven inference engine that does not need torch.

A model consists of *populations* (layers of spiking neurons) and sparse weight matrices, whose nonzero weights are the
*synapses*. Every matrix takes spikes as its input, so the engine needs no matrix multiplication. For each neuron that
fired, the engine adds the weight of each outgoing synapse to the input of that synapse's target neuron.

Batches of fewer than 8 texts use *push* mode, which does this for one text at a time. Larger batches use *pull* mode,
in which each target neuron sums over its incoming synapses for 32 texts at once (see `kernels.spiking.events`). A
text's logits are bit-identical in both modes and do not depend on the rest of the batch.

Some models have a *copy head*. It finds earlier occurrences of the most recent bytes, and raises the logits of the
bytes that followed those occurrences. In tensor names, the copy head is called `recall`.

Shapes: B texts in a batch, L tokens (bytes), N neurons in a population.

Example:
    engine = EventEngine(config, tensors)  # the contents of a model file
    session = engine.new_session()
    logits = session.feed(b"def ")  # [256], for the next byte
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Literal, get_args

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.spiking.events import (
    NUM_LANES,
    TO_READOUT,
    TO_STREAM,
    EventCopyHead,
    EventMatrix,
    EventNetwork,
    EventNgrams,
    EventPopulation,
    EventRunner,
    EventState,
    TracingEventRunner,
    build_event_network,
)
from spikemesh.kernels.spiking.synapses import WeightDType
from spikemesh.models.config import ModelConfig
from spikemesh.models.graph import READOUT, STREAM, VOCAB_SIZE, Graph, sigmoid
from spikemesh.progress import SILENT, Progress
from spikemesh.snn.connectivity import COPY_GAIN_SCALE, COPY_WINDOW, MAX_MATCH_LOGIT, MIN_LOG_PRIOR

Floats = npt.NDArray[np.float32]
Tensors = Mapping[str, npt.NDArray[Any]]
WeightFormat = Literal["float", "int8", "int4"]

MIN_PULL_BATCH = 8
"""The smallest batch for which pull mode is faster than push mode."""


class EventEngine:
    """A model's weights, stored as lists of synapses. The engine is read-only, so threads can share it."""

    def __init__(self, config: ModelConfig, tensors: Tensors, *, weight_format: WeightFormat = "float") -> None:
        """Convert a model's dense tensors to lists of synapses.

        Args:
            tensors: The dense tensors of a model file, with zeros where there is no synapse.
            weight_format: How the weights are stored. `int8` and `int4` quantize them with one scale per neuron. The
                scale is chosen so that the neuron's largest weight stays exact.

        Raises:
            InvalidData: The tensors do not match `config`.
        """
        config.graph.validate_tensors(tensors)
        self.config = config
        if weight_format not in get_args(WeightFormat):
            raise ValueError(
                f"the weight format must be one of {', '.join(get_args(WeightFormat))}, got {weight_format!r}"
            )
        self.weight_format: WeightFormat = weight_format
        self._push = EventRunner(_build_network(config.graph, tensors, WeightDType[weight_format.upper()]))
        self._pull: EventRunner | None = None
        self._names = [*config.graph.populations]

    def new_session(self, batch_size: int = 1) -> Session:
        """Start `batch_size` new texts."""
        if batch_size < 1:
            raise ValueError(f"batch_size must be at least 1, got {batch_size}")
        if batch_size < MIN_PULL_BATCH:
            return Session(self._push, self._names, batch_size)
        if self._pull is None:
            self._pull = EventRunner(self._push.network.to_pull())
        return Session(self._pull, self._names, batch_size)

    def new_tracing_session(self) -> TracingSession:
        """Start one new text, and record which neurons fire at each token."""
        return TracingSession(TracingEventRunner(self._push.network), self._names)

    @property
    def num_synapses(self) -> int:
        """The number of stored synapses. With `int4`, this includes dummy synapses that fill half-used bytes."""
        return sum(len(synapses.indices) for synapses in self._push.network.synapses)

    @property
    def num_bytes(self) -> int:
        """The bytes of memory that the synapses use. After the first use of pull mode, this includes a second copy."""
        runners = [runner for runner in (self._push, self._pull) if runner is not None]
        return sum(synapses.num_bytes for runner in runners for synapses in runner.network.synapses)

    def fan_outs(self) -> dict[str, float]:
        """Return the mean number of outgoing synapses per neuron, by population name."""
        synapse_lists = self._push.network.synapses
        return {name: len(s.indices) / (len(s.starts) - 1) for name, s in zip(self._names, synapse_lists, strict=True)}


class Session:
    """The recurrent state of a batch of texts. The state does not grow as the texts get longer."""

    def __init__(self, runner: EventRunner, population_names: Sequence[str], batch_size: int) -> None:
        self.batch_size = batch_size
        self.num_tokens = 0
        """The number of tokens processed so far in each text."""
        self._num_generated = 0
        self._runner, self._names = runner, population_names
        lanes = runner.network.num_lanes  # the kernels process the batch in groups of this many texts
        self._group_sizes = [min(lanes, batch_size - start) for start in range(0, batch_size, lanes)]
        self._states = [EventState.initial(runner.network) for _ in self._group_sizes]
        self._tokens = np.zeros((len(self._group_sizes), lanes), np.int32)
        self._logits = np.empty((len(self._group_sizes), lanes, VOCAB_SIZE), np.float32)

    def step(self, tokens: npt.ArrayLike, *, generated: bool = False) -> Floats:
        """Process one token of each text.

        Args:
            tokens: Bytes [B].
            generated: Whether the model produced these tokens. The copy head does not copy from generated text, and
                does not copy the same passage twice. Without these limits, generation would soon get stuck in a loop.

        Returns:
            The logits [B, 256] of the next token. The next call overwrites this array.
        """
        token_array = np.asarray(tokens)
        self._num_generated = self._num_generated + 1 if generated else 0
        if token_array.shape != (self.batch_size,) or not ((token_array >= 0) & (token_array < VOCAB_SIZE)).all():
            raise ValueError(f"expected {self.batch_size} tokens in the range 0..255, got {token_array!s:.100}")
        self._tokens.reshape(-1)[: self.batch_size] = token_array
        for token, state, logits, size in zip(self._tokens, self._states, self._logits, self._group_sizes, strict=True):
            self._runner.step(
                self.num_tokens, token, state, logits, num_sequences=size, num_generated=self._num_generated
            )
        self.num_tokens += 1
        rows: Floats = self._logits.reshape(-1, VOCAB_SIZE)
        return rows[: self.batch_size]

    def feed(self, text: bytes, *, generated: bool = False) -> Floats:
        """Process a non-empty `text` with `step` and return the last logits [256]. The batch size must be 1."""
        if not text:
            raise ValueError("the text must have at least one byte")
        for byte in text:
            logits = self.step([byte], generated=generated)
        last_logits: Floats = logits[0]
        return last_logits

    def rates(self) -> dict[str, float]:
        """Return the mean spikes per neuron and token so far, by population name."""
        network = self._runner.network
        spikes = sum(state.spike_counts for state in self._states)
        steps = max(1, self.num_tokens * self.batch_size)
        return {
            name: float(count) / (steps * len(population.leak))
            for name, count, population in zip(self._names, np.atleast_1d(spikes), network.populations, strict=True)
        }


class TracingSession(Session):
    """A single-text session that records every spike. It runs in NumPy and gives the same logits as a `Session`."""

    def __init__(self, runner: TracingEventRunner, population_names: Sequence[str]) -> None:
        super().__init__(runner, population_names, 1)
        self._tracer = runner
        self._spikes: list[npt.NDArray[np.uint8]] = []
        self._copies: list[tuple[npt.NDArray[Any], npt.NDArray[Any]] | None] = []

    def step(self, tokens: npt.ArrayLike, *, generated: bool = False) -> Floats:
        logits = super().step(tokens, generated=generated)
        self._spikes.append(np.concatenate(self._tracer.last_spikes())[:, 0].astype(np.uint8))
        self._copies.append(self._tracer.last_copies())
        return logits

    def spikes(self) -> dict[str, npt.NDArray[np.uint8]]:
        """Return the spike counts [L, N] so far, by population name."""
        ends = np.cumsum([len(neurons.leak) for neurons in self._tracer.network.populations])
        return dict(zip(self._names, np.split(np.stack(self._spikes), ends[:-1], axis=1), strict=True))

    def copy_logits(self) -> Floats | None:
        """Return the copy head's contributions [L, L], or None if the model has no copy head.

        Entry [t, s] is how much the copy head favored copying the byte at position s to position t + 1. This amount
        was added to that byte's logit.
        """
        if self._tracer.network.copy_head is None:
            return None
        logits = np.zeros((len(self._copies), len(self._copies)), np.float32)
        for position, (row, copies) in enumerate(zip(logits, self._copies, strict=True)):
            if copies is not None:
                distances, added = copies
                row[position - distances] = added
        return logits


def compute_engine_loss(
    engine: EventEngine, sequences: npt.NDArray[np.integer[Any]], progress: Progress = SILENT
) -> float:
    """Return the mean loss in nats per byte on `sequences` [count, L + 1], each starting from the initial state."""
    total = 0.0
    progress.begin("measuring the held-out loss", sequences[:, 1:].size, "bytes of text")
    for start in range(0, len(sequences), NUM_LANES):
        rows = sequences[start : start + NUM_LANES]
        session = engine.new_session(len(rows))
        for tokens, targets in zip(rows.T[:-1], rows.T[1:], strict=True):
            logits = session.step(tokens).astype(np.float64)
            logits -= logits.max(axis=1, keepdims=True)
            total -= float((logits[np.arange(len(rows)), targets] - np.log(np.exp(logits).sum(axis=1))).sum())
            progress.advance(len(rows))
    return total / sequences[:, 1:].size


def _build_network(graph: Graph, tensors: Tensors, dtype: WeightDType) -> EventNetwork:
    index = {name: i for i, name in enumerate(graph.populations)}
    targets = index | {STREAM: TO_STREAM, READOUT: TO_READOUT}
    populations = [
        EventPopulation(
            sigmoid(tensors[f"{name}.leak_logit"]),
            _copy_float32(tensors[f"{name}.threshold"]),
            population.reads == STREAM,
            population.num_axon_delays,
            population.bursts,
            population.fast_weights,
        )
        for name, population in graph.populations.items()
    ]
    matrices = [
        EventMatrix(tuple(index[source] for source in projection.sources), targets[projection.target], tensors[name])
        for name, projection in graph.projections.items()
    ]
    return build_event_network(
        dtype,
        populations,
        matrices,
        embedding=_copy_float32(tensors[graph.embedding_name]),
        delay_mix=_copy_float32(tensors["delay_mix"]),
        readout_leak=sigmoid(tensors["readout.leak_logit"]) if graph.readout_beta else np.zeros(VOCAB_SIZE, np.float32),
        bias=_copy_float32(tensors["readout.bias"]),
        ngrams=[
            EventNgrams(table.order, table.first_channel, _copy_float32(tensors[table.name])) for table in graph.ngrams
        ],
        copy_head=None if graph.copy_head is None else _build_copy_head(tensors),
    )


def _build_copy_head(tensors: Tensors) -> EventCopyHead:
    """Precompute the copy head's constants from the `recall.*` tensors. `snn.copy_head` has the equations."""
    params = {
        name: tensors[f"recall.{name}"].astype(np.float64) for name in ("agreement", "decay_logit", "prior", "gain")
    }
    with np.errstate(over="ignore", under="ignore"):
        match_weights = np.exp(np.minimum(np.pad(params["agreement"], (1, 0)), MAX_MATCH_LOGIT)).astype(np.float32)
        decay = (sigmoid(params["decay_logit"]).astype(np.float64) ** np.arange(1, COPY_WINDOW + 1)).astype(np.float32)
        prior = np.exp(np.maximum(params["prior"], MIN_LOG_PRIOR)).astype(np.float32)
    return EventCopyHead(match_weights, decay, float(prior[0]), float(np.float32(COPY_GAIN_SCALE * params["gain"][0])))


def _copy_float32(values: npt.NDArray[Any]) -> Floats:
    """Copy an array, so that the engine does not depend on the buffer of the model file."""
    return np.array(values, np.float32, order="C")
