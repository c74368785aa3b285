"""Convert a model's tensors to the network that the event kernels run."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import numpy.typing as npt

from spikemesh.errors import InvalidData
from spikemesh.kernels.spiking.event_network import (
    TO_READOUT,
    TO_STREAM,
    EventCopyHead,
    EventNetwork,
    EventNgrams,
    EventPopulation,
    EventProjection,
)
from spikemesh.kernels.spiking.quantization import QuantizedTensor
from spikemesh.lm.layers.connectivity import (
    COPY_GAIN_SCALE,
    COPY_WINDOW,
    MAX_MATCH_LOGIT,
    MIN_LOG_PRIOR,
    sample_permutation,
)
from spikemesh.lm.model.layout import EMBEDDING, READOUT, STREAM, VOCAB_SIZE, ModelLayout, sigmoid
from spikemesh.lm.model.quantization import (
    SCALE_SUFFIX,
    WeightFormat,
    dequantize_tensor,
    get_stored_shapes,
    quantize_tensor,
)
from spikemesh.lm.model.weights import ModelTensors

Floats = npt.NDArray[np.float32]


def build_network(layout: ModelLayout, tensors: ModelTensors, weight_format: WeightFormat) -> EventNetwork:
    """Build the network, quantizing float tensors to `weight_format`. `EventEngine` describes the arguments."""
    _validate_tensors(layout, tensors)
    large_names = {*layout.matrices, *layout.table_names}
    large = {name: _prepare(layout, name, tensors[name], weight_format) for name in large_names}
    small = {name: np.array(tensor, order="C") for name, tensor in tensors.items() if name not in large_names}
    return EventNetwork(
        embedding=dequantize_tensor(layout, EMBEDDING, large[EMBEDDING]),
        delay_mix=small["delay_mix"],
        populations=tuple(_build_population(layout, name, small) for name in layout.populations),
        projections=tuple(_build_projection(layout, name, large[name]) for name in layout.matrices),
        readout_leak=sigmoid(small["readout.leak_logit"]) if layout.readout_beta else np.zeros(VOCAB_SIZE, np.float32),
        bias=small["readout.bias"],
        ngrams=tuple(EventNgrams(table.order, table.first_channel, large[table.name]) for table in layout.ngrams),
        copy_head=None if layout.copy_head is None else _build_copy_head(small),
    )


def _validate_tensors(layout: ModelLayout, tensors: ModelTensors) -> None:
    """Raise `InvalidData` unless each of the layout's tensors is present, has the right shape and is finite."""
    if differing := sorted(tensors.keys() ^ layout.tensor_shapes.keys()):
        raise InvalidData(f"these tensors are missing or not part of the model: {', '.join(differing):.500}")
    layouts = [get_stored_shapes(layout, weight_format) for weight_format in ("int8", "int4")]
    for name, tensor in tensors.items():
        found: object
        if isinstance(tensor, QuantizedTensor):
            floats = tensor.scale
            found = [(array.dtype, array.shape) for array in (tensor.values, tensor.scale)]
            is_valid = any(found == [layout[name], layout.get(name + SCALE_SUFFIX)] for layout in layouts)
        else:
            floats = tensor
            found = (tensor.dtype, tensor.shape)
            is_valid = tensor.dtype == np.float32 and tensor.shape == layout.compact_shapes[name]
        if not is_valid:
            raise InvalidData(f"expected {name} to have {layout.compact_shapes[name]} parameters, got {found!s:.200}")
        if not np.isfinite([floats.min(), floats.max()]).all():
            raise InvalidData(f"expected finite weights in {name}, got an infinity or NaN")


def _prepare(
    layout: ModelLayout, name: str, tensor: Floats | QuantizedTensor, weight_format: WeightFormat
) -> Floats | QuantizedTensor:
    """Quantize a tensor if necessary. Copy its arrays only if they are not aligned and contiguous."""
    if not isinstance(tensor, QuantizedTensor):
        tensor = quantize_tensor(layout, name, tensor, weight_format)
    if isinstance(tensor, QuantizedTensor):
        return QuantizedTensor(np.ascontiguousarray(tensor.values), np.require(tensor.scale, requirements=["A", "C"]))
    return np.require(tensor, requirements=["A", "C"])


def _build_projection(layout: ModelLayout, name: str, blocks: Floats | QuantizedTensor) -> EventProjection:
    projection = layout.matrices[name]
    indices = {population: index for index, population in enumerate(layout.populations)}
    targets = indices | {STREAM: TO_STREAM, READOUT: TO_READOUT}
    return EventProjection(
        sources=tuple(indices[source] for source in projection.sources),
        target=targets[projection.target],
        size=layout.num_channels(projection.target),
        blocks=blocks,
    )


def _build_population(layout: ModelLayout, name: str, tensors: Mapping[str, Floats]) -> EventPopulation:
    population = layout.populations[name]
    slots = np.empty(population.size, np.uint16)
    slots[sample_permutation(population.size, seed=layout.shuffle_seed, name=name)] = np.arange(population.size)
    return EventPopulation(
        leak=sigmoid(tensors[f"{name}.leak_logit"]),
        threshold=tensors[f"{name}.threshold"],
        reads_stream=population.reads == STREAM,
        slots=slots,
        bursts=population.bursts,
        fast_weights=population.fast_weights,
    )


def _build_copy_head(tensors: Mapping[str, Floats]) -> EventCopyHead:
    """Precompute the copy head's constants from the `recall.*` tensors. `layers.copy_head` has the equations."""
    params = {
        name: tensors[f"recall.{name}"].astype(np.float64) for name in ("agreement", "decay_logit", "prior", "gain")
    }
    with np.errstate(over="ignore", under="ignore"):
        match_weights = np.exp(np.minimum(np.pad(params["agreement"], (1, 0)), MAX_MATCH_LOGIT)).astype(np.float32)
        decay = (sigmoid(params["decay_logit"]).astype(np.float64) ** np.arange(1, COPY_WINDOW + 1)).astype(np.float32)
        prior = np.exp(np.maximum(params["prior"], MIN_LOG_PRIOR)).astype(np.float32)
    return EventCopyHead(match_weights, decay, float(prior[0]), float(np.float32(COPY_GAIN_SCALE * params["gain"][0])))
