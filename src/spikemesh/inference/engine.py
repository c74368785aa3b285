"""A trained model run event by event, on arrays alone: no torch, and only the synapses of neurons that spiked are read.

    engine = EventEngine(config, tensors)          # what a model file holds
    session = engine.session()
    logits = session.read(b"def ")                 # [256], for the next byte

Every weight matrix of the model reads spikes, so a token costs additions: the synapses of the neurons that fired.
A session of fewer than 8 texts pushes spikes through each text by itself; one of more pulls 32 texts at a time
(see kernels/spiking/events.py). The bits of a text are the same in both, and do not depend on the texts beside it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Literal, get_args

import numpy as np
import numpy.typing as npt

from spikemesh.kernels import (
    NUM_LANES,
    TO_READOUT,
    TO_STREAM,
    EventMatrix,
    EventNetwork,
    EventNgrams,
    EventPopulation,
    EventRecall,
    Events,
    EventState,
    WatchedEvents,
    Weights,
    event_network,
)
from spikemesh.models.config import ModelConfig
from spikemesh.models.graph import READOUT, STREAM, VOCAB, Graph
from spikemesh.progress import SILENT, Progress
from spikemesh.snn.connectivity import GAIN_UNIT, LEAST_PRIOR, MOST_AGREEMENT, SPAN

Floats = npt.NDArray[np.float32]
Tensors = Mapping[str, npt.NDArray[Any]]
WeightFormat = Literal["float", "int8", "int4"]

MIN_PULLED_TEXTS = 8
"""From here on, adding every synapse to 32 texts at once is faster than pushing the events of each text."""


class EventEngine:
    """A model's weights, laid out for events. It is read-only: any number of sessions may share it, in any thread."""

    def __init__(self, config: ModelConfig, tensors: Tensors, *, weights: WeightFormat = "float") -> None:
        """`tensors` are those of a model file, by name: in full, zero where there is no synapse.

        `int8` and `int4` round each weight to a multiple of its neuron's scale; a neuron's largest weight is exact.
        Raises `InvalidData` for tensors that do not fit `config`.
        """
        config.graph.check(tensors)
        self.config = config
        if weights not in get_args(WeightFormat):
            raise ValueError(f"expected weights as {', '.join(get_args(WeightFormat))}, got {weights!r}")
        self.weights: WeightFormat = weights
        self._push = Events(_network(config.graph, tensors, Weights[weights.upper()]))
        self._pull: Events | None = None
        self._names = [*config.graph.neurons]

    def session(self, batch_size: int = 1) -> Session:
        """A start from rest for `batch_size` texts side by side."""
        if batch_size < 1:
            raise ValueError(f"expected at least one text, got {batch_size}")
        if batch_size < MIN_PULLED_TEXTS:
            return Session(self._push, self._names, batch_size)
        if self._pull is None:
            self._pull = Events(self._push.network.turned())
        return Session(self._pull, self._names, batch_size)

    def watched_session(self) -> WatchedSession:
        """A start from rest for one text, of which it is also told which neurons fired."""
        return WatchedSession(WatchedEvents(self._push.network), self._names)

    @property
    def num_synapses(self) -> int:
        """Weights that are not zero, those of 4 bits padded to pairs."""
        return sum(len(synapses.indices) for synapses in self._push.network.synapses)

    @property
    def num_bytes(self) -> int:
        """Memory of the synapses, in the directions that sessions have asked for so far."""
        made = [events for events in (self._push, self._pull) if events is not None]
        return sum(synapses.num_bytes for events in made for synapses in events.network.synapses)

    def fan_outs(self) -> dict[str, float]:
        """Synapses that one spike of each population sets off, on average; populations as in `Session.rates`."""
        sets = self._push.network.synapses
        return {name: len(s.indices) / (len(s.starts) - 1) for name, s in zip(self._names, sets, strict=True)}


class Session:
    """Texts in progress: what their neurons remember, which does not grow with their length."""

    def __init__(self, events: Events, names: Sequence[str], batch_size: int) -> None:
        self.batch_size = batch_size
        self.num_tokens = 0
        """Steps so far; each is one token of every text."""
        self._num_written = 0
        self._events, self._names = events, names
        lanes = events.network.num_lanes
        self._num_texts = [min(lanes, batch_size - start) for start in range(0, batch_size, lanes)]
        self._states = [EventState.at_rest(events.network) for _ in self._num_texts]
        self._tokens = np.zeros((len(self._num_texts), lanes), np.int32)
        self._logits = np.empty((len(self._num_texts), lanes, VOCAB), np.float32)

    def step(self, tokens: npt.ArrayLike, *, written: bool = False) -> Floats:
        """The next token of each text, [B] -> logits [B, 256] for the one after it. Valid until the next step.

        What was `written` by the model itself it does not recall while it goes on, nor what it has repeated already: it
        would soon do nothing else.
        """
        given = np.asarray(tokens)
        self._num_written = self._num_written + 1 if written else 0
        if given.shape != (self.batch_size,) or not ((given >= 0) & (given < VOCAB)).all():
            raise ValueError(f"expected {self.batch_size} tokens of 0..255, got {given!s:.100}")
        self._tokens.reshape(-1)[: self.batch_size] = given
        for token, state, logits, num_texts in zip(
            self._tokens, self._states, self._logits, self._num_texts, strict=True
        ):
            self._events.step(self.num_tokens, token, state, logits, num_texts=num_texts, num_written=self._num_written)
        self.num_tokens += 1
        rows: Floats = self._logits.reshape(-1, VOCAB)
        return rows[: self.batch_size]

    def read(self, text: bytes, *, written: bool = False) -> Floats:
        """For one text: its next bytes, at least one -> logits [256] for the byte that follows; `written` as above."""
        if not text:
            raise ValueError("expected at least one byte")
        for byte in text:
            logits = self.step([byte], written=written)
        first: Floats = logits[0]
        return first

    def rates(self) -> dict[str, float]:
        """Spikes per neuron and token so far, of each population."""
        network = self._events.network
        spikes = sum(state.spikes for state in self._states)
        steps = max(1, self.num_tokens * self.batch_size)
        return {
            name: float(count) / (steps * len(population.leak))
            for name, count, population in zip(self._names, np.atleast_1d(spikes), network.neurons, strict=True)
        }


class WatchedSession(Session):
    """A session of one text that notes every spike. The logits are those of any other, to the bit; NumPy makes them."""

    def __init__(self, events: WatchedEvents, names: Sequence[str]) -> None:
        super().__init__(events, names, 1)
        self._watched = events
        self._fired: list[npt.NDArray[np.uint8]] = []
        self._recalled: list[tuple[npt.NDArray[Any], npt.NDArray[Any]] | None] = []

    def step(self, tokens: npt.ArrayLike, *, written: bool = False) -> Floats:
        logits = super().step(tokens, written=written)
        self._fired.append(np.concatenate(self._watched.fired())[:, 0].astype(np.uint8))
        self._recalled.append(self._watched.recalled())
        return logits

    def spikes(self) -> dict[str, npt.NDArray[np.uint8]]:
        """How often each neuron fired at each token so far, [L, N] of each population."""
        ends = np.cumsum([len(neurons.leak) for neurons in self._watched.network.neurons])
        return dict(zip(self._names, np.split(np.stack(self._fired), ends[:-1], axis=1), strict=True))

    def recalled(self) -> Floats | None:
        """What each token (a column) added to its own logit, as it was recalled behind another one (a row): [L, L].

        None if the model recalls nothing. The equations are in snn/copy_head.py.
        """
        if self._watched.network.recall is None:
            return None
        shares = np.zeros((len(self._recalled), len(self._recalled)), np.float32)
        for position, (row, recalled) in enumerate(zip(shares, self._recalled, strict=True)):
            if recalled is not None:
                ages, added = recalled
                row[position - ages] = added
        return shares


def engine_loss(engine: EventEngine, windows: npt.NDArray[np.integer[Any]], progress: Progress = SILENT) -> float:
    """Mean nats per byte over `windows` [W, L + 1]; every window starts from a model at rest."""
    total = 0.0
    progress.begin("measuring the held-out loss", windows[:, 1:].size, "bytes of text")
    for start in range(0, len(windows), NUM_LANES):
        rows = windows[start : start + NUM_LANES]
        session = engine.session(len(rows))
        for tokens, targets in zip(rows.T[:-1], rows.T[1:], strict=True):
            logits = session.step(tokens).astype(np.float64)
            logits -= logits.max(axis=1, keepdims=True)
            total -= float((logits[np.arange(len(rows)), targets] - np.log(np.exp(logits).sum(axis=1))).sum())
            progress.advance(len(rows))
    return total / windows[:, 1:].size


def sigmoid(logit: npt.NDArray[Any]) -> Floats:
    """1 / (1 + exp(-logit)), rounded once to float32."""
    with np.errstate(over="ignore"):
        leak: Floats = (1 / (1 + np.exp(-logit.astype(np.float64)))).astype(np.float32)
    return leak


def _network(graph: Graph, tensors: Tensors, kind: Weights) -> EventNetwork:
    number = {name: number for number, name in enumerate(graph.neurons)}
    targets = number | {STREAM: TO_STREAM, READOUT: TO_READOUT}
    neurons = [
        EventPopulation(
            sigmoid(tensors[f"{name}.leak_logit"]),
            _plain(tensors[f"{name}.threshold"]),
            population.reads == STREAM,
            population.num_axon_delays,
            population.bursts,
            population.fast_weights,
        )
        for name, population in graph.neurons.items()
    ]
    matrices = [
        EventMatrix(tuple(number[source] for source in one.sources), targets[one.target], tensors[name])
        for name, one in graph.projections.items()
    ]
    return event_network(
        kind,
        neurons,
        matrices,
        embedding=_plain(tensors[graph.embedding]),
        delay_mix=_plain(tensors["delay_mix"]),
        readout_leak=sigmoid(tensors["readout.leak_logit"]) if graph.readout_leak else np.zeros(VOCAB, np.float32),
        bias=_plain(tensors["readout.bias"]),
        ngrams=[EventNgrams(table.order, table.first, _plain(tensors[table.name])) for table in graph.ngrams],
        recall=None if graph.recall is None else _recall(tensors),
    )


def _recall(tensors: Tensors) -> EventRecall:
    """As `snn.recall.Recall`, whose sums are those of float32."""
    named = {
        name: tensors[f"recall.{name}"].astype(np.float64) for name in ("agreement", "decay_logit", "prior", "gain")
    }
    with np.errstate(over="ignore", under="ignore"):
        weight = np.exp(np.minimum(np.pad(named["agreement"], (1, 0)), MOST_AGREEMENT)).astype(np.float32)
        decayed = (sigmoid(named["decay_logit"]).astype(np.float64) ** np.arange(1, SPAN + 1)).astype(np.float32)
        prior = np.exp(np.maximum(named["prior"], LEAST_PRIOR)).astype(np.float32)
    return EventRecall(weight, decayed, float(prior[0]), float(np.float32(GAIN_UNIT * named["gain"][0])))


def _plain(values: npt.NDArray[Any]) -> Floats:
    """A copy of our own: the file's bytes may go."""
    return np.array(values, np.float32, order="C")
