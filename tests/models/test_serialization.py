"""Tests for converting models to and from flat and dense arrays, and for validating those arrays."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
import torch

from spikemesh.errors import InvalidData
from spikemesh.models import (
    ClassicConfig,
    ModelConfig,
    SpikingLM,
    model_from_dense_tensors,
    model_from_flat_tensors,
    to_dense_tensors,
    to_flat_tensors,
)
from spikemesh.outer import Layout


def test_flat_tensors_round_trip(model: SpikingLM, config: ModelConfig) -> None:
    tensors = to_flat_tensors(model)
    assert {tensors[name].dtype for name in tensors if name != "theta0"} == {np.dtype(np.uint8)}
    restored = model_from_flat_tensors(config, tensors)
    assert Layout.from_model(restored) == Layout.from_model(model)
    for (name, a), (_, b) in zip(model.state_dict().items(), restored.state_dict().items(), strict=True):
        assert torch.equal(a, b), name


def _flip_bits(tensors: dict[str, npt.NDArray[Any]], name: str, position: int, bits: int) -> None:
    tensors[name] = tensors[name].copy()
    tensors[name][position] ^= bits


def _make_invalid_tensors(tensors: dict[str, npt.NDArray[Any]]) -> list[dict[str, npt.NDArray[Any]]]:
    weights, mask = tensors["theta0"], "mask.head.weight"
    missing = {name: values for name, values in tensors.items() if name != mask}
    one_more, one_less, shifted = dict(tensors), dict(tensors), dict(tensors)
    byte = int(np.flatnonzero((tensors[mask] > 0) & (tensors[mask] < 255))[0])
    lowest = int(tensors[mask][byte]) & -int(tensors[mask][byte])
    _flip_bits(one_less, mask, byte, lowest)
    _flip_bits(one_more, mask, byte, ~int(tensors[mask][byte]) & (int(tensors[mask][byte]) + 1) & 0xFF)
    shifted[mask] = np.concatenate([tensors[mask][1:], tensors[mask][:1]])
    nan = weights.copy()
    nan[5] = np.nan
    return [
        {},
        missing,
        tensors | {"extra": weights},
        tensors | {"theta0": weights[:-1]},
        tensors | {"theta0": weights.astype(np.float64)},
        tensors | {"theta0": weights[None]},
        tensors | {"theta0": nan},
        tensors | {mask: tensors[mask][:-1]},
        tensors | {mask: tensors[mask].astype(np.int64)},
        tensors | {mask: np.full_like(tensors[mask], 255)},
        one_more,
        one_less,
        shifted,
    ]


def test_invalid_flat_tensors_are_rejected(model: SpikingLM, config: ModelConfig) -> None:
    tensors = to_flat_tensors(model)
    for index, invalid in enumerate(_make_invalid_tensors(tensors)):
        with pytest.raises(InvalidData):
            model_from_flat_tensors(config, invalid)
            pytest.fail(f"invalid case {index} was accepted")
    with pytest.raises(InvalidData):
        model_from_flat_tensors(ClassicConfig(d_model=48, d_ff=63, num_layers=2, density=0.25), tensors)


def test_dense_tensors_round_trip_and_validation(model: SpikingLM, config: ModelConfig) -> None:
    tensors = to_dense_tensors(model)
    restored = model_from_dense_tensors(config, tensors)
    for (name, a), (_, b) in zip(model.state_dict().items(), restored.state_dict().items(), strict=True):
        assert torch.equal(a, b), name
    name = "blocks.1.w_in.weight"
    invalid_cases: list[dict[str, npt.NDArray[Any]]] = [
        {k: v for k, v in tensors.items() if k != name},
        tensors | {"more": tensors[name]},
        tensors | {name: tensors[name].T},
        tensors | {name: tensors[name].astype(np.float64)},
        tensors | {name: np.where(tensors[name] == 0, np.float32(0), np.float32(np.inf))},
        tensors | {name: np.full_like(tensors[name], np.nan)},
    ]
    for index, invalid in enumerate(invalid_cases):
        with pytest.raises(InvalidData):
            model_from_dense_tensors(config, invalid)
            pytest.fail(f"invalid case {index} was accepted")


def test_mask_with_nonzero_padding_is_rejected() -> None:
    config = ClassicConfig(d_model=3, d_ff=5, num_layers=1, density=0.4)
    tensors = to_flat_tensors(SpikingLM(config))
    name = "mask.blocks.0.w_in.weight"
    assert len(tensors[name]) == 2
    _flip_bits(tensors, name, 1, 1)
    with pytest.raises(InvalidData, match="after bit 15"):
        model_from_flat_tensors(config, tensors)
