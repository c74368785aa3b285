"""Count the operations, the file sizes and the C runtime's memory of a spiking model, from its config alone."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple, get_args

import msgspec

from spikemesh.models.spiking.layers.connectivity import COPY_WINDOW
from spikemesh.models.spiking.model.config import ModelConfig
from spikemesh.models.spiking.model.quantization import WeightFormat
from spikemesh.models.spiking.model.runtime_index import get_file_shapes

INFERENCE_PROCESS_BYTES = 50_000_000
"""The memory of `spikemesh generate` with no model loaded."""
SESSION_BASE_BYTES = 1500
"""The C runtime's own structs, and the headers of its allocations, for a model with few blocks."""


class SpikingSize(msgspec.Struct, frozen=True, kw_only=True):
    """What `spikemesh plan` adds for a spiking model."""

    num_layers: int
    num_neurons: int
    num_synapses: int
    num_other_parameters: int
    """The other trainable parameters: the embedding, convolutions, thresholds, leaks, biases and the copy head."""
    file_bytes: dict[str, int]
    """The size of a model file in each weight format: "float", "int8" and "int4"."""
    inference_bytes: dict[str, int]
    """The peak memory of `spikemesh generate` with each of these files."""
    synaptic_events: int
    """The number of times per token that an event crosses a synapse, at the spike rates of an untrained model."""
    operations: int
    """All operations per token, including synaptic events. See `Operations`."""


def estimate_spiking_size(config: ModelConfig) -> SpikingSize:
    layout = config.layout
    formats = get_args(WeightFormat)
    operations = count_operations(config)
    return SpikingSize(
        num_layers=config.num_layers,
        num_neurons=sum(layout.populations.values()),
        num_synapses=layout.num_synapses,
        num_other_parameters=layout.num_parameters - layout.num_synapses,
        file_bytes={kind: _count_file_bytes(config, kind) for kind in formats},
        inference_bytes={kind: _estimate_inference_bytes(config, kind) for kind in formats},
        synaptic_events=round(operations.synaptic_events),
        operations=round(sum(operations)),
    )


class Operations(NamedTuple):
    """The operations that inference needs per token. Their sum is the total.

    One operation is an addition, a multiplication, a multiply-add, a comparison, or a function such as SiLU of one
    number. Moving data is free. Work that is done once per vector, such as the square root of a norm, is not
    counted. Neither are the comparisons with which the copy head searches the earlier text.
    """

    synaptic_events: float
    """One each time an event crosses a synapse: an addition for a binary spike, and a multiply-add for a graded one."""
    neurons: float
    """Two per neuron, to integrate and to compare. Firing adds one for the reset, and two if the event is graded."""
    norms: float
    """Two per element, to sum the squares and to scale."""
    convolutions: float
    """One per channel and tap."""
    gates: float
    """Two per gated neuron: the SiLU and the product."""
    residuals: float
    """One per block and channel of the residual stream, and the additions that fold it for a narrow output layer."""
    recurrences: float
    """Four per channel: the bias and the sigmoid of its gate, a subtraction and a multiply-add."""
    copy_head: float
    """At most: two to cast each vote of a full window, and six to raise a logit for each."""


def count_operations(config: ModelConfig, rates: Mapping[str, float] | None = None) -> Operations:
    """Count the operations per token that inference with a model needs. `Operations` gives the counting rule.

    Args:
        config: The model's config.
        rates: The fraction of each population's neurons that fire per token, by the names of
            `config.layout.populations`. None uses the rates of a newly initialized model.
    """
    layout = config.layout
    if rates is None:
        hidden_rate = (config.ff_rate_init * config.d_ff + config.rate_init * config.d_memory) / config.num_hidden
        rates = {name: hidden_rate if name.endswith(".hidden") else config.rate_init for name in layout.populations}
        rates |= {"head.input": config.head_rate_init}
    events = {name: rates[name] * size for name, size in layout.populations.items()}
    operations_per_event = 1 if config.max_event == 1 else 3
    num_neurons = sum(layout.populations.values())
    return Operations(
        synaptic_events=sum(events[matrix.source] * matrix.fan_out for matrix in layout.matrices.values()),
        neurons=2 * num_neurons + operations_per_event * sum(events.values()),
        norms=2 * num_neurons if config.norm else 0,  # Each neuron has one normalized element in its input.
        convolutions=_count_taps(config),
        gates=2 * config.num_layers * config.d_ff if config.gate else 0,
        residuals=config.num_layers * config.d_model + (config.d_model - config.d_embedding),
        recurrences=4 * config.num_layers * config.d_memory,
        copy_head=2 * COPY_WINDOW + 6 * min(COPY_WINDOW, config.vocab_size) if config.copy_length else 0,
    )


def _count_taps(config: ModelConfig) -> int:
    """Return the number of weights in all convolutions."""
    return config.conv_size * (config.num_layers * config.d_model + config.d_embedding)


def _count_file_bytes(config: ModelConfig, weight_format: WeightFormat) -> int:
    """Return the size of a model file's tensors, including its index. The header adds a few kilobytes."""
    return sum(dtype.itemsize * math.prod(shape) for dtype, shape in get_file_shapes(config, weight_format).values())


def estimate_session_bytes(config: ModelConfig) -> int:
    """Estimate the writable memory with which the C runtime reads one text. It does not depend on the weight format."""
    neuron_bytes = 9 * sum(config.layout.populations.values())  # a leak (4), a potential (4) and an event (1)
    conv_bytes = 8 * _count_taps(config)  # the taps and their inputs
    recurrence_bytes = 4 * config.num_layers * config.d_memory
    token_bytes = 13 * config.vocab_size  # a logit (4), a candidate for sampling (8) and where it is valid UTF-8 (1)
    # The copy head has the votes of each token, and two IDs, three floats and a match length for each age.
    copy_head_bytes = 4 * config.vocab_size + 17 * COPY_WINDOW if config.copy_length else 0
    max_neurons = max(config.d_model, config.num_hidden)
    num_currents = max(max_neurons, 2 * config.d_ff if config.gate else 0)
    num_outputs = max(config.d_model, 2 * config.d_memory)
    # The stream, the currents and the outputs are float32. Shuffling and listing the events takes 7 bytes per neuron.
    scratch_bytes = 4 * (config.d_model + num_currents + num_outputs) + 7 * max_neurons
    layer_bytes = neuron_bytes + conv_bytes + recurrence_bytes
    return SESSION_BASE_BYTES + layer_bytes + token_bytes + copy_head_bytes + scratch_bytes


def _estimate_inference_bytes(config: ModelConfig, weight_format: WeightFormat) -> int:
    return INFERENCE_PROCESS_BYTES + _count_file_bytes(config, weight_format) + estimate_session_bytes(config)
