"""Tests for how weights and take rules are resolved, especially when merged files are merged again."""

from __future__ import annotations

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
WEIGHTS = st.sampled_from([1, 3, 0.7, 0.25, 0.703923594419])
STEP = st.tuples(st.lists(st.integers(0, 9), min_size=2, max_size=2), st.lists(WEIGHTS, min_size=2, max_size=2))

ORIGINALS: dict[Path, list[Path]] = {}
BASES: dict[Path, Path | None] = {}
"""The sources and the base of each output of `merge_and_verify`, which later merges must pass again."""


def write_three_inputs(folder: Path) -> list[Path]:
    constants = {"a": 1, "b": 3, "c": 8}
    return [write_safetensors(folder / f"{n}.safetensors", dict.fromkeys(NAMES, f32(x))) for n, x in constants.items()]


def merge_and_verify(*inputs: Path, **options: Any) -> Path:
    out = inputs[0].with_name(f"merged{len([*inputs[0].parent.iterdir()])}.safetensors")
    originals = {source for path in inputs for source in ORIGINALS.get(path, ())}
    if "base" not in options:
        options["base"] = next((BASES[path] for path in inputs if path in BASES), None)
    report = merge(inputs, out=out, sources=sorted(originals), **options)
    ORIGINALS[out] = list(report.sources.values())
    BASES[out] = options["base"]
    assert not verify(out, ORIGINALS[out], base=BASES[out]).differences
    return out


def read_values(path: Path) -> dict[str, float]:
    return {name: values(raw)[0] for name, raw in read_safetensors(path).items()}


@pytest.mark.long
@given(st.sampled_from(["mean", "sum"]), st.lists(STEP, min_size=2, max_size=3))
def test_weighting_a_merged_input_equals_weighting_its_values(method: str, steps: list[Any]) -> None:
    with temp_folder() as folder:
        files = write_three_inputs(folder)
        for chosen, weights in steps:
            inputs = [files[-1 - chosen[0] % 2], files[chosen[1] % len(files)]]
            files.append(merge_and_verify(*inputs, method=method, weights=weights))
            for name, actual in read_values(files[-1]).items():
                total = sum(weight * read_values(path)[name] for path, weight in zip(inputs, weights, strict=True))
                assert actual == pytest.approx(total / (1 if method == "sum" else sum(weights)), rel=1e-4)


def test_weight_preserves_signs_within_a_sum(folder: Path) -> None:
    a, b, c = write_three_inputs(folder)
    inner = merge_and_verify(a, b, method="sum", weights=[2, -1])
    assert read_values(merge_and_verify(inner, c, weights=[2, 1])) == dict.fromkeys(NAMES, 6)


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
        merge_and_verify(both, a, weights=[1, -1], take=["q.*=a"])


def test_recorded_rules_combine_with_new_ones(folder: Path) -> None:
    a, b, c = write_three_inputs(folder)
    ab = merge_and_verify(a, b, exclude=["q.bias"], take=["q.weight=a"])
    assert read_values(merge_and_verify(ab, c, exclude=["k*.bias"])) == {"q.weight": 1, "k[0].weight": 4}
    assert read_values(merge_and_verify(ab, c, take=["k*=c"])) == {"q.weight": 1, "k[0].weight": 8, "k[0].bias": 8}


def test_new_rules_override_recorded_ones(folder: Path) -> None:
    a, b, c = write_three_inputs(folder)
    taking = merge_and_verify(a, b, take=["q.*=a"])
    assert read_values(merge_and_verify(taking, c, take=["q.*=c"]))["q.bias"] == 8
    excluding = merge_and_verify(a, b, exclude=NAMES[:2]), merge_and_verify(b, c, exclude=NAMES[1::-1])
    assert read_values(merge_and_verify(*excluding, exclude=["k*.bias"])) == {"k[0].weight": 4}


def test_take_from_merged_input_is_exact_or_rejected(folder: Path) -> None:
    a, b, c = write_three_inputs(folder)
    ab = merge_and_verify(a, b, take=["q.bias=a"])
    for weights in (None, [1, 3]):
        merged = read_values(merge_and_verify(ab, c, weights=weights, take=[f"q.weight={ab.stem}"]))
        assert merged["q.weight"] == 2 != merged["k[0].weight"]
    for other, pattern in ((c, "q.*"), (a, "q.weight")):
        with pytest.raises(CheckpointError, match="--no-expand"):
            merge_and_verify(ab, other, weights=[1, 1], take=[f"{pattern}=1"])


def test_take_accepts_relative_path(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(folder)
    a, b, _ = (Path(path.name) for path in write_three_inputs(folder))
    assert read_values(merge_and_verify(a, b, take=["q.*=./b.safetensors"]))["q.bias"] == 3


def test_scaled_fp8_is_rejected_even_with_wider_dtype(folder: Path) -> None:
    codes = {"q.weight": Raw("F8_E4M3", (1,), b"\x48"), "q.weight_scale": f32(0.25)}
    scaled = write_safetensors(folder / "scaled.safetensors", codes)
    with pytest.raises(CheckpointError, match="FP8 tensors have different scales"):
        merge_and_verify(scaled, write_three_inputs(folder)[0], dtype="f32", keep_unmatched=True)
