"""Estimate a model's parameter count, memory use, compute and network traffic without building it.

Everything is derived from the training config and the model's layout. No weights are allocated, so the estimate is fast
for any model size. The memory for training comes from `train/memory.py`, and a node's other needs from
`run/capacity.py`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple, get_args

import msgspec

from spikemesh.kernels.spiking.fast_weights import HEAD_DIM, NUM_KEY_GROUPS
from spikemesh.lm.layers.connectivity import COPY_WINDOW
from spikemesh.lm.model.layout import VOCAB_SIZE
from spikemesh.lm.model.quantization import WeightFormat, get_stored_shapes
from spikemesh.lm.train.memory import (
    PROCESS_BYTES,
    estimate_cpu_worker_bytes,
    estimate_device_bytes,
    estimate_state_bytes,
)
from spikemesh.run.capacity import FOLLOWER_PROCESS_BYTES, Footprint, estimate_host_bytes

if TYPE_CHECKING:
    from spikemesh.lm.model import ModelLayout
    from spikemesh.lm.model.layout import Projection
    from spikemesh.lm.presets import Preset

BYTE_MATCH_RATE = 1 / 16
"""The approximate fraction of earlier bytes that equal the latest byte. Each match costs the copy head one addition.

The measured fraction is 0.06 in English prose (Debian's `anarchism` package) and 0.10 in Python's standard library.
"""
ROWS_PER_HEAD = 3 * NUM_KEY_GROUPS
"""The number of memory rows that one fast-weight head accesses per token.

A key selects `NUM_KEY_GROUPS` rows. The head reads the rows of the current token's key, and both reads and writes the
rows of the previous token's key.
"""
INFERENCE_PROCESS_BYTES = 50_000_000
"""The memory of `spikemesh generate` with no model loaded."""


class SizeEstimate(msgspec.Struct, frozen=True, kw_only=True):
    """The size and cost of one model."""

    num_layers: int
    num_neurons: int
    num_weights: int
    """The dense weight count: the entries of all tensors, including those that are always zero."""
    num_synapses: int
    num_other_parameters: int
    """Trainable parameters other than synapses: embedding tables, firing thresholds and membrane decay factors."""
    num_parameters: int
    """The number of trainable parameters: `num_synapses + num_other_parameters`."""
    file_bytes: dict[str, int]
    """The size of a model file in each weight format: "float", "int8" and "int4"."""
    inference_bytes: dict[str, int]
    """The peak memory of `spikemesh generate` with each of these files."""
    train_bytes: int
    """The peak memory of a worker that trains on a CPU, one sequence at a time. Larger micro-batches need more."""
    gpu_bytes: int
    """The peak memory of tensors on a GPU that trains in half precision, one sequence at a time."""
    gpu_host_bytes: int
    """The peak main memory of a worker that trains on a GPU, without the GPU's libraries."""
    follower_bytes: int
    """The peak memory of a node that does not train."""
    folder_bytes: int
    """The peak size of a worker's folder in a long run, without the updates that it keeps for peers."""
    synaptic_events: int
    """The number of times per token that a spike crosses a synapse, at the spike rates of an untrained model."""
    operations: int
    """All operations per token, including synaptic events. See `Operations`."""
    update_bytes: int
    """The size of the weight update that a worker publishes after each round of training steps."""


def estimate_footprint(preset: Preset) -> Footprint:
    """Estimate what a worker stores and sends when it trains a preset's model."""
    layout = preset.model.layout
    return Footprint(layout.num_parameters, preset.outer.topk_fraction, estimate_state_bytes(layout, preset.train))


def estimate_size(preset: Preset) -> SizeEstimate:
    """Estimate the size and cost of a preset's model."""
    layout = preset.model.layout
    config = preset.train
    formats = get_args(WeightFormat)
    num_synapses = layout.num_synapses
    num_parameters = layout.num_parameters
    operations = count_operations(layout)
    footprint = estimate_footprint(preset)
    return SizeEstimate(
        num_layers=layout.num_layers,
        num_neurons=sum(population.size for population in layout.populations.values()),
        num_weights=layout.num_weights,
        num_synapses=num_synapses,
        num_other_parameters=num_parameters - num_synapses,
        num_parameters=num_parameters,
        file_bytes={kind: _count_file_bytes(layout, kind) for kind in formats},
        inference_bytes={kind: _estimate_inference_bytes(layout, kind) for kind in formats},
        train_bytes=estimate_cpu_worker_bytes(layout, config),
        gpu_bytes=estimate_device_bytes(layout, config, on_cpu=False, half=True),
        gpu_host_bytes=PROCESS_BYTES + estimate_host_bytes(num_parameters, has_gpu=True),
        follower_bytes=FOLLOWER_PROCESS_BYTES + estimate_host_bytes(num_parameters),
        folder_bytes=footprint.estimate_folder_bytes(),
        synaptic_events=round(operations.synaptic_events),
        operations=round(sum(operations)),
        update_bytes=footprint.update_bytes,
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


def count_operations(layout: ModelLayout, rates: Mapping[str, float] | None = None) -> Operations:
    """Count the operations per token that inference with this model needs.

    Args:
        layout: The model's layout.
        rates: Each population's spikes per neuron per token. None uses the rates of a newly initialized model.
    """
    if rates is None:
        rates = {name: population.target_rate for name, population in layout.populations.items()}
    spikes = {name: rates[name] * population.size for name, population in layout.populations.items()}
    synaptic = 0.0
    for projection in layout.matrices.values():
        num_inputs = layout.shape(projection)[1]
        synaptic += sum(spikes[name] for name in projection.sources) * _count_synapses(layout, projection) / num_inputs
    embedding_events = layout.conv_size * layout.d_model + sum(table.width for table in layout.ngrams)
    copy_head_events = 0.0 if layout.copy_head is None else COPY_WINDOW * BYTE_MATCH_RATE
    num_heads = sum(population.num_heads for population in layout.populations.values())
    fast_weight_events = num_heads * ROWS_PER_HEAD * HEAD_DIM
    num_neurons = sum(population.size for population in layout.populations.values())
    return Operations(synaptic, embedding_events + copy_head_events + fast_weight_events, num_neurons + VOCAB_SIZE)


def _count_synapses(layout: ModelLayout, projection: Projection) -> int:
    return math.prod(layout.compact_shapes[projection.weight_name])


def _count_file_bytes(layout: ModelLayout, weight_format: WeightFormat) -> int:
    """Return the size of a model file's tensors. The header adds a few kilobytes."""
    return sum(dtype.itemsize * math.prod(shape) for dtype, shape in get_stored_shapes(layout, weight_format).values())


def _estimate_inference_bytes(layout: ModelLayout, weight_format: WeightFormat) -> int:
    """Add up the process, the mapped file, and the engine's float32 copy of a quantized embedding."""
    embedding_bytes = 0 if weight_format == "float" else 4 * VOCAB_SIZE * layout.d_model
    return INFERENCE_PROCESS_BYTES + _count_file_bytes(layout, weight_format) + embedding_bytes
