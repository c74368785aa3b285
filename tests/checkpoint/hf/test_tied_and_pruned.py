"""Test merging the state dicts that training loops save, with tied and pruned weights."""

from __future__ import annotations

from itertools import permutations
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn.utils import prune

from spikemesh.checkpoint import merge, verify


def make_state_dict(value: float, *names: str) -> dict[str, Any]:
    return {name: np.full(2, value, np.float32) for name in names}


def merge_first_values(inputs: list[dict[str, Any]], **options: Any) -> dict[str, float]:
    """Merge the inputs in every order, check that the results agree, and return each tensor's first value."""
    merged = [merge([*order], out=None, **options).tensors or {} for order in permutations(inputs)]
    actual = [{name: float(values[0]) for name, values in tensors.items()} for tensors in merged]
    assert all(other == actual[0] for other in actual)
    return actual[0]


def test_a_tied_weight_is_merged_under_all_its_names() -> None:
    names = ["shared.weight", "encoder.w", "encoder.embed_tokens.weight", "lm_head.weight"]
    biases = ["cls.predictions.bias", "cls.predictions.decoder.bias"]
    inputs = [
        make_state_dict(1, *names) | make_state_dict(5, *biases),
        make_state_dict(3, *names[:2]) | make_state_dict(7, biases[0]),
    ]
    assert merge_first_values(inputs) == dict.fromkeys(names, 2.0) | dict.fromkeys(biases, 6.0)


def test_lookalikes_of_tied_or_pruned_weights_are_unchanged() -> None:
    student = "student.embedding.weight"
    teacher = "teacher.embedding.weight"
    students = [make_state_dict(value, student) for value in (2, 4)]
    assert merge_first_values(students, base=make_state_dict(1, student, teacher))[teacher] == 1
    soft_masks = [make_state_dict(value, "w_orig", "w_mask") for value in (0.25, 0.75)]
    assert merge_first_values(soft_masks)["w_mask"] == 0.5


def test_tensors_missing_from_base_are_reported() -> None:
    inputs = [make_state_dict(value, "w", "ema") for value in (2, 3)]
    report = merge(inputs, base=make_state_dict(1, "w"), method="sum", out=None)
    assert report.missing_from_base == ("ema",)


def make_pruned_layer(seed: int) -> torch.nn.Linear:
    torch.manual_seed(seed)
    layer = torch.nn.Linear(700, 400, bias=False)  # Larger than one tile.
    prune.random_unstructured(layer, "weight", 0.6)
    return layer


@pytest.mark.parametrize("method", ["active-mean", "mean", "sum"])
def test_pruned_layers_merge_like_their_effective_weights(folder: Path, method: str) -> None:
    layers = [make_pruned_layer(1), make_pruned_layer(2)]
    paths = [folder / "a.pt", folder / "b.pt"]
    for layer, path in zip(layers, paths, strict=True):
        torch.save(layer.state_dict(), path)
    expected = merge([{"weight": layer.weight} for layer in layers], out=None, method=method).tensors
    actual = merge(paths, out=None, method=method).tensors
    assert expected is not None and actual is not None
    np.testing.assert_equal(actual["weight_orig"] * actual["weight_mask"], expected["weight"].numpy())
    assert merge(paths, out=folder / "m.safetensors", method=method).pruned == ("weight",)
    assert not verify(folder / "m.safetensors", paths).differences


def test_pruned_weight_merges_with_a_plain_weight() -> None:
    masked = make_state_dict(5, "w_orig") | {"w_mask": np.array([0, 1], np.float32)}
    np.testing.assert_equal(merge([masked, make_state_dict(1, "w")], out=None).tensors, {"w": [1, 3]})
