"""Estimate a model's parameter count, memory use, compute and network traffic without building it.

Everything is derived from the training config and the model's *graph*. The graph lists the layers of neurons
(*populations*) and the weight matrices between them (*projections*). No weights are allocated, so the estimate is fast
for any model size.

Weight matrices are sparse: a fixed *mask* selects the entries that exist, and each such entry is a *synapse*. A token
is one byte. A *volunteer* is a machine that takes part in training.

Some models have two more components. *Fast weights* are small key-value memories that are updated at every token. Each
memory, called a *head*, is a matrix from which a key selects a few rows. The second component, the *copy head*, is
unrelated to these heads. It finds earlier occurrences of the latest bytes and predicts what followed them.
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
from spikemesh.models.graph import STREAM, VOCAB_SIZE
from spikemesh.snn.connectivity import COPY_WINDOW

if TYPE_CHECKING:
    from spikemesh.models import Graph, ModelConfig
    from spikemesh.models.graph import Projection
    from spikemesh.outer import OuterConfig
    from spikemesh.train import TrainConfig

FLOAT_BYTES, SYNAPSE_BYTES = 4, 6
"""`SYNAPSE_BYTES` covers what the inference engine stores per synapse: a float32 weight and a 16-bit neuron index."""
SAMPLE_CHUNKS = 16
"""The number of chunks (fixed-size slices of a weight update) that are encoded to estimate an update's size."""
BYTE_MATCH_RATE = 1 / 16
"""The approximate fraction of earlier bytes that equal the latest byte. Each match costs the copy head one addition.

The measured fraction is 0.06 in English prose (Debian's `anarchism` package) and 0.10 in Python's standard library.
"""
ROWS_PER_HEAD = 3 * NUM_KEY_GROUPS
"""The number of memory rows that one fast-weight head accesses per token.

A key selects `NUM_KEY_GROUPS` rows. The head reads the rows of the current token's key, and both reads and writes the
rows of the previous token's key.
"""
BASE_BYTES, BYTES_PER_PARAMETER, BYTES_PER_ACTIVATION = 330_000_000, 40, 35
"""A volunteer's peak memory is a fixed cost, plus a cost per trainable parameter, plus a cost per activation.

An activation is one neuron's input, or one logit, at one token of a batch. See docs/findings.md for the measurements.
"""


class SizeEstimate(msgspec.Struct, frozen=True, kw_only=True):
    """The size and cost of one model."""

    family: str
    num_layers: int
    num_neurons: int
    num_dense_weights: int
    """The number of entries in all weight matrices, including those that the masks remove."""
    num_synapses: int
    num_other_parameters: int
    """Trainable parameters other than synapses: embedding tables, firing thresholds and membrane decay factors."""
    num_parameters: int
    """The number of trainable parameters: `num_synapses + num_other_parameters`."""
    file_bytes: int
    """The size of a model file, which stores the matrices densely."""
    inference_bytes: int
    """The memory that the inference engine needs for the weights and for the state of one sequence."""
    train_bytes: int
    """The peak memory of a volunteer that trains on a CPU."""
    synaptic_events: int
    """The number of times per token that a spike crosses a synapse, at the spike rates of an untrained model."""
    operations: int
    """All operations per token, including synaptic events. See `Operations`."""
    contribution_bytes: int
    """The size of the weight update that a volunteer publishes after each round of training steps."""


def estimate_size(config: ModelConfig, train_config: TrainConfig, outer_config: OuterConfig) -> SizeEstimate:
    """Estimate the size and cost of a model from its config."""

    graph = config.graph
    specs = graph.tensor_specs()
    num_synapses = sum(tensor.num_coordinates for tensor in specs if tensor.masked)
    num_parameters = sum(tensor.num_coordinates for tensor in specs)
    num_neurons = sum(population.size for population in graph.populations.values())
    num_currents = sum(graph.num_channels(population.current) for population in graph.populations.values())
    operations = count_operations(graph)
    return SizeEstimate(
        family=config.family,
        num_layers=sum(projection.target == STREAM for projection in graph.projections.values()),
        num_neurons=num_neurons,
        num_dense_weights=sum(math.prod(graph.tensor_shapes[name]) for name in graph.fan_ins),
        num_synapses=num_synapses,
        num_other_parameters=num_parameters - num_synapses,
        num_parameters=num_parameters,
        file_bytes=FLOAT_BYTES * graph.num_weights,
        inference_bytes=_estimate_inference_bytes(graph),
        train_bytes=_estimate_train_bytes(num_parameters, train_config.batch_size * train_config.seq_len, num_currents),
        synaptic_events=round(operations.synaptic_events),
        operations=round(sum(operations)),
        contribution_bytes=estimate_contribution_bytes(num_parameters, outer_config.topk_fraction),
    )


class Operations(NamedTuple):
    """The additions and multiply-adds that inference needs per token.

    The byte comparisons with which the copy head searches the earlier text are not counted.
    """

    synaptic_events: float
    """One addition each time a spike crosses a synapse. If a neuron emits several spikes at once, each spike counts."""
    other_events: float
    """Additions for summing embedding vectors, accessing fast-weight rows, and scoring the copy head's matches."""
    updates: float
    """Membrane potential updates, which happen whether or not any neuron fires."""


def count_operations(graph: Graph, rates: Mapping[str, float] | None = None) -> Operations:
    """Count the operations per token that inference with this model needs.

    Args:
        graph: The model's graph.
        rates: Each population's spikes per neuron per token. None uses the rates of a newly initialized model.
    """
    if rates is None:
        rates = {name: population.target_rate for name, population in graph.populations.items()}
    spikes = {name: rates[name] * population.size for name, population in graph.populations.items()}
    synaptic = 0.0
    for projection in graph.projections.values():
        num_inputs = graph.shape(projection)[1]
        synaptic += sum(spikes[name] for name in projection.sources) * _count_synapses(graph, projection) / num_inputs
    embedding_events = graph.conv_size * graph.d_model + sum(table.width for table in graph.ngrams)
    copy_head_events = 0.0 if graph.copy_head is None else COPY_WINDOW * BYTE_MATCH_RATE
    num_heads = sum(population.num_heads for population in graph.populations.values())
    fast_weight_events = num_heads * ROWS_PER_HEAD * HEAD_DIM
    num_neurons = sum(population.size for population in graph.populations.values())
    return Operations(synaptic, embedding_events + copy_head_events + fast_weight_events, num_neurons + VOCAB_SIZE)


def _count_synapses(graph: Graph, projection: Projection) -> int:
    return int(graph.fan_ins[projection.weight_name].sum())


def _estimate_train_bytes(num_parameters: int, num_tokens: int, num_currents: int) -> int:
    num_activations = num_tokens * (num_currents + VOCAB_SIZE)
    return BASE_BYTES + BYTES_PER_PARAMETER * num_parameters + BYTES_PER_ACTIVATION * num_activations


def _estimate_inference_bytes(graph: Graph) -> int:
    """Add up the sparse weight matrices, all other tensors (stored densely) and the state of one sequence."""
    matrices = {name: math.prod(graph.tensor_shapes[name]) for name in graph.projections}
    synapses = sum(_count_synapses(graph, projection) for projection in graph.projections.values())
    copy_head_bytes = 0 if graph.copy_head is None else 3 * COPY_WINDOW
    populations = graph.populations.values()
    delay_buffers = sum(pop.size * pop.num_axon_delays for pop in populations if pop.num_axon_delays > 1)
    state = sum(pop.size + pop.num_heads * HEAD_STATE_SIZE for pop in populations) + VOCAB_SIZE + delay_buffers
    num_floats = graph.num_weights - sum(matrices.values()) + state
    return SYNAPSE_BYTES * synapses + FLOAT_BYTES * num_floats + copy_head_bytes


def estimate_contribution_bytes(num_coordinates: int, topk_fraction: float) -> int:
    """Estimate the encoded size of an update that sends a random `topk_fraction` of the parameters.

    Only a few chunks are encoded, and their size is scaled up to the whole model.
    """
    size = min(num_coordinates, SAMPLE_CHUNKS * CHUNK_COORDINATES)
    indices = np.sort(np.random.default_rng(0).permutation(size)[: math.ceil(topk_fraction * size)])
    delta = QuantizedDelta.from_values(np.ones(len(indices), np.float32), indices, size, TOP_K, fixed_point_exponent=0)
    return round(len(encode_delta(delta)) * num_coordinates / size)
