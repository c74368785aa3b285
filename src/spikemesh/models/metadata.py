"""Store a model's config in safetensors metadata, so that a model file can be loaded on its own.

The config is a JSON object under the key `MODEL_KEY`. This module does no file I/O.

Example:
    data = write_tensors(to_dense_tensors(model), metadata=build_model_metadata(model.config))
    model = model_from_file(read_tensor_file(data), read_metadata(data))
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import numpy.typing as npt

from spikemesh.errors import InvalidData
from spikemesh.models.config import ModelConfig
from spikemesh.models.registry import parse_model_config

if TYPE_CHECKING:
    from spikemesh.models.module import SpikingLM

MODEL_KEY = "spikemesh.model"
FAMILY_KEY = "family"
"""The JSON key that names the model family (the architecture). All other keys are config fields."""
MAX_CONFIG_BYTES = 1 << 16


def build_model_metadata(config: ModelConfig) -> dict[str, str]:
    """Return the safetensors metadata that describes `config`. Equal configs give identical strings."""
    values = {**config.to_dict(), FAMILY_KEY: config.family}
    return {MODEL_KEY: json.dumps(values, sort_keys=True, separators=(",", ":"))}


def model_from_file(
    tensors: Mapping[str, npt.NDArray[Any]], metadata: Mapping[str, str], *, sparse: bool = False
) -> SpikingLM:
    """Build the torch model from a file's tensors and metadata.

    With `sparse`, the layers store only their nonzero weights instead of dense matrices.

    Raises:
        InvalidData: The metadata has no valid config, or the tensors do not match that config.
    """
    from spikemesh.models.serialization import model_from_dense_tensors

    return model_from_dense_tensors(config_from_file(tensors, metadata), tensors, sparse=sparse)


def config_from_file(tensors: Mapping[str, npt.NDArray[Any]], metadata: Mapping[str, str]) -> ModelConfig:
    """Return the config in a model file's metadata.

    Raises:
        InvalidData: The config is missing or invalid, or describes more weights than the file contains.
    """
    config = _parse_metadata(metadata)
    num_elements = sum(array.size for array in tensors.values())
    num_weights = config.graph.num_weights
    if num_weights > num_elements:  # without this check, a tiny file with a huge config could exhaust the memory
        raise InvalidData(
            f"the file's config describes {num_weights} weights, but the file contains only {num_elements}. "
            "The config belongs to a different model. Download or export the file again"
        )
    return config


def _parse_metadata(metadata: Mapping[str, str]) -> ModelConfig:
    text = metadata.get(MODEL_KEY)
    if text is None:
        raise InvalidData(
            f"the file's metadata has no model config under {MODEL_KEY!r}. A merged file has a config only if all of "
            "its inputs had the same one. Use a file from `spikemesh export`"
        )
    try:
        if len(text) > MAX_CONFIG_BYTES:
            raise ValueError(f"the text is too long ({len(text)} characters)")
        values = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise InvalidData(f"expected JSON under {MODEL_KEY!r} in the file's metadata: {error!s:.100}") from error
    if not isinstance(values, dict):
        raise InvalidData(f"expected a JSON object under {MODEL_KEY!r}, got {type(values).__name__}")
    if FAMILY_KEY not in values:
        raise InvalidData(f"the model config under {MODEL_KEY!r} in the file's metadata has no {FAMILY_KEY!r} key")
    return parse_model_config(str(values.pop(FAMILY_KEY)), values)
