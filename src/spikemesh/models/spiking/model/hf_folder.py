"""Convert between a spiking model and the config and tensors of its export for transformers.

Reading never runs the folder's Python file. It needs neither torch nor transformers.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import msgspec
import numpy as np
import numpy.typing as npt

from spikemesh.errors import InvalidData
from spikemesh.lm.tokenizer.files import TOKENIZER
from spikemesh.lm.tokenizer.library import parse_description
from spikemesh.models.spiking.model.config import ModelConfig
from spikemesh.models.spiking.model.layout import Role
from spikemesh.models.spiking.model.weights import ModelWeights, check_stored_shapes, require_finite
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.files.safetensors_header import TOKENIZER_HASH_NAME
from spikemesh.utils.files.text import decode_text

CONFIG = "config.json"
MODEL_TYPE = "spikemesh"
MAX_JSON_BYTES = 32 << 20

ARCHITECTURE_FIELDS = (
    *("vocab_size", "d_model", "d_ff", "num_layers", "conv_size"),
    *("max_event", "gate", "norm", "d_memory", "copy_length", "shuffle_seed"),
)
TRAINING_FIELDS = ("rate_init", "ff_rate_init", "beta_init", "surrogate_slope")
"""These do not change a model's predictions. An export of spikemesh 3 lacks them, and gets their defaults."""


class _Sizes(msgspec.Struct):
    """The exported code has these in place of `embedding_divisor` and `density`."""

    d_model: int
    d_embedding: Annotated[int, msgspec.Meta(ge=1)]
    num_groups: Annotated[int, msgspec.Meta(ge=1)]


def describe_config(config: ModelConfig) -> dict[str, Any]:
    """Return the model's fields of `config.json`."""
    names = (*ARCHITECTURE_FIELDS, "d_embedding", "num_groups", *TRAINING_FIELDS)
    return {"model_type": MODEL_TYPE, **{name: getattr(config, name) for name in names}}


def list_constants(config: ModelConfig) -> dict[str, npt.NDArray[np.int64]]:
    """Return the tensors of an export that follow from its config: the hash of the tokenizer, and the shuffles.

    spikemesh derives the shuffles of the block-sparse matrices' inputs from a seed. Storing them spares the exported
    code that step.
    """
    layout = config.layout
    shuffled = [matrix for matrix in layout.matrices.values() if matrix.role is not Role.HEAD]
    constants = {f"{matrix.source}_shuffle": layout.get_permutation(matrix) for matrix in shuffled}
    return constants | {TOKENIZER_HASH_NAME: np.array(config.tokenizer.hash, np.int64)}


def read_model_type(folder: Path) -> str | None:
    """Return the architecture that a folder's `config.json` names, or None if it has no such file or field."""
    try:
        model_type = _read_json(folder / CONFIG).get("model_type")
    except InvalidData:
        return None
    return model_type if isinstance(model_type, str) else None


def read_exported_config(folder: Path) -> ModelConfig:
    """Return the config and the tokenizer of an export. Raise `InvalidData` if they describe no spiking model."""
    values = _read_json(folder / CONFIG)
    if missing := [name for name in ARCHITECTURE_FIELDS if name not in values]:
        raise InvalidData(f"its {CONFIG} lacks {', '.join(missing)}")
    try:
        sizes = msgspec.convert(values, _Sizes)
        tokenizer = parse_description(_read_json(folder / TOKENIZER))
    except (ValueError, msgspec.ValidationError) as error:
        raise InvalidData(f"its {CONFIG} or its {TOKENIZER} is not that of an export: {error!s:.200}") from error
    fields = {name: values[name] for name in (*ARCHITECTURE_FIELDS, *TRAINING_FIELDS) if name in values}
    fields["embedding_divisor"] = sizes.d_model // sizes.d_embedding
    fields["density"] = 1 / sizes.num_groups
    fields["merges"] = tokenizer.to_base64()
    return ModelConfig.from_run(fields)


def parse_exported_tensors(config: ModelConfig, arrays: Mapping[str, npt.NDArray[Any]]) -> ModelWeights:
    """Validate the tensors of an export. Raise `InvalidData` if they belong to other connections or tokens."""
    shapes = config.layout.compact_shapes
    constants = list_constants(config)
    parameters = {name: array for name, array in arrays.items() if name not in constants}
    check_stored_shapes(parameters, {name: (np.dtype(np.float32), shape) for name, shape in shapes.items()})
    for name, expected in constants.items():
        if name not in arrays or not np.array_equal(arrays[name], expected):
            raise InvalidData(f"the tensor {name} is missing, or belongs to another {CONFIG} or {TOKENIZER}")
    for name, array in parameters.items():
        require_finite(name, array)
    return ModelWeights(config, {name: parameters[name] for name in shapes})


def _read_json(path: Path) -> dict[str, Any]:
    with os_errors("reading", path):
        if not path.is_file() or path.stat().st_size > MAX_JSON_BYTES:
            raise InvalidData(f"its folder has no {path.name} of at most {MAX_JSON_BYTES >> 20} MB")
        data = path.read_bytes()
    try:
        return msgspec.json.decode(decode_text(data), type=dict[str, Any])
    except (ValueError, RecursionError, msgspec.DecodeError) as error:
        raise InvalidData(f"its {path.name} is not a JSON object: {error!s:.200}") from error
