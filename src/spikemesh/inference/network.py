"""Convert a model's tensors, in any of their forms, to the network that the event kernels run.

`models.weights` describes the *dense* and *compact* forms of a tensor, and `models.quantization` the quantized form.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.errors import InvalidData
from spikemesh.kernels import sample_columns
from spikemesh.kernels.spiking.event_network import (
    TO_READOUT,
    TO_STREAM,
    EventCopyHead,
    EventMatrix,
    EventNetwork,
    EventNgrams,
    EventPopulation,
    SparseRows,
    build_event_network,
)
from spikemesh.kernels.spiking.quantization import QuantizedTensor, WeightDType, quantize_rows
from spikemesh.models.graph import READOUT, STREAM, VOCAB_SIZE, Graph, sigmoid
from spikemesh.models.quantization import (
    SCALE_SUFFIX,
    WeightFormat,
    dequantize_tensor,
    get_stored_shapes,
    get_weight_dtype,
    quantize_tensor,
)
from spikemesh.models.weights import compact_tensor, expand_tensor
from spikemesh.snn.connectivity import (
    COPY_GAIN_SCALE,
    COPY_WINDOW,
    MAX_MATCH_LOGIT,
    MIN_LOG_PRIOR,
    group_by_fan_in,
    sample_permutation,
)

Floats = npt.NDArray[np.float32]
Tensor = npt.NDArray[Any] | QuantizedTensor
Tensors = Mapping[str, Tensor]


def build_network(graph: Graph, tensors: Tensors, weight_format: WeightFormat) -> EventNetwork:
    """Build a push-mode network, quantizing float tensors to `weight_format`. `EventEngine` describes the arguments."""
    _validate_tensors(graph, tensors)
    projections = {name: tensors[name] for name in graph.projections}
    if weight_format == "float" and not all(isinstance(t, QuantizedTensor) for t in projections.values()):
        # The kernels sum either floats or integers.
        projections = {name: dequantize_tensor(graph, name, tensor) for name, tensor in projections.items()}
    blocks = _find_blocks(graph, projections)
    index = {name: i for i, name in enumerate(graph.populations)}
    matrices = [
        EventMatrix(
            tuple(index[source] for source in projection.sources),
            (index | {STREAM: TO_STREAM, READOUT: TO_READOUT})[projection.target],
            graph.shape(projection)[0],
            _prepare(graph, name, blocks[name], weight_format)
            if blocks
            else _to_sparse_rows(graph, name, projections[name], weight_format),
        )
        for name, projection in graph.projections.items()
    ]
    tables = {table.name: _prepare(graph, table.name, tensors[table.name], weight_format) for table in graph.ngrams}
    small = {name: np.array(t, order="C") for name, t in tensors.items() if name not in {*projections, *tables}}
    return build_event_network(
        [_build_population(graph, name, small, is_shuffled=bool(blocks)) for name in graph.populations],
        matrices,
        embedding=expand_tensor(graph, graph.embedding_name, small[graph.embedding_name]),
        delay_mix=small["delay_mix"],
        readout_leak=sigmoid(small["readout.leak_logit"]) if graph.readout_beta else np.zeros(VOCAB_SIZE, np.float32),
        bias=small["readout.bias"],
        ngrams=[EventNgrams(table.order, table.first_channel, tables[table.name]) for table in graph.ngrams],
        copy_head=None if graph.copy_head is None else _build_copy_head(small),
    )


def _validate_tensors(graph: Graph, tensors: Tensors) -> None:
    """Raise `InvalidData` unless each of the graph's tensors is present in one of its forms, and is finite."""
    if differing := sorted(tensors.keys() ^ graph.tensor_shapes.keys()):
        raise InvalidData(f"these tensors are missing or not part of the model: {', '.join(differing):.500}")
    layouts = [get_stored_shapes(graph, weight_format) for weight_format in ("int8", "int4")]
    for name, tensor in tensors.items():
        found: object
        if isinstance(tensor, QuantizedTensor):
            floats, found = tensor.scale, [(array.dtype, array.shape) for array in (tensor.values, tensor.scale)]
            is_valid = any(found == [layout[name], layout.get(name + SCALE_SUFFIX)] for layout in layouts)
        else:
            floats, found = tensor, (tensor.dtype, tensor.shape)
            shapes = graph.tensor_shapes[name], graph.compact_shapes[name]
            is_valid = tensor.dtype == np.float32 and tensor.shape in shapes
        if not is_valid:
            raise InvalidData(f"expected {name} to have {graph.compact_shapes[name]} parameters, got {found!s:.200}")
        if not np.isfinite([floats.min(), floats.max()]).all():
            raise InvalidData(f"expected finite weights in {name}, got an infinity or NaN")


def _find_blocks(graph: Graph, projections: Tensors) -> Tensors:
    """Return the blocks of all projections. Return none if the graph has masks, or a weight lies outside the blocks."""
    if not graph.is_block_sparse:
        return {}
    blocks: dict[str, Tensor] = {}
    for name, tensor in projections.items():
        compact = tensor if isinstance(tensor, QuantizedTensor) else compact_tensor(graph, name, tensor)
        if compact is None:
            return {}
        blocks[name] = compact
    return blocks


def _prepare(graph: Graph, name: str, tensor: Tensor, weight_format: WeightFormat) -> Tensor:
    """Quantize a compact tensor if necessary. Copy its arrays only if they are not aligned and contiguous."""
    if not isinstance(tensor, QuantizedTensor):
        tensor = quantize_tensor(graph, name, tensor, weight_format)
    if isinstance(tensor, QuantizedTensor):
        return QuantizedTensor(np.ascontiguousarray(tensor.values), np.require(tensor.scale, requirements=["A", "C"]))
    return np.require(tensor, requirements=["A", "C"])


def _to_sparse_rows(graph: Graph, name: str, tensor: Tensor, weight_format: WeightFormat) -> SparseRows:
    """Convert a projection to sparse rows. A dense matrix can have nonzero weights anywhere."""
    outputs, inputs = shape = graph.tensor_shapes[name]
    if name in graph.fan_ins and (isinstance(tensor, QuantizedTensor) or tensor.shape != shape):
        columns = [
            sample_columns(graph.mask_seed, name, rows, num_columns=inputs, fan_in=fan_in).reshape(-1)
            for rows, fan_in in group_by_fan_in(graph.fan_ins[name], range(outputs))
        ]
        return SparseRows(graph.fan_ins[name], np.concatenate(columns), _prepare(graph, name, tensor, weight_format))
    rows = SparseRows.from_dense(expand_tensor(graph, name, dequantize_tensor(graph, name, tensor)))
    dtype = get_weight_dtype(graph, name, weight_format)
    if dtype is WeightDType.FLOAT or isinstance(rows.weights, QuantizedTensor):
        return rows
    return replace(rows, weights=quantize_rows(rows.weights, rows.counts, dtype))


def _build_population(graph: Graph, name: str, tensors: Mapping[str, Floats], *, is_shuffled: bool) -> EventPopulation:
    population, slots = graph.populations[name], None
    if is_shuffled:
        slots = np.empty(population.size, np.uint16)
        slots[sample_permutation(population.size, seed=graph.mask_seed, name=name)] = np.arange(population.size)
    return EventPopulation(
        sigmoid(tensors[f"{name}.leak_logit"]),
        tensors[f"{name}.threshold"],
        population.reads == STREAM,
        population.num_axon_delays,
        population.bursts,
        population.fast_weights,
        slots,
    )


def _build_copy_head(tensors: Mapping[str, Floats]) -> EventCopyHead:
    """Precompute the copy head's constants from the `recall.*` tensors. `snn.copy_head` has the equations."""
    params = {
        name: tensors[f"recall.{name}"].astype(np.float64) for name in ("agreement", "decay_logit", "prior", "gain")
    }
    with np.errstate(over="ignore", under="ignore"):
        match_weights = np.exp(np.minimum(np.pad(params["agreement"], (1, 0)), MAX_MATCH_LOGIT)).astype(np.float32)
        decay = (sigmoid(params["decay_logit"]).astype(np.float64) ** np.arange(1, COPY_WINDOW + 1)).astype(np.float32)
        prior = np.exp(np.maximum(params["prior"], MIN_LOG_PRIOR)).astype(np.float32)
    return EventCopyHead(match_weights, decay, float(prior[0]), float(np.float32(COPY_GAIN_SCALE * params["gain"][0])))
