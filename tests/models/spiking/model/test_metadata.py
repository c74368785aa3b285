"""Tests of the model config in a file's metadata, which is validated before the model is allocated."""

from __future__ import annotations

import json
from typing import Any

import pytest

from spikemesh.errors import InvalidData
from spikemesh.models.spiking.model import MODEL_KEY, ModelConfig, ModelWeights, SpikingLM, build_model_metadata
from spikemesh.models.spiking.model.metadata import MAX_CONFIG_BYTES, parse_model_metadata


def model_from_file(tensors: dict[str, Any], metadata: dict[str, str]) -> SpikingLM:
    return SpikingLM.from_weights(ModelWeights.from_dense(parse_model_metadata(metadata), tensors))


def test_metadata_is_canonical() -> None:
    config = ModelConfig(d_model=32)
    text = build_model_metadata(config)[MODEL_KEY]
    reordered = ModelConfig.from_dict(dict(reversed(config.to_dict().items())))
    assert text == build_model_metadata(reordered)[MODEL_KEY]
    values = json.loads(text)
    assert list(values) == sorted(values) and values == config.to_dict()
    assert text != build_model_metadata(ModelConfig(d_model=36))[MODEL_KEY]


def test_missing_or_invalid_metadata_is_rejected(model: SpikingLM, config: ModelConfig) -> None:
    tensors = model.to_weights().to_dense()
    valid = json.loads(build_model_metadata(config)[MODEL_KEY])
    texts: list[str | None] = [
        None,
        "",
        "width: 48",
        "[" * 40_000,
        json.dumps([valid]),
        json.dumps("x"),
        json.dumps(valid)[:-1],
        json.dumps(valid | {"layers": 835}),
        json.dumps(valid | {"d_model": "48"}),
        json.dumps(valid | {"d_model": 10**400}),
        json.dumps(valid | {"density": float("nan")}),
        json.dumps(valid | {"d_model": 24}),
        json.dumps(valid | {"num_layers": 1}),
        " " * MAX_CONFIG_BYTES + json.dumps(valid),
    ]
    for text in texts:
        metadata = {"digest": "ab"} if text is None else {MODEL_KEY: text}
        with pytest.raises(InvalidData) as caught:
            model_from_file(tensors, metadata)
        assert len(str(caught.value)) < 2000
