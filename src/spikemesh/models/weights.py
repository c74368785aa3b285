"""A model's weights as NumPy arrays, with conversions between their forms. This module does not need torch.

A sparse matrix has two forms. The *compact* form holds only the trainable parameters, in the shape that
`Graph.compact_shapes` gives. Their positions follow from the config's `mask_seed`. The *dense* form is the full matrix
[outputs, inputs], with zeros where there is no synapse.

A model is *unstructured* if it has synapses at other positions than its config gives, as a merge of models with
different masks does. Such a model has no compact form.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from spikemesh.coordinates import MASK_PREFIX
from spikemesh.errors import CheckpointError, InvalidData
from spikemesh.files.capacity import require_memory
from spikemesh.kernels import sample_columns
from spikemesh.models.config import ModelConfig
from spikemesh.models.graph import Graph
from spikemesh.models.quantization import QuantizedTensor, WeightFormat, dequantize_tensor, quantize_tensor
from spikemesh.snn.connectivity import group_by_fan_in, make_balanced_mask

Floats = npt.NDArray[np.float32]
ModelTensors = Mapping[str, Floats | QuantizedTensor]

TILE_ELEMENTS = 1 << 20
"""The approximate size of the pieces that `DenseView.iter_tiles` yields."""


class ModelWeights(NamedTuple):
    """A model's config and tensors. The tensors may be read-only views of a memory-mapped file."""

    config: ModelConfig
    tensors: ModelTensors
    """All tensors by name. They are compact and possibly quantized, or dense if the model is unstructured."""

    @classmethod
    def from_dense(cls, config: ModelConfig, tensors: Mapping[str, npt.NDArray[Any]]) -> ModelWeights:
        """Convert untrusted dense tensors to the compact form, unless the model is unstructured.

        Raises:
            InvalidData: If the tensors do not match `config`.
        """
        config.graph.validate_tensors(tensors)
        compact = {}
        for name, dense in tensors.items():
            if (values := compact_tensor(config.graph, name, dense)) is None:
                return cls(config.replace(block_sparse=False) if config.graph.is_block_sparse else config, tensors)
            compact[name] = values
        return cls(config, compact)

    @classmethod
    def from_flat(
        cls, config: ModelConfig, theta: Floats, masks: Mapping[str, npt.NDArray[Any]] | None = None
    ) -> ModelWeights:
        """Split a flat parameter vector into tensors, without copying it.

        Args:
            masks: A run's packed masks, as "mask.<name>". If they are not those of `mask_seed`, the model is
                unstructured. None stands for the masks of `mask_seed`.

        Raises:
            InvalidData: If a mask has the wrong number of synapses.
        """
        graph, specs = config.graph, config.graph.tensor_specs()
        parts = np.split(theta, np.cumsum([spec.num_coordinates for spec in specs])[:-1])
        tensors = {s.name: part.reshape(graph.compact_shapes[s.name]) for s, part in zip(specs, parts, strict=True)}
        stored = {} if masks is None else {name: masks[MASK_PREFIX + name] for name in graph.fan_ins}
        if all(np.array_equal(bits, np.packbits(make_seed_mask(graph, name))) for name, bits in stored.items()):
            return cls(config, tensors)
        dense = cls(config, tensors).to_dense()
        for name, bits in stored.items():
            mask = np.unpackbits(bits, count=dense[name].size).view(np.bool_).reshape(dense[name].shape)
            if np.count_nonzero(mask) != len(tensors[name]):
                raise InvalidData(f"expected {len(tensors[name])} synapses in the mask of {name}, got {mask.sum()}")
            dense[name][:] = 0
            dense[name][mask] = tensors[name]
        return cls.from_dense(config, dense)

    @property
    def is_compact(self) -> bool:
        """False if the model is unstructured."""
        shapes = self.config.graph.compact_shapes
        return all(isinstance(t, QuantizedTensor) or t.shape == shapes[name] for name, t in self.tensors.items())

    @property
    def weight_format(self) -> WeightFormat:
        """How the tensors are quantized. In `int4`, some tensors have 8 bits."""
        dtypes = {t.values.dtype for t in self.tensors.values() if isinstance(t, QuantizedTensor)}
        return "int4" if np.dtype(np.uint8) in dtypes else "int8" if dtypes else "float"

    @property
    def num_parameters(self) -> int:
        """The number of trainable parameters. In an unstructured model, each nonzero weight is a synapse."""
        graph = self.config.graph
        if self.is_compact:
            return graph.num_parameters
        arrays = ((name, self.get_floats(name)) for name in self.tensors)
        return sum(int(np.count_nonzero(array)) if name in graph.fan_ins else array.size for name, array in arrays)

    def get_floats(self, name: str) -> Floats:
        """Return one tensor in float32, dequantizing it if necessary."""
        return dequantize_tensor(self.config.graph, name, self.tensors[name])

    def get_mask(self, name: str) -> npt.NDArray[np.bool_]:
        """Return the mask [outputs, inputs] of a masked tensor."""
        return make_seed_mask(self.config.graph, name) if self.is_compact else self.get_floats(name) != 0

    def to_dense(self) -> dict[str, Floats]:
        """Return all tensors in their dense form. Raise `SpikemeshError` if they would not fit in memory."""
        graph = self.config.graph
        require_memory(4 * graph.num_weights * self.is_compact, "the dense form of this model")
        return {name: expand_tensor(graph, name, self.get_floats(name)) for name in self.tensors}

    def check_quantizable(self, weight_format: WeightFormat) -> None:
        """Raise `CheckpointError` if quantizing to `weight_format` would round the weights a second time."""
        if len({weight_format, self.weight_format} - {"float"}) > 1:
            raise CheckpointError(
                f"the model is already quantized to {self.weight_format}. Use it as it is, or quantize the float32 "
                f"model to {weight_format}."
            )

    def quantize(self, weight_format: WeightFormat) -> ModelWeights:
        """Convert to `weight_format`, where "float" dequantizes.

        Raises:
            CheckpointError: If the model is unstructured, or is already quantized to the other format.
        """
        if weight_format == self.weight_format:
            return self
        self.check_quantizable(weight_format)
        if not self.is_compact:
            raise CheckpointError("a model that was merged from models with different masks cannot be saved quantized.")
        graph = self.config.graph
        tensors = {name: quantize_tensor(graph, name, self.get_floats(name), weight_format) for name in self.tensors}
        return ModelWeights(self.config, tensors)


class DenseView:
    """Produces any rows of a tensor's dense form on demand, so that the whole matrix is never in memory.

    Args:
        values: The tensor `name` in either form.
    """

    def __init__(self, graph: Graph, name: str, values: Floats) -> None:
        self.shape = graph.tensor_shapes[name]
        self._graph, self._name, self._values = graph, name, values
        if values.ndim == 3:
            rows, self._columns = graph.get_block_indices(graph.projections[name])
            self._groups, self._positions = np.divmod(rows.reshape(-1).argsort(), rows.shape[1])

    def get_rows(self, start: int, stop: int) -> Floats:
        """Return `dense[start:stop]`."""
        if self._values.shape == self.shape:
            return self._values[start:stop]
        rows = np.zeros((stop - start, self.shape[1]), np.float32)
        if self._values.ndim == 3:
            groups = self._groups[start:stop]
            np.put_along_axis(rows, self._columns[groups], self._values[groups, :, self._positions[start:stop]], axis=1)
            return rows
        fan_ins, seed = self._graph.fan_ins[self._name], self._graph.mask_seed
        offset = int(fan_ins[:start].sum())
        for group, fan_in in group_by_fan_in(fan_ins, range(start, stop)):
            columns = sample_columns(seed, self._name, group, num_columns=self.shape[1], fan_in=fan_in)
            synapses = self._values[offset : (offset := offset + columns.size)].reshape(columns.shape)
            np.put_along_axis(rows[group.start - start : group.stop - start], columns, synapses, axis=1)
        return rows

    def iter_tiles(self) -> Iterator[Floats]:
        """Yield the dense form in pieces of consecutive rows."""
        num_rows, step = self.shape[0], max(1, TILE_ELEMENTS // math.prod(self.shape[1:]))
        return (self.get_rows(start, min(start + step, num_rows)) for start in range(0, num_rows, step))


def expand_tensor(graph: Graph, name: str, values: Floats) -> Floats:
    """Convert the tensor `name` from its compact form to its dense form.

    Raises:
        SpikemeshError: If the result would not fit in memory. A small file can describe a huge matrix.
    """
    shape = graph.tensor_shapes[name]
    if values.shape == shape:
        return values
    require_memory(4 * math.prod(shape), f"the dense form of {name}")
    return DenseView(graph, name, values).get_rows(0, shape[0])


def compact_tensor(graph: Graph, name: str, dense: Floats) -> Floats | None:
    """Invert `expand_tensor`. Return None if `dense` has a nonzero weight where the graph has no synapse."""
    if dense.shape == graph.compact_shapes[name]:
        return dense
    if name in graph.fan_ins:
        values: Floats = dense[make_seed_mask(graph, name)]
    else:
        rows, columns = graph.get_block_indices(graph.projections[name])
        values = np.ascontiguousarray(dense[rows[:, None, :], columns[:, :, None]])
    return values if np.count_nonzero(values) == np.count_nonzero(dense) else None


def make_seed_mask(graph: Graph, name: str) -> npt.NDArray[np.bool_]:
    """Sample the mask [outputs, inputs] that `graph.mask_seed` gives the masked tensor `name`."""
    rows, columns = graph.tensor_shapes[name]
    return make_balanced_mask(rows, columns, graph.fan_ins[name], seed=graph.mask_seed, name=name)
