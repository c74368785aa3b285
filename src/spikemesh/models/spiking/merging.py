"""The functions `merge`, `preview` and `verify` of `checkpoint`, extended to spikemesh's compact model files.

`checkpoint` merges tensors element by element, so equal indices must mean the same weight in all files. The config of a
compact file says where the blocks of its matrices lie. Files with the same blocks are merged as they are stored, after
dequantizing. Otherwise, each compact file is expanded to full matrices while it is read, and the result is a dense
file.

A compact file also has an index for the C runtime. The index is never merged. It is removed from the inputs, and
computed again for the output.

An export for transformers counts as a compact file if it is merged with a model file. Exports alone give an export.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial, update_wrapper
from itertools import pairwise, product
from pathlib import Path
from typing import Any, TypeVar, cast

import numpy as np
import numpy.typing as npt

from spikemesh import checkpoint
from spikemesh.checkpoint.conversion import Conversion
from spikemesh.checkpoint.io.source import Checkpoint, Tensor, TensorInfo, TensorView
from spikemesh.errors import CheckpointError, InvalidData, UnsupportedFormat
from spikemesh.kernels import ALL_DTYPES
from spikemesh.lm.tokenizer.bpe import HASH_BYTES
from spikemesh.models.spiking.model.config import ModelConfig
from spikemesh.models.spiking.model.file_format import MODEL_FILE_NAME, read_model_file
from spikemesh.models.spiking.model.hf_folder import MODEL_TYPE, read_model_type
from spikemesh.models.spiking.model.metadata import (
    MODEL_KEY,
    build_model_metadata,
    parse_model_metadata,
)
from spikemesh.models.spiking.model.runtime_index import INDEX_NAME, get_file_shapes, plan_compact_file
from spikemesh.models.spiking.model.weights import DenseView, Floats, ModelWeights
from spikemesh.utils.files.safetensors_header import SHUFFLE_SEED_NAME, TOKENIZER_HASH_NAME, WEIGHT_FORMAT_KEY
from spikemesh.utils.units import quote_path

Configs = Mapping[Path, ModelConfig]
Function = TypeVar("Function", bound=Callable[..., Any])


def convert_model_files(models: Sequence[Checkpoint], mask: Checkpoint | None) -> Conversion:
    """Return views of the files in which equal indices are the same weight. `checkpoint` calls this before merging.

    `models` are the merge's sources and its base, and `mask` is its mask file, if any. The views have that order.
    """
    has_model_file = any(MODEL_KEY in model.metadata for model in models)
    fits_folders = not (has_model_file and any(map(is_export, models)))
    if not fits_folders:
        models = [_view_as_model_file(model) if is_export(model) else model for model in models]
    files = [*models] if mask is None else [*models, mask]
    configs = {model.path: config for model in models if (config := read_config(model)) is not None}
    _require_same_tokenizer(models, configs)
    _require_same_architecture(configs)
    _reject_sparse_state_dicts(models, configs)
    config = None
    if all(model.path in configs for model in models):
        # Any of the configs would do. Taking the first in sorted order makes the choice independent of input order.
        config = min(configs.values(), key=_encode_config)
    # The output can stay compact only if all files are compact, and store the same connections in the same places.
    patterns = {_get_pattern(file) for file in files}
    is_dense = config is None or len(patterns) > 1 or None in patterns
    metadata: dict[str, str | None] = {} if config is None else {**build_model_metadata(config)}
    metadata[WEIGHT_FORMAT_KEY] = None if is_dense else "float"
    converted = [_remove_index(_convert(file, dense=is_dense)) for file in files]
    make_index = None if config is None or is_dense else partial(_make_index, config)
    return Conversion(converted, metadata, _describe_blocks(configs), make_index, fits_folders)


def is_export(model: Checkpoint) -> bool:
    """Return whether a checkpoint is a spiking model's export for transformers."""
    return (
        MODEL_KEY not in model.metadata
        and TOKENIZER_HASH_NAME in model.tensors
        and [file.path.name for file in model.files] == [MODEL_FILE_NAME]
        and read_model_type(model.files[0].path.parent) == MODEL_TYPE
    )


def _view_as_model_file(export: Checkpoint) -> Checkpoint:
    config = read_model_file(export.files[0].path).config
    tensors = {name: export.tensors[name] for name in config.layout.compact_shapes}
    tensors[SHUFFLE_SEED_NAME] = _view_integers(SHUFFLE_SEED_NAME, np.array(config.shuffle_seed, np.int64))
    metadata = {**export.metadata, **build_model_metadata(config), WEIGHT_FORMAT_KEY: "float"}
    return replace(export, tensors=dict(sorted(tensors.items())), metadata=metadata)


def _remove_index(file: Checkpoint) -> Checkpoint:
    # Only spikemesh's models have a shuffle seed. Another kind of model may use the index's name for anything.
    if SHUFFLE_SEED_NAME not in file.tensors:
        return file
    return replace(file, tensors={name: tensor for name, tensor in file.tensors.items() if name != INDEX_NAME})


def _make_index(config: ModelConfig, outputs: Sequence[TensorInfo]) -> TensorView | None:
    """Return the index of the output, or None if it lacks tensors or is not in float32, so that C could not run it."""
    expected = {name: (dtype.str, shape) for name, (dtype, shape) in get_file_shapes(config, "float").items()}
    del expected[INDEX_NAME]
    if {tensor.name: (tensor.dtype.numpy, tensor.shape) for tensor in outputs} != expected:
        return None
    _, index = plan_compact_file(config, "float")  # A merge orders its tensors as `write_model_file` does.
    return _view_integers(INDEX_NAME, index)


def _view_integers(name: str, values: npt.NDArray[np.int64]) -> TensorView:
    def read(start: int, out: memoryview) -> None:
        np.frombuffer(out, np.uint8)[:] = values.reshape(-1).view(np.uint8)[start : start + len(out)]

    return TensorView(name=name, dtype=ALL_DTYPES["I64"], shape=values.shape, read=read)


def read_config(file: Checkpoint) -> ModelConfig | None:
    """Return the config of a spikemesh model, or None if `file` has no usable one. Refuse another version's."""
    try:
        return parse_model_metadata(file.metadata) if MODEL_KEY in file.metadata else None
    except UnsupportedFormat as error:
        raise InvalidData(f"{file.path} does not contain a usable model: {error.problem}", hint=error.hint) from error
    except InvalidData:  # A dense file is still an ordinary checkpoint. `_convert` rejects a compact one.
        return None


def _encode_config(config: ModelConfig) -> str:
    return build_model_metadata(config)[MODEL_KEY]


def _find_differing(configs: Configs, get_key: Callable[[ModelConfig], object]) -> str | None:
    """Name two files whose configs have different keys, or return None if all keys are equal."""
    pairs = pairwise((path, get_key(config)) for path, config in configs.items())
    return next((f"{path} and {other}" for (path, key), (other, other_key) in pairs if key != other_key), None)


def _require_same_tokenizer(models: Sequence[Checkpoint], configs: Configs) -> None:
    """Compare model files, state dicts and exports alike. A checkpoint that records no tokenizer is not checked."""
    paths: dict[tuple[int, ...], Path] = {}
    for model in models:
        config = configs.get(model.path)
        tokenizer_hash = _read_tokenizer_hash(model) if config is None else config.tokenizer.hash
        if tokenizer_hash is not None:
            paths.setdefault(tokenizer_hash, model.path)
    if len(paths) > 1:
        first, second, *_ = paths.values()
        raise CheckpointError(
            f"{first} and {second} have different tokenizers, so their weights belong to different tokens.",
            hint="Merge only models that descend from the same model. `spikemesh init --from` starts a run that keeps "
            "a model's tokenizer.",
        )


def _read_tokenizer_hash(model: Checkpoint) -> tuple[int, ...] | None:
    tensor = model.tensors.get(TOKENIZER_HASH_NAME)
    if tensor is None or (tensor.dtype, tensor.shape) != (ALL_DTYPES["I64"], (HASH_BYTES,)):
        return None
    data = bytearray(tensor.size_bytes)
    tensor.read(0, memoryview(data))
    return tuple(np.frombuffer(data, "<i8").tolist())


def _require_same_architecture(configs: Configs) -> None:
    if files := _find_differing(configs, lambda config: config.architecture):
        raise CheckpointError(
            f"{files} have different architectures, so no model could load their merge. Merge models that were "
            "created with the same preset and the same model settings."
        )


def _reject_sparse_state_dicts(models: Sequence[Checkpoint], configs: Configs) -> None:
    """Reject a `SpikingLM` state dict with sparse layers next to a model file, because it cannot be expanded."""
    for model, (path, config) in product(models, configs.items()):
        shapes = config.layout.tensor_shapes
        is_state_dict = model.path not in configs and SHUFFLE_SEED_NAME in model.tensors
        if is_state_dict and any(len(t.shape) != len(shapes.get(name, t.shape)) for name, t in model.tensors.items()):
            raise CheckpointError(
                f"{model.path} holds sparse layers without a config, so they cannot be matched with those of the model "
                f"file {path}. Save the model with `save_pretrained`, and merge that file."
            )


def _describe_blocks(configs: Configs) -> tuple[str, ...]:
    """Return a warning if the models have different blocks."""
    if (files := _find_differing(configs, _get_blocks)) is None:
        return ()
    return (
        f"{files} connect different neurons, because their shuffle_seed or density differs. Unless they descend from "
        "the same model, their merge is likely to be worse than either. Evaluate it before you use it. The output is "
        "a dense file, which loads as a model with density 1.",
    )


def _get_pattern(file: Checkpoint) -> tuple[object, ...] | None:
    """Return what determines the positions of a compact file's values, or None for any other file."""
    if WEIGHT_FORMAT_KEY not in file.metadata or (config := read_config(file)) is None:
        return None
    return _get_blocks(config)


def _get_blocks(config: ModelConfig) -> tuple[object, ...]:
    layout = config.layout
    return layout.shuffle_seed, tuple(layout.compact_shapes.items())


def _convert(file: Checkpoint, *, dense: bool) -> Checkpoint:
    """Dequantize a compact file on the fly, and expand it if `dense` is set. Return other files unchanged."""
    weight_format = file.metadata.get(WEIGHT_FORMAT_KEY)
    if weight_format is None or (weight_format == "float" and not dense):
        return file
    if len(file.files) != 1:
        raise CheckpointError(
            f"{file.path} is a compact model in several shards, which cannot be expanded.",
            hint="Join the shards first with "
            f"`spikemesh merge {quote_path(file.path)} --no-expand -o model.safetensors`.",
        )
    reader = _Reader(read_model_file(file.files[0].path), dense=dense)
    if not file.files[0].is_unchanged:
        raise InvalidData(f"{file.path} changed while it was being read. Try again.")
    tensors: dict[str, Tensor] = {} if dense else {SHUFFLE_SEED_NAME: file.tensors[SHUFFLE_SEED_NAME]}
    for name, shape in reader.shapes.items():
        tensors[name] = TensorView(name=name, dtype=ALL_DTYPES["F32"], shape=shape, read=partial(reader.read, name))
    return replace(file, tensors=dict(sorted(tensors.items())))


class _Reader:
    """Reads a model's tensors as float32 bytes, from any thread. Only the latest tensors are kept dequantized."""

    def __init__(self, weights: ModelWeights, *, dense: bool) -> None:
        layout = weights.config.layout
        self.shapes = layout.tensor_shapes if dense else layout.compact_shapes
        self._weights = weights
        self._is_dense = dense
        self._lock = threading.Lock()
        self._open_cached = lru_cache(2)(self._open)

    def _open(self, name: str) -> Callable[[int, int], Floats]:
        """Return a function that maps (start, stop) to those rows of the tensor."""
        values = self._weights.get_floats(name)
        if self._is_dense:
            return DenseView(self._weights.config.layout, name, values).get_rows
        return lambda start, stop: values[start:stop]

    def read(self, name: str, start: int, out: memoryview) -> None:
        """Fill `out` with the bytes of the tensor `name` from the byte offset `start`, by computing whole rows."""
        with self._lock:
            get_rows = self._open_cached(name)
        row_bytes = 4 * math.prod(self.shapes[name][1:])
        first_row, offset = divmod(start, row_bytes)
        rows = get_rows(first_row, -(-(start + len(out)) // row_bytes))  # The division rounds up.
        np.frombuffer(out, np.uint8)[:] = rows.reshape(-1).view(np.uint8)[offset : offset + len(out)]


def _with_converter(function: Function) -> Function:
    return cast("Function", update_wrapper(partial(function, converter=convert_model_files), function))


merge = _with_converter(checkpoint.merge)
preview = _with_converter(checkpoint.preview)
verify = _with_converter(checkpoint.verify)
