"""Read and write model files without torch. docs/design/model-file.md specifies the format.

A model file is a safetensors file with the config in its metadata. The model's matrices are block-sparse. A *compact*
file holds only their nonzero blocks, possibly quantized, and the `shuffle_seed` that says where the blocks lie. It also
has an *index*, a tensor of settings and offsets from which the C runtime loads it. A *dense* file holds full matrices.
"""

from __future__ import annotations

import errno
import mmap
import os
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, cast, get_args

import numpy as np
import numpy.typing as npt

from spikemesh.errors import CheckpointError, InvalidData, UnsupportedFormat, advise_upgrade
from spikemesh.models.spiking.model.config import ModelConfig
from spikemesh.models.spiking.model.hf_folder import (
    MODEL_TYPE,
    parse_exported_tensors,
    read_exported_config,
    read_model_type,
)
from spikemesh.models.spiking.model.metadata import MODEL_KEY, build_model_metadata, parse_model_metadata
from spikemesh.models.spiking.model.quantization import SCALE_SUFFIX, QuantizedTensor, WeightFormat, get_stored_shapes
from spikemesh.models.spiking.model.runtime_index import INDEX_NAME, plan_compact_file
from spikemesh.models.spiking.model.weights import DenseView, Floats, ModelWeights, check_stored_shapes, require_finite
from spikemesh.swarm.codec import LazyTensor, TensorFileLayout, iter_tensor_file_parts, read_metadata, view_weights
from spikemesh.utils.files.atomic import discard, make_folder, replace_path, write_temp_file
from spikemesh.utils.files.capacity import check_space
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.files.safetensors_header import SHUFFLE_SEED_NAME, WEIGHT_FORMAT_KEY
from spikemesh.utils.system.files import open_reader, sync_path

MODEL_FILE_NAME = "model.safetensors"
"""The name of the model file in a folder."""


def read_model_file(path: Path) -> ModelWeights:
    """Memory-map and validate a model file, or the file `model.safetensors` in a folder.

    That folder may be an export for transformers, which has its config in other files.

    A dense file is converted to the compact form. The result stays valid if the file is deleted or replaced by
    renaming, but not if another program rewrites it in place.

    Raises:
        CheckpointError: If there is no such file.
        InvalidData: If the file does not contain a spikemesh model.
    """
    file_path = path / MODEL_FILE_NAME if path.is_dir() else path
    if not file_path.is_file():
        raise CheckpointError(
            f"there is no model file at {file_path}.",
            hint="If this is a run's folder, save its model first with `spikemesh export FOLDER`.",
        )
    try:
        return _map_model(file_path)
    except InvalidData as error:
        problem = error.problem
        hint = error.hint
    # This has no cause, because that error's frames would keep the file mapped, which locks it on Windows.
    raise InvalidData(f"{file_path} does not contain a usable model: {problem}", hint=hint)


def _map_model(path: Path) -> ModelWeights:
    with os_errors("reading", path), open_reader(path) as file:
        data = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) if file.peek(1) else b"")
    arrays = view_weights(data)
    metadata = read_metadata(data)
    if MODEL_KEY not in metadata and read_model_type(path.parent) == MODEL_TYPE:
        return parse_exported_tensors(read_exported_config(path.parent), arrays)
    config = parse_model_metadata(metadata)
    if WEIGHT_FORMAT_KEY not in metadata:
        return ModelWeights.from_dense(config, arrays)
    return _parse_compact(config, arrays, metadata[WEIGHT_FORMAT_KEY])


def _parse_compact(config: ModelConfig, arrays: Mapping[str, npt.NDArray[Any]], weight_format: str) -> ModelWeights:
    """Validate the arrays of a compact file. The index may be stale or missing: `runtime_file` checks it on use."""
    if weight_format not in get_args(WeightFormat):
        raise UnsupportedFormat(f"unknown weight format {weight_format[:40]!r}.", hint=advise_upgrade())
    layout = config.layout
    stored = get_stored_shapes(layout, cast("WeightFormat", weight_format))
    stored[SHUFFLE_SEED_NAME] = np.dtype(np.int64), ()
    check_stored_shapes({name: array for name, array in arrays.items() if name != INDEX_NAME}, stored)
    if (seed := int(arrays[SHUFFLE_SEED_NAME])) != layout.shuffle_seed:
        raise InvalidData(f"the tensors are for shuffle_seed {seed}, but the config has {layout.shuffle_seed}")
    for name in stored:
        require_finite(name, arrays[name])
    tensors: dict[str, Floats | QuantizedTensor] = {}
    for name in layout.compact_shapes:
        scale = arrays.get(name + SCALE_SUFFIX)
        tensors[name] = arrays[name] if scale is None else QuantizedTensor(arrays[name], scale)
    return ModelWeights(config, tensors)


def write_model_file(path: Path, weights: ModelWeights, *, dense: bool = False) -> None:
    """Write a model file piece by piece, and then rename it to `path`. `weights` may be a memory map of `path`.

    Args:
        dense: Write full float32 matrices instead of a compact file.

    Raises:
        StoreFull: If the disk has too little space. Nothing is written.
    """
    layout = weights.config.layout
    metadata = {"format": "pt", **build_model_metadata(weights.config)}
    tensors: dict[str, npt.NDArray[Any] | LazyTensor] = {}
    if dense:
        for name, shape in layout.tensor_shapes.items():
            tensors[name] = LazyTensor(np.dtype(np.float32), shape, partial(_iter_dense_tiles, weights, name))
    else:
        metadata[WEIGHT_FORMAT_KEY] = weights.weight_format
        tensors[SHUFFLE_SEED_NAME] = np.array(layout.shuffle_seed, np.int64)
        _, tensors[INDEX_NAME] = plan_compact_file(weights.config, weights.weight_format)
        check_stored_shapes(weights.arrays, get_stored_shapes(layout, weights.weight_format))  # The index assumes them.
        tensors |= weights.arrays
    file_layout = TensorFileLayout.from_shapes({name: (t.dtype, t.shape) for name, t in tensors.items()}, metadata)
    with os_errors("writing", path):
        if path.is_dir():  # `replace_path` would delete it.
            raise OSError(errno.EISDIR, os.strerror(errno.EISDIR))
        check_space(path.parent, file_layout.num_bytes)
        temp = write_temp_file(path, iter_tensor_file_parts(tensors, metadata))
        try:
            replace_path(temp, path)
        finally:
            discard(temp)
        sync_path(path.parent)


def _iter_dense_tiles(weights: ModelWeights, name: str) -> Iterator[Floats]:
    return DenseView(weights.config.layout, name, weights.get_floats(name)).iter_tiles()


def save_weights(path: Path, weights: ModelWeights, weight_format: WeightFormat) -> Path:
    """Write to `path` if it ends in .safetensors, and otherwise into the folder `path`. Return the file's path.

    Missing folders are created.
    """
    for name in weights.tensors:  # A model that has diverged must not replace a good file with an unreadable one.
        require_finite(name, weights.get_floats(name))
    weights = weights.quantize(weight_format)
    file_path = path if path.suffix == ".safetensors" else path / MODEL_FILE_NAME
    with os_errors("creating", file_path.parent):
        make_folder(file_path.parent)
    write_model_file(file_path, weights)
    return file_path
