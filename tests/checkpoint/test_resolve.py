"""Tests for how weights and per-tensor rules are resolved, especially when merged files are merged again."""

from __future__ import annotations

from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.checkpoint import merge, verify
from spikemesh.errors import CheckpointError
from tests.checkpoint.conftest import temp_folder
from tests.checkpoint.files import Raw, f32, read_safetensors, values, write_safetensors

NAMES = ("q.weight", "q.bias", "k[0].weight", "k[0].bias")
PATTERNS = ("q.*", "*.bias", "q.bias", "k*", "*")
WEIGHTS = st.sampled_from([1, 3, 0.7, 0.25, 0.703923594419])
OVERRIDES = st.lists(st.tuples(st.integers(0, 1), st.sampled_from(PATTERNS), WEIGHTS), max_size=3)
STEP = st.tuples(
    st.lists(st.integers(0, 9), min_size=2, max_size=2), st.lists(WEIGHTS, min_size=2, max_size=2), OVERRIDES
)


def write_three_inputs(folder: Path) -> list[Path]:
    constants = {"a": 1, "b": 3, "c": 8}
    return [write_safetensors(folder / f"{n}.safetensors", dict.fromkeys(NAMES, f32(x))) for n, x in constants.items()]


def merge_and_verify(*inputs: Path, **options: Any) -> Path:
    out = inputs[0].with_name(f"merged{len([*inputs[0].parent.iterdir()])}.safetensors")
    merge(inputs, out=out, **options)
    assert not verify(out, []).differences
    return out


def read_values(path: Path) -> dict[str, float]:
    return {name: values(raw)[0] for name, raw in read_safetensors(path).items()}


@given(st.sampled_from(["mean", "sum"]), st.lists(STEP, min_size=2, max_size=3))
def test_weighting_a_merged_input_equals_weighting_its_values(method: str, steps: list[Any]) -> None:
    with temp_folder() as folder:
        files = write_three_inputs(folder)
        for chosen, weights, overrides in steps:
            inputs = [files[-1 - chosen[0] % 2], files[chosen[1] % len(files)]]
            tensor_weights = [f"{i + 1}:{pattern}={weight}" for i, pattern, weight in overrides]
            files.append(merge_and_verify(*inputs, method=method, weights=weights, tensor_weights=tensor_weights))
            for name, actual in read_values(files[-1]).items():
                effective = dict(enumerate(weights)) | {
                    i: w for i, pattern, w in overrides if fnmatchcase(name, pattern)
                }
                total = sum(weight * read_values(inputs[i])[name] for i, weight in effective.items())
                assert actual == pytest.approx(total / (1 if method == "sum" else sum(effective.values())), rel=1e-4)


def test_tensor_weights_are_independent_of_order_and_grouping(folder: Path) -> None:
    a, b, c = write_three_inputs(folder)
    first, second = "a:q.*=3", "c:*.bias=0.5"
    ab, flat = merge_and_verify(a, b, tensor_weights=[first]), merge_and_verify(a, b, c, tensor_weights=[first, second])
    for inputs in ((ab, c), (c, ab), (c, b, ab), (flat, c)):
        assert merge_and_verify(*inputs, tensor_weights=[second]).read_bytes() == flat.read_bytes()
    with pytest.raises(CheckpointError, match="weights 3 and 2"):
        merge_and_verify(ab, merge_and_verify(a, c, tensor_weights=["a:q.*=2"]))


def test_tensor_weight_preserves_signs_within_a_sum(folder: Path) -> None:
    a, b, c = write_three_inputs(folder)
    inner = merge_and_verify(a, b, method="sum", weights=[2, -1])
    assert read_values(merge_and_verify(inner, c, tensor_weights=["1:q.bias=2"])) == dict.fromkeys(NAMES, 7) | {
        "q.bias": 6
    }


def test_task_arithmetic_is_sum_with_a_base(folder: Path) -> None:
    a, b, c = write_three_inputs(folder)
    expected = merge_and_verify(a, b, base=c, method="sum", weights=[2, -1]).read_bytes()
    assert merge_and_verify(a, b, base=c, method="task-arithmetic", weights=[2, -1]).read_bytes() == expected
    with pytest.raises(ValueError, match="task-arithmetic needs a base"):
        merge_and_verify(a, b, method="task-arithmetic")


def test_negative_weight_removes_source_from_sum(folder: Path) -> None:
    a, b, c = write_three_inputs(folder)
    both = merge_and_verify(a, b, base=c, method="sum")
    for removed, remaining in ((a, b), (b, a)):
        assert (
            merge_and_verify(both, removed, weights=[1, -1]).read_bytes()
            == merge_and_verify(remaining, base=c, method="sum").read_bytes()
        )
    with pytest.raises(CheckpointError, match="add up to 0"):
        merge_and_verify(both, both, weights=[1, -1])
    with pytest.raises(CheckpointError, match="add up to 0"):
        merge_and_verify(both, a, weights=[1, -1], tensor_weights=["a:q.*=1"])


def test_recorded_rules_combine_with_new_ones(folder: Path) -> None:
    a, b, c = write_three_inputs(folder)
    ab = merge_and_verify(a, b, exclude=["q.bias"], take=["q.weight=a"])
    assert read_values(merge_and_verify(ab, c, exclude=["k*.bias"], tensor_weights=["c:k*=2"])) == {
        "q.weight": 1,
        "k[0].weight": 5,
    }
    assert read_values(merge_and_verify(ab, c, take=["k*=c"])) == {"q.weight": 1, "k[0].weight": 8, "k[0].bias": 8}


def test_new_rules_override_recorded_ones(folder: Path) -> None:
    a, b, c = write_three_inputs(folder)
    assert (
        read_values(merge_and_verify(merge_and_verify(a, b, take=["q.*=a"]), c, tensor_weights=["c:q.*=2"]))["q.bias"]
        == 5
    )
    differing = [merge_and_verify(a, b, tensor_weights=[f"a:q.*={weight}"]) for weight in (2, 5)]
    assert read_values(merge_and_verify(*differing, a, tensor_weights=["a:q.*=3"]))["q.bias"] == 1.5
    excluding = merge_and_verify(a, b, exclude=NAMES[:2]), merge_and_verify(b, c, exclude=NAMES[1::-1])
    assert read_values(merge_and_verify(*excluding, exclude=["k*.bias"])) == {"k[0].weight": 4}


def test_take_from_merged_input_is_exact_or_rejected(folder: Path) -> None:
    a, b, c = write_three_inputs(folder)
    ab = merge_and_verify(a, b, take=["q.bias=a"])
    assert read_values(merge_and_verify(ab, c, weights=[1, 3], take=["q.weight=1"]))["q.weight"] == 2
    for other, pattern in ((c, "q.*"), (a, "q.weight")):
        with pytest.raises(CheckpointError, match="--no-expand"):
            merge_and_verify(ab, other, weights=[1, 1], take=[f"{pattern}=1"])


def test_weights_in_different_tensors_are_not_rounded_together(folder: Path) -> None:
    report = merge(write_three_inputs(folder), out=None, tensor_weights=["a:q.*=0.00001", "a:k*=10000"])
    assert not report.weights_rounded


def test_take_accepts_relative_path(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(folder)
    a, b, _ = (Path(path.name) for path in write_three_inputs(folder))
    assert read_values(merge_and_verify(a, b, take=["q.*=./b.safetensors"]))["q.bias"] == 3


def test_scaled_fp8_is_rejected_even_with_wider_dtype(folder: Path) -> None:
    codes = {"q.weight": Raw("F8_E4M3", (1,), b"\x48"), "q.weight_scale": f32(0.25)}
    scaled = write_safetensors(folder / "scaled.safetensors", codes)
    with pytest.raises(CheckpointError, match="FP8 tensors have different scales"):
        merge_and_verify(scaled, write_three_inputs(folder)[0], dtype="f32")
