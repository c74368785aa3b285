"""Provide the C runtime with a file that holds exactly the given `ModelWeights`.

`inference.Runtime` first tries `find_runtime_file`, which reuses the memory-mapped file that the weights were read
from. Otherwise `build_runtime_file` copies them into a file in memory.

C reads a file's index, while Python reads its JSON header. A hostile file could describe a different model in each. A
file is therefore reused only if its index equals the one that Python computes.
"""

from __future__ import annotations

import io
import mmap
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.models.spiking.model.quantization import WeightFormat, get_stored_shapes, name_arrays, quantize_tensor
from spikemesh.models.spiking.model.runtime_index import INDEX_NAME, build_index, plan_compact_file
from spikemesh.models.spiking.model.weights import ModelWeights, check_stored_shapes, require_finite
from spikemesh.utils.files.capacity import require_memory
from spikemesh.utils.files.safetensors_header import HEADER_LENGTH


def find_runtime_file(weights: ModelWeights) -> mmap.mmap | None:
    """Return the file from which `read_model_file` mapped all of `weights`, or None unless its index is correct."""
    arrays = weights.arrays
    check_stored_shapes(arrays, get_stored_shapes(weights.config.layout, weights.weight_format))
    # The weights may have been converted or replaced since they were read. All must still be views of one file.
    file, *others = map(_find_mapping, arrays.values())
    if file is None or any(other is not file for other in others):
        return None
    (json_bytes,) = HEADER_LENGTH.unpack_from(file)
    start = HEADER_LENGTH.size + json_bytes
    if start % 8:  # The index is int64, and must be aligned.
        return None
    # Compute the index for the places where the arrays really are, and compare it with the one that C would read.
    start_address = np.frombuffer(file, np.uint8).ctypes.data + start
    offsets = {name: array.ctypes.data - start_address for name, array in arrays.items()}
    index = build_index(weights.config, weights.weight_format, offsets).tobytes()
    return file if file[start : start + len(index)] == index else None


def _find_mapping(array: npt.NDArray[Any]) -> mmap.mmap | None:
    """Return the read-only mapping of which `array` is a contiguous view, if any."""
    owner: object = array
    while isinstance(owner, np.ndarray):
        owner = owner.base
    if isinstance(owner, memoryview) and owner.readonly and array.flags.c_contiguous:
        return owner.obj if isinstance(owner.obj, mmap.mmap) else None
    return None


def build_runtime_file(weights: ModelWeights, weight_format: WeightFormat) -> bytes:
    """Build a file in memory, one tensor at a time. It has only what C reads, so its `shuffle_seed` is not set.

    Args:
        weights: A float model, or one that is already in `weight_format`.
        weight_format: The format of the file.

    Raises:
        InvalidData: If the tensors do not match the config, or are not finite.
        SpikemeshError: If the file would not fit in memory.
    """
    layout = weights.config.layout
    check_stored_shapes(weights.arrays, get_stored_shapes(layout, weights.weight_format))
    for name, array in weights.arrays.items():
        require_finite(name, array)
    file_layout, index = plan_compact_file(weights.config, weight_format)
    require_memory(file_layout.num_bytes, "running this model")

    file = io.BytesIO()  # Unlike a bytearray, it becomes `bytes` without a copy.
    file.seek(file_layout.num_bytes - 1)
    file.write(b"\0")
    file.seek(0)
    file.write(file_layout.header)
    file.seek(file_layout.offsets[INDEX_NAME])
    file.write(index.data)
    for name, tensor in weights.tensors.items():
        stored = quantize_tensor(layout, name, tensor, weight_format) if isinstance(tensor, np.ndarray) else tensor
        for key, array in name_arrays(name, stored).items():
            file.seek(file_layout.offsets[key])
            file.write(np.ascontiguousarray(array).data)
    return file.getvalue()
