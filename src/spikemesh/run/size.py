"""What a model comes to before it is made: how much there is to train, to hold, to compute and to send.

All of it follows from the model's graph and the recipe, so presets of any size are looked at in a moment.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

import msgspec
import numpy as np

from spikemesh.codec import TOP_K, QuantizedDelta, encode_delta
from spikemesh.coordinates import CHUNK_COORDINATES
from spikemesh.kernels.spiking.fast_weights import HEAD_DIM, HEAD_STATE_SIZE, NUM_KEY_GROUPS
from spikemesh.models.graph import STREAM, VOCAB
from spikemesh.snn.connectivity import SPAN

if TYPE_CHECKING:
    from spikemesh.models import Graph, ModelConfig
    from spikemesh.models.graph import Projection
    from spikemesh.train import TrainConfig

FLOAT_BYTES, SYNAPSE_BYTES = 4, 6
"""A synapse of the engine is a weight and the index of its neuron."""
SAMPLE_CHUNKS = 16
BYTE_MATCH_RATE = 1 / 16
"""Of the bytes before it, about so many are the same as the latest one: 0.06 in Debian's `anarchism`, 0.10 in Python's
standard library."""
ROWS_PER_HEAD = 3 * NUM_KEY_GROUPS
"""Those of the keys that win are read, and of the keys that won before, read and written."""
BASE_BYTES, BYTES_PER_PARAMETER, BYTES_PER_ACTIVATION = 330_000_000, 40, 35
"""Of a volunteer with next to no model; of each trained number; of each neuron's current, at each token of a batch.
Measured: see docs/lab-notes.md, 2026-12-21."""


class SizeEstimate(msgspec.Struct, frozen=True, kw_only=True):
    """One model of a run."""

    family: str
    num_layers: int
    num_neurons: int
    num_dense_weights: int
    num_synapses: int
    num_other_parameters: int
    """Numbers that are trained and no synapses: tables, thresholds, leaks."""
    num_parameters: int
    """Both together: the run's coordinates."""
    file_bytes: int
    """Of a model file, which holds every place."""
    inference_bytes: int
    """Memory of the engine and one text, once the file is read."""
    train_bytes: int
    """Peak memory of a volunteer on a CPU."""
    synaptic_events: int
    """For each byte of text, if populations fire at the rates that they start with."""
    operations: int
    """The same with all else; see `operations_of`."""
    contribution_bytes: int
    """What a volunteer sends after each round."""


def estimate_size(config: ModelConfig, recipe: TrainConfig) -> SizeEstimate:
    """Reckoned, not measured: nothing is built."""

    graph = config.graph
    table = graph.table()
    num_synapses = sum(tensor.num_coordinates for tensor in table if tensor.masked)
    num_parameters = sum(tensor.num_coordinates for tensor in table)
    num_neurons = sum(population.size for population in graph.neurons.values())
    num_currents = sum(graph.channels(population.current) for population in graph.neurons.values())
    operations = count_operations(graph)
    return SizeEstimate(
        family=config.family,
        num_layers=sum(projection.target == STREAM for projection in graph.projections.values()),
        num_neurons=num_neurons,
        num_dense_weights=sum(math.prod(graph.tensors[name]) for name in graph.fan_ins),
        num_synapses=num_synapses,
        num_other_parameters=num_parameters - num_synapses,
        num_parameters=num_parameters,
        file_bytes=FLOAT_BYTES * graph.num_weights,
        inference_bytes=_estimate_inference_bytes(graph),
        train_bytes=_estimate_train_bytes(num_parameters, recipe.batch_size * recipe.seq_len, num_currents),
        synaptic_events=round(operations.synaptic_events),
        operations=round(sum(operations)),
        contribution_bytes=estimate_contribution_bytes(num_parameters, recipe.topk_fraction),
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


def count_operations(graph: Graph, rates: Mapping[str, float] | None = None) -> Operations:
    """What running a model takes if its populations have these `rates`, or else those that it starts with."""
    spike_rates = {name: population.rate for name, population in graph.neurons.items()} if rates is None else rates
    spikes = {name: spike_rates[name] * population.size for name, population in graph.neurons.items()}
    synaptic = 0.0
    for projection in graph.projections.values():
        num_inputs = graph.shape(projection)[1]
        synaptic += sum(spikes[name] for name in projection.sources) * _count_synapses(graph, projection) / num_inputs
    currents = graph.conv_size * graph.d_model + sum(table.width for table in graph.ngrams)
    copy_head_events = 0.0 if graph.recall is None else SPAN * BYTE_MATCH_RATE
    fast_weight_events = sum(one.num_heads for one in graph.neurons.values()) * ROWS_PER_HEAD * HEAD_DIM
    num_neurons = sum(population.size for population in graph.neurons.values())
    return Operations(synaptic, currents + copy_head_events + fast_weight_events, num_neurons + VOCAB)


def _count_synapses(graph: Graph, projection: Projection) -> int:
    return int(graph.fan_ins[projection.weight].sum())


def _estimate_train_bytes(num_parameters: int, num_tokens: int, num_currents: int) -> int:
    return (
        BASE_BYTES + BYTES_PER_PARAMETER * num_parameters + BYTES_PER_ACTIVATION * num_tokens * (num_currents + VOCAB)
    )


def _estimate_inference_bytes(graph: Graph) -> int:
    """Matrices are held as synapses and all else in full; a text in progress has potentials and its last tokens."""
    matrices = {name: math.prod(graph.tensors[name]) for name in graph.projections}
    synapses = sum(_count_synapses(graph, one) for one in graph.projections.values())
    copy_head_bytes = 0 if graph.recall is None else 3 * SPAN
    delay_buffers = sum(one.size * one.num_axon_delays for one in graph.neurons.values() if one.num_axon_delays > 1)
    state = sum(one.size for one in graph.neurons.values()) + VOCAB + delay_buffers
    state += sum(one.num_heads for one in graph.neurons.values()) * HEAD_STATE_SIZE
    return (
        SYNAPSE_BYTES * synapses + FLOAT_BYTES * (graph.num_weights - sum(matrices.values()) + state) + copy_head_bytes
    )


def estimate_contribution_bytes(num_coordinates: int, topk_fraction: float) -> int:
    """Of a delta that sends this share of the coordinates, anywhere among them: some chunks stand for all."""
    size = min(num_coordinates, SAMPLE_CHUNKS * CHUNK_COORDINATES)
    indices = np.sort(np.random.default_rng(0).permutation(size)[: math.ceil(topk_fraction * size)])
    delta = QuantizedDelta.from_values(np.ones(len(indices), np.float32), indices, size, TOP_K, fixed_point_exponent=0)
    return round(len(encode_delta(delta)) * num_coordinates / size)
