"""Convert a model's tensors to the network that the event kernels run."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import numpy.typing as npt

from spikemesh.errors import InvalidData
from spikemesh.kernels.spiking.event_network import (
    EventBlock,
    EventCopyHead,
    EventInput,
    EventNetwork,
    EventNgrams,
    EventPopulation,
    Weights,
)
from spikemesh.kernels.spiking.quantization import QuantizedTensor
from spikemesh.lm.layers.connectivity import COPY_GAIN_SCALE, COPY_WINDOW, MAX_MATCH_LOGIT, MIN_LOG_PRIOR, NORM_EPSILON
from spikemesh.lm.model.config import ModelConfig
from spikemesh.lm.model.layout import EMBEDDING, ModelLayout, sigmoid
from spikemesh.lm.model.quantization import (
    SCALE_SUFFIX,
    WeightFormat,
    dequantize_tensor,
    get_stored_shapes,
    quantize_tensor,
)
from spikemesh.lm.model.weights import ModelTensors

Floats = npt.NDArray[np.float32]


def build_network(config: ModelConfig, tensors: ModelTensors, weight_format: WeightFormat) -> EventNetwork:
    """Build the network, quantizing float tensors to `weight_format`. `EventEngine` describes the arguments."""
    layout = config.layout
    _validate_tensors(layout, tensors)
    large_names = {*layout.matrices, *layout.table_names}
    large = {name: _prepare(layout, name, tensors[name], weight_format) for name in large_names}
    small = {name: np.array(tensor, order="C") for name, tensor in tensors.items() if name not in large_names}
    return EventNetwork(
        embedding=dequantize_tensor(layout, EMBEDDING, large[EMBEDDING]),
        ngrams=tuple(EventNgrams(table.order, table.first_channel, large[table.name]) for table in config.tables),
        blocks=tuple(_build_block(layout, f"blocks.{index}", small, large) for index in range(config.num_layers)),
        head_input=_build_input(layout, "head", "head.w_out.weight", small),
        w_head=large["head.w_out.weight"],
        copy_head=_build_copy_head(small) if config.copy_length else None,
        max_event=config.max_event,
        gate=config.gate,
        norm_epsilon=NORM_EPSILON if config.norm else None,
    )


def _validate_tensors(layout: ModelLayout, tensors: ModelTensors) -> None:
    """Raise `InvalidData` unless each of the layout's tensors is present, has the right shape and is finite."""
    if differing := sorted(tensors.keys() ^ layout.tensor_shapes.keys()):
        raise InvalidData(f"these tensors are missing or not part of the model: {', '.join(differing):.500}")
    formats = [get_stored_shapes(layout, weight_format) for weight_format in ("int8", "int4")]
    for name, tensor in tensors.items():
        found: object
        if isinstance(tensor, QuantizedTensor):
            floats = tensor.scale
            found = [(array.dtype, array.shape) for array in (tensor.values, tensor.scale)]
            is_valid = any(found == [shapes[name], shapes.get(name + SCALE_SUFFIX)] for shapes in formats)
        else:
            floats = tensor
            found = (tensor.dtype, tensor.shape)
            is_valid = tensor.dtype == np.float32 and tensor.shape == layout.compact_shapes[name]
        if not is_valid:
            raise InvalidData(f"expected {name} to have {layout.compact_shapes[name]} parameters, got {found!s:.200}")
        if not np.isfinite([floats.min(), floats.max()]).all():
            raise InvalidData(f"expected finite weights in {name}, got an infinity or NaN")


def _prepare(layout: ModelLayout, name: str, tensor: Weights, weight_format: WeightFormat) -> Weights:
    """Quantize a tensor if necessary. Copy its arrays only if they are not aligned and contiguous."""
    if not isinstance(tensor, QuantizedTensor):
        tensor = quantize_tensor(layout, name, tensor, weight_format)
    if isinstance(tensor, QuantizedTensor):
        return QuantizedTensor(np.ascontiguousarray(tensor.values), np.require(tensor.scale, requirements=["A", "C"]))
    return np.require(tensor, requirements=["A", "C"])


def _build_block(
    layout: ModelLayout, name: str, small: Mapping[str, Floats], large: Mapping[str, Weights]
) -> EventBlock:
    return EventBlock(
        input=_build_input(layout, name, f"{name}.w_in.weight", small),
        w_in=large[f"{name}.w_in.weight"],
        w_memory=large.get(f"{name}.w_memory.weight"),
        hidden=_build_source(layout, f"{name}.w_out.weight", small),
        w_out=large[f"{name}.w_out.weight"],
    )


def _build_input(layout: ModelLayout, layer: str, matrix_name: str, tensors: Mapping[str, Floats]) -> EventInput:
    taps = np.ascontiguousarray(tensors[f"{layer}.conv.weight"].T)
    return EventInput(taps, _build_source(layout, matrix_name, tensors))


def _build_source(layout: ModelLayout, matrix_name: str, tensors: Mapping[str, Floats]) -> EventPopulation:
    """Build the population whose events a matrix multiplies."""
    matrix = layout.matrices[matrix_name]
    return EventPopulation(
        leak=sigmoid(tensors[f"{matrix.source}.leak_logit"]),
        threshold=tensors[f"{matrix.source}.threshold"],
        permutation=layout.get_permutation(matrix).astype(np.int32),
    )


def _build_copy_head(tensors: Mapping[str, Floats]) -> EventCopyHead:
    """Precompute the copy head's constants from the `copy_head.*` tensors. `layers.copy_head` has the equations."""
    names = "match_logit", "decay_logit", "prior", "gain"
    params = {name: tensors[f"copy_head.{name}"].astype(np.float64) for name in names}
    with np.errstate(over="ignore", under="ignore"):
        match_weights = np.exp(np.minimum(np.pad(params["match_logit"], (1, 0)), MAX_MATCH_LOGIT)).astype(np.float32)
        decay = (sigmoid(params["decay_logit"]).astype(np.float64) ** np.arange(1, COPY_WINDOW + 1)).astype(np.float32)
        prior = np.exp(np.maximum(params["prior"], MIN_LOG_PRIOR)).astype(np.float32)
    return EventCopyHead(match_weights, decay, float(prior[0]), float(np.float32(COPY_GAIN_SCALE * params["gain"][0])))
