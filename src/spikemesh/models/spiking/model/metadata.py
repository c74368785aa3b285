"""Store a model's config in safetensors metadata, so that a model file can be loaded on its own.

The config is a JSON object under the key `MODEL_KEY`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping

from spikemesh.errors import InvalidData
from spikemesh.models.spiking.model.config import ModelConfig

MODEL_KEY = "spikemesh.model"
MAX_CONFIG_BYTES = 1 << 19
"""Most of a config is its tokenizer."""


def build_model_metadata(config: ModelConfig) -> dict[str, str]:
    """Return the safetensors metadata that describes `config`. Equal configs give identical strings."""
    return {MODEL_KEY: json.dumps(config.to_dict(), sort_keys=True, separators=(",", ":"))}


def parse_model_metadata(metadata: Mapping[str, str]) -> ModelConfig:
    """Return the config in a model file's metadata. Raise `InvalidData` if it is missing or invalid."""
    text = metadata.get(MODEL_KEY)
    if text is None:
        raise InvalidData(
            f"its metadata has no config under {MODEL_KEY!r}, so it is not a model file of one of spikemesh's own "
            "spiking models. For a model in the Hugging Face format, pass the folder that also has its config.json"
        )
    try:
        if len(text) > MAX_CONFIG_BYTES:
            raise ValueError(f"the text is too long ({len(text)} characters)")
        values = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise InvalidData(f"expected JSON under {MODEL_KEY!r} in the file's metadata: {error!s:.100}") from error
    if not isinstance(values, dict):
        raise InvalidData(f"expected a JSON object under {MODEL_KEY!r}, got {type(values).__name__}")
    return ModelConfig.from_run(values)
