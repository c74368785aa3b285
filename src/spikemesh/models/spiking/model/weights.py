"""A model's weights as NumPy arrays, with conversions between their forms. This module does not need torch.

A matrix is block-sparse, and has two forms. The compact form holds only its blocks, as [groups, inputs per group,
outputs per group]. Their positions follow from the shuffle of the inputs, which the config's `shuffle_seed` determines.
The dense form is the full matrix [outputs, inputs], with zeros outside the blocks. All other tensors are the same in
both forms.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from spikemesh.errors import CheckpointError, InvalidData
from spikemesh.models.spiking.model.config import ModelConfig
from spikemesh.models.spiking.model.layout import ModelLayout
from spikemesh.models.spiking.model.quantization import (
    SCALE_SUFFIX,
    QuantizedTensor,
    StoredShapes,
    WeightFormat,
    dequantize_tensor,
    name_arrays,
    quantize_tensor,
)
from spikemesh.utils.coordinates import iter_spans
from spikemesh.utils.files.capacity import require_memory

Floats = npt.NDArray[np.float32]
ModelTensors = Mapping[str, Floats | QuantizedTensor]

TILE_ELEMENTS = 1 << 20
"""The approximate size of the pieces that `DenseView.iter_tiles` yields."""
MAX_FLOAT = float(np.finfo(np.float32).max)


class ModelWeights(NamedTuple):
    """A model's config and tensors. The tensors may be read-only views of a memory-mapped file."""

    config: ModelConfig
    tensors: ModelTensors
    """All tensors by name, compact and possibly quantized."""

    @classmethod
    def from_dense(cls, config: ModelConfig, tensors: Mapping[str, npt.NDArray[Any]]) -> ModelWeights:
        """Convert untrusted dense tensors to the compact form, without losing a weight.

        A merge of models with different shuffles has weights outside the blocks of its config. Such a model gets the
        density 1, at which each matrix is a single block.

        Raises:
            InvalidData: If the tensors do not match `config`.
        """
        shapes = config.layout.tensor_shapes
        check_stored_shapes(tensors, {name: (np.dtype(np.float32), shape) for name, shape in shapes.items()})
        compact = {}
        for name, dense in tensors.items():
            require_finite(name, dense)
            values = compact_tensor(config.layout, name, dense)
            if values is None:
                return cls.from_dense(ModelConfig.from_dict({**config.to_dict(), "density": 1.0}), tensors)
            compact[name] = values
        return cls(config, compact)

    @classmethod
    def from_flat(cls, config: ModelConfig, theta: Floats) -> ModelWeights:
        """Split a flat parameter vector into tensors, without copying it."""
        spans = iter_spans(config.layout.tensor_specs())
        return cls(config, {spec.name: theta[span].reshape(spec.shape) for spec, span in spans})

    @property
    def weight_format(self) -> WeightFormat:
        """How the tensors are quantized. In `int4`, some tensors have 8 bits."""
        dtypes = {t.values.dtype for t in self.tensors.values() if isinstance(t, QuantizedTensor)}
        if not dtypes:
            return "float"
        return "int4" if np.dtype(np.uint8) in dtypes else "int8"  # Only packed 4-bit integers are stored as uint8.

    @property
    def arrays(self) -> dict[str, npt.NDArray[Any]]:
        """The tensors as a compact file stores them, with separate keys for their scales."""
        return {key: array for name, tensor in self.tensors.items() for key, array in name_arrays(name, tensor).items()}

    def get_floats(self, name: str) -> Floats:
        """Return one tensor in float32, dequantizing it if necessary."""
        return dequantize_tensor(self.config.layout, name, self.tensors[name])

    def to_dense(self) -> dict[str, Floats]:
        """Return all tensors in their dense form. Raise `SpikemeshError` if they would not fit in memory."""
        layout = self.config.layout
        require_memory(4 * layout.num_weights, "the dense form of this model")
        views = {name: DenseView(layout, name, self.get_floats(name)) for name in self.tensors}
        return {name: view.get_rows(0, view.shape[0]) for name, view in views.items()}

    def check_quantizable(self, weight_format: WeightFormat) -> None:
        """Raise `CheckpointError` if quantizing to `weight_format` would round the weights a second time."""
        if self.weight_format != "float" and weight_format not in ("float", self.weight_format):
            raise CheckpointError(
                f"the model is already quantized to {self.weight_format}. Use it as it is, or quantize the float32 "
                f"model to {weight_format}. If you have none, exporting this model without quantizing gives one."
            )

    def quantize(self, weight_format: WeightFormat) -> ModelWeights:
        """Convert to `weight_format`, where "float" dequantizes.

        Raises:
            CheckpointError: If the model is already quantized to the other format.
        """
        if weight_format == self.weight_format:
            return self
        self.check_quantizable(weight_format)
        layout = self.config.layout
        tensors = {name: quantize_tensor(layout, name, self.get_floats(name), weight_format) for name in self.tensors}
        return ModelWeights(self.config, tensors)


class DenseView:
    """Produces any rows of a tensor's dense form on demand, so that the whole matrix is never in memory.

    Args:
        values: The compact form of the tensor `name`.
    """

    def __init__(self, layout: ModelLayout, name: str, values: Floats) -> None:
        self.shape = layout.tensor_shapes[name]
        self._values = values
        matrix = layout.matrices.get(name)
        self._blocks = None if matrix is None else layout.get_block_indices(matrix)

    def get_rows(self, start: int, stop: int) -> Floats:
        """Return `dense[start:stop]`."""
        if self._blocks is None:
            return self._values[start:stop]
        groups, positions = np.divmod(np.arange(start, stop), self._blocks.rows.shape[1])
        rows = np.zeros((stop - start, self.shape[1]), np.float32)
        np.put_along_axis(rows, self._blocks.columns[groups], self._values[groups, :, positions], axis=1)
        return rows

    def iter_tiles(self) -> Iterator[Floats]:
        """Yield the dense form in pieces of consecutive rows."""
        num_rows = self.shape[0]
        step = max(1, TILE_ELEMENTS // math.prod(self.shape[1:]))
        for start in range(0, num_rows, step):
            yield self.get_rows(start, min(start + step, num_rows))


def compact_tensor(layout: ModelLayout, name: str, dense: Floats) -> Floats | None:
    """Return the compact form of the tensor `name`, or None if `dense` has a nonzero weight outside the blocks."""
    if name not in layout.matrices:
        return dense
    rows, columns = layout.get_block_indices(layout.matrices[name])
    values: Floats = np.ascontiguousarray(dense[rows[:, None, :], columns[:, :, None]])
    return values if np.count_nonzero(values) == np.count_nonzero(dense) else None


def check_stored_shapes(arrays: Mapping[str, npt.NDArray[Any]], stored: StoredShapes) -> None:
    """Raise `InvalidData` unless `arrays` have exactly the names, dtypes and shapes in `stored`."""
    found = {name: (array.dtype, array.shape) for name, array in arrays.items()}
    for name in sorted(stored.keys() | found.keys()):
        if stored.get(name) != found.get(name):
            expected = _describe_array(stored, name)
            raise InvalidData(f"expected {expected} under {name[:100]!r}, got {_describe_array(found, name):.100}")


def _describe_array(shapes: StoredShapes, name: str) -> str:
    if name not in shapes:
        return "no tensor"
    dtype, shape = shapes[name]
    return f"{dtype} {[*shape]}"


def require_finite(name: str, array: npt.NDArray[Any]) -> None:
    """Raise `InvalidData` if the array that a file stores under `name` would give an infinite or NaN weight."""
    limit = MAX_FLOAT / 128 if name.endswith(SCALE_SUFFIX) else MAX_FLOAT  # A scale is multiplied by up to 128.
    if array.dtype == np.float32 and not (-limit <= array.min() and array.max() <= limit):
        raise InvalidData(f"expected finite weights in {name}, got an infinity or NaN")
