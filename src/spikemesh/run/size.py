"""What a model comes to before it is made: how much there is to train, to hold, to compute and to send.

All of it follows from the model's graph and the recipe, so presets of any size are looked at in a moment.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

import msgspec
import numpy as np

from spikemesh.codec import TOP_K, QuantisedDelta, encode_delta
from spikemesh.coordinates import CHUNK_COORDINATES
from spikemesh.kernels.spiking.fast_weights import FAST_STATE, GROUPS, VALUES
from spikemesh.models.graph import STREAM, VOCAB
from spikemesh.snn.connectivity import SPAN

if TYPE_CHECKING:
    from spikemesh.models import Graph, ModelConfig
    from spikemesh.models.graph import Projection
    from spikemesh.train import TrainConfig

FLOAT_BYTES, SYNAPSE_BYTES = 4, 6
"""A synapse of the engine is a weight and the index of its neuron."""
SAMPLE_CHUNKS = 16
SAME_BYTE = 1 / 16
"""Of the bytes before it, about so many are the same as the latest one: 0.06 in Debian's `anarchism`, 0.10 in Python's
standard library."""
ROWS_OF_HEAD = 3 * GROUPS
"""Those of the keys that win are read, and of the keys that won before, read and written."""
VOLUNTEER_BYTES, TRAINED_BYTES, ACTIVE_BYTES = 330_000_000, 40, 35
"""Of a volunteer with next to no model; of each trained number; of each neuron's current, at each token of a batch.
Measured: see docs/lab-notes.md, 2026-12-21."""


class Size(msgspec.Struct, frozen=True, kw_only=True):
    """One model of a run."""

    family: str
    num_blocks: int
    num_neurons: int
    num_places: int
    num_synapses: int
    num_others: int
    """Numbers that are trained and no synapses: tables, thresholds, leaks."""
    num_trained: int
    """Both together: the run's coordinates."""
    file_bytes: int
    """Of a model file, which holds every place."""
    run_bytes: int
    """Memory of the engine and one text, once the file is read."""
    train_bytes: int
    """Peak memory of a volunteer on a CPU."""
    synaptic_events: int
    """For each byte of text, if populations fire at the rates that they start with."""
    operations: int
    """The same with all else; see `operations_of`."""
    contribution_bytes: int
    """What a volunteer sends after each round."""


def size_of(config: ModelConfig, recipe: TrainConfig) -> Size:
    """Reckoned, not measured: nothing is built."""

    graph = config.graph
    table = graph.table()
    num_synapses = sum(tensor.num_coordinates for tensor in table if tensor.masked)
    num_trained = sum(tensor.num_coordinates for tensor in table)
    num_neurons = sum(population.size for population in graph.neurons.values())
    num_currents = sum(graph.channels(population.current) for population in graph.neurons.values())
    operations = operations_of(graph)
    return Size(
        family=config.family,
        num_blocks=sum(projection.target == STREAM for projection in graph.projections.values()),
        num_neurons=num_neurons,
        num_places=sum(math.prod(graph.tensors[name]) for name in graph.fan_ins),
        num_synapses=num_synapses,
        num_others=num_trained - num_synapses,
        num_trained=num_trained,
        file_bytes=FLOAT_BYTES * graph.num_weights,
        run_bytes=_run_bytes(graph),
        train_bytes=_train_bytes(num_trained, recipe.batch_size * recipe.num_tokens, num_currents),
        synaptic_events=round(operations.synaptic_events),
        operations=round(sum(operations)),
        contribution_bytes=contribution_bytes(num_trained, recipe.sent_density),
    )


class Operations(NamedTuple):
    """Additions and multiplications with additions, for each byte of text.

    Recall also compares the latest byte with those before it, at most `SPAN`. That is no sum, and not counted.
    """

    synaptic_events: float
    """Every spike sets off the synapses of its neuron; of a burst, each of its spikes counts."""
    other_events: float
    """What else a spike or a byte sets off: rows that add up to a current, places that agree."""
    updates: float
    """Potentials that leak, whoever fires."""


def operations_of(graph: Graph, rates: Mapping[str, float] | None = None) -> Operations:
    """What running a model takes if its populations have these `rates`, or else those that it starts with."""
    seen = {name: population.rate for name, population in graph.neurons.items()} if rates is None else rates
    spikes = {name: seen[name] * population.size for name, population in graph.neurons.items()}
    synaptic = 0.0
    for projection in graph.projections.values():
        num_inputs = graph.shape(projection)[1]
        synaptic += sum(spikes[name] for name in projection.sources) * _num_synapses(graph, projection) / num_inputs
    currents = graph.num_input_delays * graph.width + sum(table.width for table in graph.ngrams)
    recalled = 0.0 if graph.recall is None else SPAN * SAME_BYTE
    remembered = sum(one.num_heads for one in graph.neurons.values()) * ROWS_OF_HEAD * VALUES
    num_neurons = sum(population.size for population in graph.neurons.values())
    return Operations(synaptic, currents + recalled + remembered, num_neurons + VOCAB)


def _num_synapses(graph: Graph, projection: Projection) -> int:
    return int(graph.fan_ins[projection.weight].sum())


def _train_bytes(num_trained: int, num_tokens: int, num_currents: int) -> int:
    return VOLUNTEER_BYTES + TRAINED_BYTES * num_trained + ACTIVE_BYTES * num_tokens * (num_currents + VOCAB)


def _run_bytes(graph: Graph) -> int:
    """Matrices are held as synapses and all else in full; a text in progress has potentials and its last tokens."""
    matrices = {name: math.prod(graph.tensors[name]) for name in graph.projections}
    synapses = sum(_num_synapses(graph, one) for one in graph.projections.values())
    text = 0 if graph.recall is None else 3 * SPAN
    late = sum(one.size * one.num_axon_delays for one in graph.neurons.values() if one.num_axon_delays > 1)
    state = sum(one.size for one in graph.neurons.values()) + VOCAB + late
    state += sum(one.num_heads for one in graph.neurons.values()) * FAST_STATE
    return SYNAPSE_BYTES * synapses + FLOAT_BYTES * (graph.num_weights - sum(matrices.values()) + state) + text


def contribution_bytes(num_coordinates: int, density: float) -> int:
    """Of a delta that sends this share of the coordinates, anywhere among them: some chunks stand for all."""
    size = min(num_coordinates, SAMPLE_CHUNKS * CHUNK_COORDINATES)
    sent = np.sort(np.random.default_rng(0).permutation(size)[: math.ceil(density * size)])
    delta = QuantisedDelta.of(np.ones(len(sent), np.float32), sent, size, TOP_K, grid_exponent=0)
    return round(len(encode_delta(delta)) * num_coordinates / size)
