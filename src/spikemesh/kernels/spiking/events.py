"""A spiking network run event by event: of every weight matrix, only the synapses of neurons that spiked are read.

Compiled code where it was built (`_native`), the NumPy twin elsewhere: the same bits from both.

Letters: D width of the stream, K input delays, A axon delays, N neurons, I inputs, B texts side by side. Of
recall, K are the bytes that are compared, and D the distances.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from importlib import import_module
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import implementation
from spikemesh.kernels.spiking.fast_weights import FAST_STATE, VALUES
from spikemesh.kernels.spiking.ngrams import num_looked_at
from spikemesh.kernels.spiking.synapses import (
    Synapses,
    Weights,
    in_one_block,
    quantised,
    synapses_by_source,
    synapses_by_target,
)

Floats = npt.NDArray[np.float32]

NUM_LANES = 32
"""Texts that one pull steps side by side: a neuron's spikes are one word."""
NUM_READOUTS = 256
TO_STREAM, TO_READOUT = -1, -2
"""Targets of projections that are no population."""


@dataclass(frozen=True, eq=False)
class EventPopulation:
    """A population. It reads the stream's D currents, or those of the one projection that leads to it."""

    leak: Floats
    threshold: Floats
    reads_stream: bool
    num_axon_delays: int = 1
    """Neuron n's spikes arrive n * num_axon_delays // N tokens late."""
    bursts: bool = False
    """Whether a neuron fires once for each threshold that its potential holds, up to three times a token."""
    fast_weights: bool = False
    """Whether it hears heads of fast weights, and the projection that leads to it has 97 currents for each."""

    @property
    def num_heads(self) -> int:
        return len(self.leak) // VALUES if self.fast_weights else 0


@dataclass(frozen=True, eq=False)
class EventMatrix:
    """A weight matrix [N, I], dense, that reads populations side by side: by their numbers, in rising order.

    Its currents go to `TO_STREAM`, `TO_READOUT` or a later population, once the last one that it reads has fired.
    """

    sources: tuple[int, ...]
    target: int
    weights: Floats


@dataclass(frozen=True, eq=False)
class EventProjection:
    """What is left of a `EventMatrix` when its synapses stand with the neurons that set them off."""

    size: int
    target: int
    scale: Floats | None
    """[N]: the current of an integer weight of 1. None for float weights."""


@dataclass(frozen=True, eq=False)
class EventNgrams:
    """Currents that the last tokens bring to some channels of the stream: `order` of them, `WORD` or `LINE`."""

    order: int
    first: int
    """Of these channels."""
    rows: Floats
    """[rows, channels]."""


@dataclass(frozen=True, eq=False)
class EventRecall:
    """What followed earlier, where the text agreed with its last bytes: the equations are in snn/copy_head.py."""

    weight: Floats
    """[K + 1], of a place where so many bytes agree."""
    decayed: Floats
    """[D]: what is left of it at each distance."""
    prior: float
    """What is added below the fraction line."""
    gain: float


@dataclass(frozen=True, eq=False)
class EventNetwork:
    """All arrays of a model, for one direction; made by `event_network`."""

    weights: Weights
    pull: bool
    embedding: Floats
    """[256, D]."""
    delay_mix: Floats
    """[K, D]."""
    neurons: tuple[EventPopulation, ...]
    """The populations in the order in which they fire."""
    synapses: tuple[Synapses, ...]
    """What each population's spikes set off: the outputs of its projections side by side."""
    outlets: tuple[tuple[int, ...], ...]
    """Which projections these are, for each population."""
    projections: tuple[EventProjection, ...]
    readout_leak: Floats
    bias: Floats
    ngrams: tuple[EventNgrams, ...] = ()
    recall: EventRecall | None = None

    @property
    def num_kept(self) -> int:
        """Tokens that are remembered for the input currents, T."""
        return max([len(self.delay_mix), *(num_looked_at(table.order, len(table.rows)) for table in self.ngrams)])

    @property
    def num_lanes(self) -> int:
        return NUM_LANES if self.pull else 1

    def turned(self) -> EventNetwork:
        """The same network to pull: its synapses listed per postsynaptic neuron."""
        sizes = [sum(self.projections[one].size for one in outlets) for outlets in self.outlets]
        synapses = [synapses_by_target(one, size, self.weights) for one, size in zip(self.synapses, sizes, strict=True)]
        return replace(self, pull=True, synapses=in_one_block(synapses))


def event_network(
    kind: Weights,
    neurons: Sequence[EventPopulation],
    matrices: Sequence[EventMatrix],
    *,
    embedding: Floats,
    delay_mix: Floats,
    readout_leak: Floats,
    bias: Floats,
    ngrams: Sequence[EventNgrams] = (),
    recall: EventRecall | None = None,
) -> EventNetwork:
    """A network to push, its weights rounded to `kind`."""
    rounded = [
        (matrix.weights, None) if kind is Weights.FLOAT else quantised(matrix.weights, kind) for matrix in matrices
    ]
    outlets = tuple(
        tuple(number for number, matrix in enumerate(matrices) if one in matrix.sources) for one in range(len(neurons))
    )
    synapses = []
    for population, reached in enumerate(outlets):
        parts = [rounded[number][0][:, _inputs(neurons, matrices[number], population)] for number in reached]
        nothing = np.zeros((0, len(neurons[population].leak)), np.float32 if kind is Weights.FLOAT else np.int8)
        synapses.append(synapses_by_source(np.concatenate([nothing, *parts]), kind))
    return EventNetwork(
        weights=kind,
        pull=False,
        embedding=embedding,
        delay_mix=delay_mix,
        neurons=tuple(neurons),
        synapses=in_one_block(synapses),
        outlets=outlets,
        projections=tuple(
            EventProjection(len(matrix.weights), matrix.target, scale)
            for matrix, (_, scale) in zip(matrices, rounded, strict=True)
        ),
        readout_leak=readout_leak,
        bias=bias,
        ngrams=tuple(ngrams),
        recall=recall,
    )


def _inputs(neurons: Sequence[EventPopulation], matrix: EventMatrix, population: int) -> slice:
    """The columns that read this population."""
    first = sum(len(neurons[source].leak) for source in matrix.sources if source < population)
    return slice(first, first + len(neurons[population].leak))


@dataclass(frozen=True, eq=False)
class EventState:
    """What a session remembers from token to token; a step writes into it. Rings are indexed by the token's number."""

    tokens: npt.NDArray[np.int32]
    """[T, lanes]; -1 is none yet."""
    potentials: Floats
    """[neurons, lanes]: the populations in their order, then the readout, without what is recalled."""
    sent: npt.NDArray[np.uint32]
    """[A, N] of each population with delayed axons, one behind the other: how often it fired, or bit l for lane l.

    Bursts in 32 lanes are two words a neuron, the binary digits of how many spikes.
    """
    spikes: npt.NDArray[np.int64]
    """[populations]: counted so far."""
    text: npt.NDArray[np.uint8]
    """[lanes, 2 D]: what is compared, the latest token first."""
    agreed: npt.NDArray[np.uint8]
    """[lanes, D + 8]: how many bytes agree at each distance."""
    remembered: Floats
    """[lanes, heads, 2112]: what the text wrote into the fast weights of all populations."""

    @classmethod
    def at_rest(cls, network: EventNetwork) -> EventState:
        lanes, sizes = network.num_lanes, [len(neurons.leak) for neurons in network.neurons]
        words = sum(
            len(neurons.leak) * neurons.num_axon_delays * (2 if neurons.bursts and network.pull else 1)
            for neurons in network.neurons
            if neurons.num_axon_delays > 1
        )
        span = 0 if network.recall is None else len(network.recall.decayed)
        return cls(
            np.full((network.num_kept, lanes), -1, np.int32),
            np.zeros((sum(sizes) + NUM_READOUTS, lanes), np.float32),
            np.zeros(words, np.uint32),
            np.zeros(len(sizes), np.int64),
            np.zeros((lanes, 2 * span), np.uint8),
            np.zeros((lanes, span + 8 if span else 0), np.uint8),
            np.zeros((lanes, sum(neurons.num_heads for neurons in network.neurons), FAST_STATE), np.float32),
        )

    def flat(self) -> tuple[npt.NDArray[Any], ...]:
        """All arrays in their order, of one dimension each, as a `Stepper` takes them."""
        first = self.tokens.reshape(-1), self.potentials.reshape(-1), self.sent, self.spikes
        return *first, self.text.reshape(-1), self.agreed.reshape(-1), self.remembered.reshape(-1)


class Stepper(Protocol):
    """What runs a network: compiled or twin."""

    def step(
        self,
        clock: int,
        token: npt.NDArray[np.int32],
        counted_lanes: int,
        num_written: int,
        *state_and_logits: npt.NDArray[Any],
    ) -> None: ...


class Events:
    """A network made ready to run. Its arrays are checked here, once; `ValueError` if they do not fit together."""

    def __init__(self, network: EventNetwork) -> None:
        self.network = network
        self._stepper: Stepper = self._kernels().Events(*_arguments(network))

    def _kernels(self) -> Any:
        return implementation("spiking.events_twin")

    def step(
        self,
        clock: int,
        token: npt.NDArray[np.int32],
        state: EventState,
        logits: Floats,
        *,
        num_texts: int = 1,
        num_written: int = 0,
    ) -> None:
        """Token number `clock` of every lane, `token` [lanes], through the network: `logits` [lanes, 256] and `state`.

        Only the first `num_texts` lanes count their spikes, and recall. The last `num_written` tokens, this one
        included, are the model's own.
        """
        self._stepper.step(clock, token, (1 << num_texts) - 1, num_written, *state.flat(), logits.reshape(-1))


class WatchedEvents(Events):
    """The same bits, and it also tells which neurons fired and what was recalled.

    Only the twin does, so it takes NumPy's time.
    """

    _stepper: Any

    def _kernels(self) -> Any:
        return import_module("spikemesh.kernels.spiking.events_twin")

    def fired(self) -> Sequence[npt.NDArray[np.uint32]]:
        """How often each neuron fired at the last step, [N, lanes] of each population."""
        fired: Sequence[npt.NDArray[np.uint32]] = self._stepper.fired
        return fired

    def recalled(self) -> tuple[npt.NDArray[Any], npt.NDArray[Any]] | None:
        """How many tokens ago each byte came that was recalled at the last step, and what it added to its logit."""
        recalled: tuple[npt.NDArray[Any], npt.NDArray[Any]] | None = self._stepper.recalled
        return recalled


def _arguments(network: EventNetwork) -> Sequence[Any]:
    recall = network.recall
    return (
        int(network.weights),
        network.pull,
        network.embedding.reshape(-1),
        network.delay_mix.reshape(-1),
        [*_populations(network)],
        [(projection.size, projection.target, projection.scale) for projection in network.projections],
        network.readout_leak,
        network.bias,
        [(table.order, table.first, table.rows.shape[1], table.rows.reshape(-1)) for table in network.ngrams],
        recall and (recall.weight, recall.decayed, recall.prior, recall.gain),
    )


def _populations(network: EventNetwork) -> Iterator[tuple[Any, ...]]:
    for neurons, synapses, outlets in zip(network.neurons, network.synapses, network.outlets, strict=True):
        arrays = synapses.starts, synapses.indices, synapses.weights.view(np.uint8)
        kind = neurons.reads_stream, neurons.bursts, neurons.fast_weights, neurons.num_axon_delays
        yield neurons.leak, neurons.threshold, *kind, arrays, [*outlets]
