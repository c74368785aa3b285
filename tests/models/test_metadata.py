"""Tests of the model config in a file's metadata, which is validated before the model is allocated."""

from __future__ import annotations

import json
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
import torch
from torch import Tensor

from spikemesh.errors import InvalidData
from spikemesh.models import (
    MODEL_KEY,
    ClassicConfig,
    ModelConfig,
    SpikingLM,
    build_model_metadata,
    initialize,
    model_from_dense_tensors,
    model_from_flat_tensors,
    to_dense_tensors,
    to_flat_tensors,
)
from spikemesh.models.metadata import parse_model_metadata
from spikemesh.snn import MaskedLinear


def model_from_file(tensors: dict[str, Any], metadata: dict[str, str]) -> SpikingLM:
    return model_from_dense_tensors(parse_model_metadata(metadata), tensors)


def logits(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> Tensor:
    with torch.no_grad():
        out: Tensor = model(torch.from_numpy(tokens))[0]
    return out


def test_metadata_is_canonical() -> None:
    config = ClassicConfig(d_model=32)
    text = build_model_metadata(config)[MODEL_KEY]
    reordered = ClassicConfig.from_dict(dict(reversed(config.to_dict().items())))
    assert text == build_model_metadata(reordered)[MODEL_KEY]
    values = json.loads(text)
    assert list(values) == sorted(values) and values == {"family": "classic", **config.to_dict()}
    assert text != build_model_metadata(ClassicConfig(d_model=33))[MODEL_KEY]


def test_union_of_masks_loads_but_is_rejected_as_initial_weights(
    config: ModelConfig, model: SpikingLM, tokens: npt.NDArray[np.int64]
) -> None:
    other = initialize(type(config).from_dict({**config.to_dict(), "mask_seed": 1}), tokens, seed=4)
    first, second = to_dense_tensors(model), to_dense_tensors(other)
    union = {name: np.where(first[name] != 0, first[name], second[name]) for name in first}
    merged = model_from_file(union, build_model_metadata(config))
    layers = {name: module for name, module in merged.named_modules() if isinstance(module, MaskedLinear)}
    for name, layer in layers.items():
        assert layer.num_synapses == np.count_nonzero(union[f"{name}.weight"]) > model.get_submodule(name).num_synapses
    for name, values in to_dense_tensors(merged).items():
        assert np.array_equal(values, union[name])
    with pytest.raises(InvalidData, match="synapses for neuron"):
        model_from_flat_tensors(config, to_flat_tensors(merged))


def test_zero_valued_synapse_is_kept(model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
    """Two merged weights can cancel exactly, which leaves a zero at an unmasked position."""
    tensors = to_dense_tensors(model)
    row, column = np.argwhere(tensors["head.weight"])[7]
    tensors["head.weight"][row, column] = 0
    with torch.no_grad():
        model.head.weight[row, column] = 0
    restored = model_from_file(tensors, build_model_metadata(model.config))
    assert restored.head.num_synapses == model.head.num_synapses
    assert torch.equal(logits(restored, tokens), logits(model, tokens))


def test_missing_or_invalid_metadata_is_rejected(model: SpikingLM, config: ModelConfig) -> None:
    tensors, valid = to_dense_tensors(model), json.loads(build_model_metadata(config)[MODEL_KEY])
    texts: list[str | None] = [
        None,
        "",
        "width: 48",
        "[" * 40_000,
        json.dumps([valid]),
        json.dumps("x"),
        json.dumps(valid)[:-1],
        json.dumps(config.to_dict()),  # no family
        json.dumps(valid | {"layers": 835}),
        json.dumps(valid | {"d_model": "48"}),
        json.dumps(valid | {"d_model": True}),
        json.dumps(valid | {"d_model": 0}),
        json.dumps(valid | {"d_model": 10**400}),
        json.dumps(valid | {"density": float("nan")}),
        json.dumps(valid | {"d_model": 24}),
        json.dumps(valid | {"num_layers": 1}),
        " " * (1 << 16) + json.dumps(valid),
    ]
    for text in texts:
        metadata = {"digest": "ab"} if text is None else {MODEL_KEY: text}
        with pytest.raises(InvalidData) as caught:
            model_from_file(tensors, metadata)
        assert len(str(caught.value)) < 2000
    with pytest.raises(InvalidData):
        model_from_file(
            tensors | {"head.weight": tensors["head.weight"].astype(np.float64)}, build_model_metadata(config)
        )
