"""Weights and options of merged files that are merged again."""

from __future__ import annotations

from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.checkpoint import merge, verify
from spikemesh.errors import CheckpointError
from tests.checkpoint.conftest import place
from tests.checkpoint.files import Raw, f32, read_safetensors, values, write_safetensors

NAMES = ("q.weight", "q.bias", "k[0].weight", "k[0].bias")
PATTERNS = ("q.*", "*.bias", "q.bias", "k*", "*")
WEIGHTS = st.sampled_from([1, 3, 0.7, 0.25, 0.703923594419])
SAID = st.lists(st.tuples(st.integers(0, 1), st.sampled_from(PATTERNS), WEIGHTS), max_size=3)
STEP = st.tuples(st.lists(st.integers(0, 9), min_size=2, max_size=2), st.lists(WEIGHTS, min_size=2, max_size=2), SAID)


def three(folder: Path) -> list[Path]:
    held = {"a": 1, "b": 3, "c": 8}
    return [write_safetensors(folder / f"{n}.safetensors", dict.fromkeys(NAMES, f32(x))) for n, x in held.items()]


def merged(*inputs: Path, **options: Any) -> Path:
    out = inputs[0].with_name(f"merged{len([*inputs[0].parent.iterdir()])}.safetensors")
    merge(inputs, out=out, **options)
    assert not verify(out, []).differences
    return out


def numbers(path: Path) -> dict[str, float]:
    return {name: values(raw)[0] for name, raw in read_safetensors(path).items()}


@given(st.sampled_from(["mean", "sum"]), st.lists(STEP, min_size=2, max_size=3))
def test_weights_mean_for_a_merged_file_what_they_mean_for_its_numbers(rule: str, steps: list[Any]) -> None:
    with place() as folder:
        files = three(folder)
        for chosen, weights, said in steps:
            inputs = [files[-1 - chosen[0] % 2], files[chosen[1] % len(files)]]
            weight_of = [f"{i + 1}:{pattern}={weight}" for i, pattern, weight in said]
            files.append(merged(*inputs, rule=rule, weights=weights, weight_of=weight_of))
            for name, seen in numbers(files[-1]).items():
                due = dict(enumerate(weights)) | {i: w for i, pattern, w in said if fnmatchcase(name, pattern)}
                total = sum(weight * numbers(inputs[i])[name] for i, weight in due.items())
                assert seen == pytest.approx(total / (1 if rule == "sum" else sum(due.values())), rel=1e-4)


def test_without_weights_grouping_and_order_are_free(folder: Path) -> None:
    a, b, c = three(folder)
    first, second = "a:q.*=3", "c:*.bias=0.5"
    ab, flat = merged(a, b, weight_of=[first]), merged(a, b, c, weight_of=[first, second])
    for inputs in ((ab, c), (c, ab), (c, b, ab), (flat, c)):
        assert merged(*inputs, weight_of=[second]).read_bytes() == flat.read_bytes()
    with pytest.raises(CheckpointError, match="weights 3 and 2"):
        merged(ab, merged(a, c, weight_of=["a:q.*=2"]))


def test_a_weight_of_a_sum_keeps_the_signs_in_it(folder: Path) -> None:
    a, b, c = three(folder)
    inner = merged(a, b, rule="sum", weights=[2, -1])
    assert numbers(merged(inner, c, weight_of=["1:q.bias=2"])) == dict.fromkeys(NAMES, 7) | {"q.bias": 6}


def test_a_sum_takes_either_of_its_files_out_again(folder: Path) -> None:
    a, b, c = three(folder)
    both = merged(a, b, base=c, rule="sum")
    for gone, left in ((a, b), (b, a)):
        assert merged(both, gone, weights=[1, -1]).read_bytes() == merged(left, base=c, rule="sum").read_bytes()
    with pytest.raises(CheckpointError, match="add up to 0"):
        merged(both, both, weights=[1, -1])
    with pytest.raises(CheckpointError, match="add up to 0"):
        merged(both, a, weights=[1, -1], weight_of=["a:q.*=1"])


def test_recorded_options_go_on_beside_new_ones(folder: Path) -> None:
    a, b, c = three(folder)
    ab = merged(a, b, skip=["q.bias"], take=["q.weight=a"])
    assert numbers(merged(ab, c, skip=["k*.bias"], weight_of=["c:k*=2"])) == {"q.weight": 1, "k[0].weight": 5}
    assert numbers(merged(ab, c, take=["k*=c"])) == {"q.weight": 1, "k[0].weight": 8, "k[0].bias": 8}


def test_what_is_said_anew_counts(folder: Path) -> None:
    a, b, c = three(folder)
    assert numbers(merged(merged(a, b, take=["q.*=a"]), c, weight_of=["c:q.*=2"]))["q.bias"] == 5
    differing = [merged(a, b, weight_of=[f"a:q.*={weight}"]) for weight in (2, 5)]
    assert numbers(merged(*differing, a, weight_of=["a:q.*=3"]))["q.bias"] == 1.5
    skipping = merged(a, b, skip=NAMES[:2]), merged(b, c, skip=NAMES[1::-1])
    assert numbers(merged(*skipping, skip=["k*.bias"])) == {"k[0].weight": 4}


def test_what_is_taken_from_a_merged_file_is_as_it_is_there_or_refused(folder: Path) -> None:
    a, b, c = three(folder)
    ab = merged(a, b, take=["q.bias=a"])
    assert numbers(merged(ab, c, weights=[1, 3], take=["q.weight=1"]))["q.weight"] == 2
    for other, pattern in ((c, "q.*"), (a, "q.weight")):
        with pytest.raises(CheckpointError, match="--as-is"):
            merged(ab, other, weights=[1, 1], take=[f"{pattern}=1"])


def test_weights_that_never_meet_need_not_fit_together(folder: Path) -> None:
    report = merge(three(folder), out=None, weight_of=["a:q.*=0.00001", "a:k*=10000"])
    assert not report.weights_rounded


def test_an_input_is_named_as_it_was_typed(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(folder)
    a, b, _ = (Path(path.name) for path in three(folder))
    assert numbers(merged(a, b, take=["q.*=./b.safetensors"]))["q.bias"] == 3


def test_a_wider_type_is_no_way_round_a_scale(folder: Path) -> None:
    codes = {"q.weight": Raw("F8_E4M3", (1,), b"\x48"), "q.weight_scale": f32(0.25)}
    scaled = write_safetensors(folder / "scaled.safetensors", codes)
    with pytest.raises(CheckpointError, match="8-bit floats that are scaled"):
        merged(scaled, three(folder)[0], dtype="f32")
