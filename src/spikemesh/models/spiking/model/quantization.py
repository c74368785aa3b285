"""Which tensors of a model are quantized, and how. Model files and the runtime share these rules.

| tensor                                         | `int8` | `int4` | one scale per |
|------------------------------------------------|--------|--------|---------------|
| the matrices of a block                        | 8 bits | 4 bits | output        |
| `head.w_out`                                   | 8 bits | 8 bits | output        |
| the embedding [tokens, width]                  | 8 bits | 8 bits | row           |

All other tensors are small and stay float32. The functions do not need torch. They take a block-sparse matrix in its
compact form [groups, inputs per group, outputs per group], whose scales are [groups, outputs per group]. Two 4-bit
values share a byte along the last axis.
"""

from __future__ import annotations

from typing import Any, Literal, get_args

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.spiking.quantization import QuantizedTensor, WeightDType, quantize_blocks, quantize_rows
from spikemesh.models.spiking.model.layout import EMBEDDING, ModelLayout, Role

__all__ = [
    "SCALE_SUFFIX",
    "QuantizedTensor",
    "StoredShapes",
    "WeightFormat",
    "dequantize_tensor",
    "get_stored_shapes",
    "get_weight_dtype",
    "name_arrays",
    "quantize_tensor",
]

Floats = npt.NDArray[np.float32]
WeightFormat = Literal["float", "int8", "int4"]
StoredShapes = dict[str, tuple[np.dtype[Any], tuple[int, ...]]]

SCALE_SUFFIX = ".scale"
"""A model file stores the scales of the quantized tensor `NAME` under the key `NAME.scale`."""


def get_weight_dtype(layout: ModelLayout, name: str, weight_format: WeightFormat) -> WeightDType:
    """Return the type in which `weight_format` stores the tensor `name`.

    Raises:
        ValueError: `weight_format` is unknown.
    """
    if weight_format not in get_args(WeightFormat):
        raise ValueError(f"the weight format must be one of {', '.join(get_args(WeightFormat))}, got {weight_format!r}")
    dtype = WeightDType[weight_format.upper()]
    if name == EMBEDDING:  # The types are ordered from FLOAT to INT4, so `min` keeps at least 8 bits.
        return min(dtype, WeightDType.INT8)
    matrix = layout.matrices.get(name)
    if matrix is None:
        return WeightDType.FLOAT
    # The output layer is a small part of a large model, and its rounding errors directly reach the logits.
    return min(dtype, WeightDType.INT8) if matrix.role is Role.HEAD else dtype


def quantize_tensor(
    layout: ModelLayout, name: str, values: Floats, weight_format: WeightFormat
) -> Floats | QuantizedTensor:
    """Quantize the finite, compact tensor `name`. Return `values` itself if `weight_format` keeps it in float32."""
    dtype = get_weight_dtype(layout, name, weight_format)
    if dtype is WeightDType.FLOAT:
        return values
    if name in layout.matrices:
        return quantize_blocks(values, dtype)
    return quantize_rows(values)


def dequantize_tensor(layout: ModelLayout, name: str, tensor: Floats | QuantizedTensor) -> Floats:
    """Return the tensor `name` as a compact float32 array. An array is returned unchanged."""
    if not isinstance(tensor, QuantizedTensor):
        return tensor
    values: Floats = tensor.unpack(layout.compact_shapes[name][-1]) * tensor.scale[:, None]
    return values


def name_arrays(name: str, tensor: Floats | QuantizedTensor) -> dict[str, npt.NDArray[Any]]:
    """Return the arrays in which a compact model file stores the tensor `name`, by key."""
    if isinstance(tensor, QuantizedTensor):
        return {name: tensor.values, name + SCALE_SUFFIX: tensor.scale}
    return {name: tensor}


def get_stored_shapes(layout: ModelLayout, weight_format: WeightFormat) -> StoredShapes:
    """Return the dtype and shape of the weights in a compact model file, by key (`NAME` or `NAME.scale`)."""
    stored: StoredShapes = {}
    for name, shape in layout.compact_shapes.items():
        dtype = get_weight_dtype(layout, name, weight_format)
        if dtype is WeightDType.FLOAT:
            stored[name] = np.dtype(np.float32), shape
            continue
        packed_shape = *shape[:-1], (shape[-1] + 1) // 2
        stored[name] = (np.dtype(np.uint8), packed_shape) if dtype is WeightDType.INT4 else (np.dtype(np.int8), shape)
        scale_shape = (shape[0], shape[2]) if len(shape) == 3 else shape[:1]
        stored[name + SCALE_SUFFIX] = np.dtype(np.float32), scale_shape
    return stored
