"""State dicts as training loops leave them: in parts with wrappers of their own, tied, pruned."""

from __future__ import annotations

from itertools import permutations
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn.utils import prune

from spikemesh.checkpoint import merge, verify


def filled(value: float, *names: str) -> dict[str, Any]:
    return {name: np.full(2, value, np.float32) for name in names}


def firsts(inputs: list[dict[str, Any]], **options: Any) -> dict[str, float]:
    """The first value of each merged tensor, the same in any order."""
    merged = [merge([*order], out=None, **options).tensors or {} for order in permutations(inputs)]
    found = [{name: float(values[0]) for name, values in tensors.items()} for tensors in merged]
    assert all(other == found[0] for other in found)
    return found[0]


@pytest.mark.parametrize("model", ["model.module.", "state_dict.", "model._orig_mod."])
@pytest.mark.parametrize("ema", ["ema.", "ema.module."])
def test_the_model_meets_although_the_optimiser_does_without(model: str, ema: str) -> None:
    moments = [f"optimizer.state.0.{name}" for name in ("exp_avg", "exp_avg_sq", "step")]
    plain, wrapped = ["model.w", "ema.w", *moments], [model + "w", ema + "w", *moments]
    expected = dict.fromkeys(plain, 2.0) | {"model.head": 3.0}
    assert firsts([filled(1, *plain), filled(3, *wrapped, model + "head")]) == expected
    changed = firsts([filled(2, *plain), filled(3, *plain)], base=filled(1, *wrapped), rule="sum")
    assert changed == dict.fromkeys(plain, 4.0)


def test_a_tied_weight_is_merged_under_all_its_names() -> None:
    names = ["shared.weight", "encoder.w", "encoder.embed_tokens.weight", "lm_head.weight"]
    biases = ["cls.predictions.bias", "cls.predictions.decoder.bias"]
    inputs = [filled(1, *names) | filled(5, *biases), filled(3, *names[:2]) | filled(7, biases[0])]
    assert firsts(inputs) == dict.fromkeys(names, 2.0) | dict.fromkeys(biases, 6.0)


def test_what_only_looks_tied_wrapped_or_pruned_stays_as_it_is() -> None:
    student, teacher = "student.embedding.weight", "teacher.embedding.weight"
    assert firsts([filled(2, student), filled(4, student)], base=filled(1, student, teacher))[teacher] == 1
    assert firsts([filled(1, "x", "y", "w"), filled(3, "x", "y", "net.w")])["net.w"] == 3
    assert firsts([filled(1, "e.module.a", "e.module.b"), filled(3, "e.a", "e.module.b")])["e.module.b"] == 2
    assert firsts([filled(0.25, "w_orig", "w_mask"), filled(0.75, "w_orig", "w_mask")])["w_mask"] == 0.5


def test_what_the_base_has_not_is_named() -> None:
    report = merge([filled(2, "w", "ema"), filled(3, "w", "ema")], base=filled(1, "w"), rule="sum", out=None)
    assert report.without_base == ("ema",)


def pruned(seed: int) -> torch.nn.Linear:
    torch.manual_seed(seed)
    layer = torch.nn.Linear(700, 400, bias=False)  # more than one stretch
    prune.random_unstructured(layer, "weight", 0.6)
    return layer


@pytest.mark.parametrize("rule", ["active-mean", "mean", "sum", "slerp"])
def test_pruned_layers_merge_as_the_weights_that_they_have(folder: Path, rule: str) -> None:
    layers, paths = [pruned(1), pruned(2)], [folder / "a.pt", folder / "b.pt"]
    for layer, path in zip(layers, paths, strict=True):
        torch.save(layer.state_dict(), path)
    expected = merge([{"weight": layer.weight} for layer in layers], out=None, rule=rule).tensors
    found = merge(paths, out=None, rule=rule).tensors
    assert expected is not None and found is not None
    np.testing.assert_equal(found["weight_orig"] * found["weight_mask"], expected["weight"].numpy())
    assert merge(paths, out=folder / "m.safetensors", rule=rule).pruned == ("weight",)
    assert not verify(folder / "m.safetensors", paths).differences


def test_beside_a_plain_weight_a_pruned_one_becomes_plain() -> None:
    masked = filled(5, "w_orig") | {"w_mask": np.array([0, 1], np.float32)}
    np.testing.assert_equal(merge([masked, filled(1, "w")], out=None).tensors, {"w": [1, 3]})
