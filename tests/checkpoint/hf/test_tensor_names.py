"""Test that tensors are matched by name, that named prefixes are stripped, and that other differences are refused."""

from __future__ import annotations

import re
from itertools import permutations
from pathlib import Path

import pytest

from spikemesh.checkpoint import inspect, merge, verify
from spikemesh.errors import CheckpointError
from tests.checkpoint.files import f32, i64, to_torch_tensors, write, write_safetensors, write_torch
from tests.checkpoint.test_real_world_cases import merge_and_verify

NAMES = ("fc.weight", "fc.bias", "norm.weight")


def make_model(value: float, prefix: str = "", *extra_names: str) -> dict:
    return dict.fromkeys([*(prefix + name for name in NAMES), *extra_names], f32(value))


def get_hinted_options(inputs: list[Path], **options: object) -> dict[str, list[str]]:
    """Check that the merge is refused in every order, and return the options that the last error recommends."""
    for order in permutations(inputs):
        with pytest.raises(CheckpointError) as caught:
            merge(order, out=None, **options)  # type: ignore[arg-type]
    recommended: dict[str, list[str]] = {}
    for name, value in re.findall(r"--([a-z-]+) ?([^ )]*)", caught.value.hint):
        recommended.setdefault(name.replace("-", "_"), []).append(value)
    return recommended


@pytest.mark.parametrize(
    "prefixes",
    [("", "module."), ("", "state_dict.module._orig_mod."), ("_orig_mod.", "module."), ("model.", "model.module.")],
)
def test_different_prefixes_are_refused_with_the_option_that_helps(folder: Path, prefixes: tuple[str, str]) -> None:
    paths = write(folder, a=make_model(1, prefixes[0]), b=make_model(3, prefixes[1]))
    options = get_hinted_options(paths)
    assert options == {"strip_prefix": sorted(filter(None, prefixes))}
    report, result = merge_and_verify(folder, paths, **options)
    assert result == make_model(2)
    assert report.sources.keys() == {inspect(path).content_hash for path in paths}


def test_suggestion_includes_the_prefixes_that_are_stripped_already(folder: Path) -> None:
    paths = write(folder, a=make_model(1), b=make_model(2, "x."), c=make_model(3, "y."))
    assert get_hinted_options(paths, strip_prefix=["y."]) == {"strip_prefix": ["x.", "y."]}


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        ("a.LayerNorm.gamma", "a.LayerNorm.weight"),
        ("a._orig_mod.weight", "a.weight"),
        ("module.a.weight", "a.weight"),
        ("classifier.weight", "score.weight"),
    ],
)
def test_names_that_differ_in_a_few_tensors_are_refused_and_shown(folder: Path, ours: str, theirs: str) -> None:
    paths = write(folder, a=make_model(1, "", ours), b=make_model(3, "", theirs))
    assert get_hinted_options(paths).keys() == {"exclude", "keep_unmatched"}
    with pytest.raises(CheckpointError) as caught:
        merge(paths[:1], base=paths[1], out=None)
    assert repr(ours) in str(caught.value) and repr(theirs) in str(caught.value)
    assert merge_and_verify(folder, paths, exclude=[ours])[1] == make_model(2) | {theirs: f32(3)}
    assert merge_and_verify(folder, paths, keep_unmatched=True)[1] == make_model(2) | {ours: f32(1), theirs: f32(3)}


def test_two_pairs_of_matching_inputs_are_refused(folder: Path) -> None:
    paths = write(folder, a=make_model(1), b=make_model(2), c=make_model(3, "module."), d=make_model(4, "module."))
    assert get_hinted_options(paths) == {"strip_prefix": ["module."]}


def test_inputs_may_lack_tensors_if_one_model_has_all(folder: Path) -> None:
    whole, first, second = write(folder, whole={"v": f32(1), "w": f32(1)}, first={"v": f32(3)}, second={"w": f32(5)})
    assert merge_and_verify(folder, [first, second, whole])[1] == {"v": f32(2), "w": f32(3)}
    assert merge_and_verify(folder, [first, second], base=whole)[1] == {"v": f32(3), "w": f32(5)}
    assert "keep_unmatched" in get_hinted_options([first, second])


def test_integer_buffers_neither_prevent_nor_justify_a_merge(folder: Path) -> None:
    a, b, c, d = write(
        folder,
        a={"w": f32(1), "step": i64(3)},
        b={"w": f32(3), "ids": i64(3)},
        c={"v": f32(1), "step": i64(3)},
        d={"step": i64(3)},
    )
    assert merge_and_verify(folder, [a, b])[1].keys() == {"w", "step", "ids"}
    assert merge_and_verify(folder, [a, d])[1].keys() == {"w", "step"}
    assert "keep_unmatched" in get_hinted_options([a, c])


def test_prefix_that_all_inputs_share_is_kept(folder: Path) -> None:
    paths = write(folder, a=make_model(1, "module."), b=make_model(3, "module."))
    assert merge_and_verify(folder, paths)[1] == make_model(2, "module.")


def test_model_in_a_training_checkpoint_is_matched(folder: Path) -> None:
    plain = write_safetensors(folder / "plain.safetensors", make_model(1))
    nested = write_torch(folder / "nested.pt", {**to_torch_tensors(make_model(3, "net.", "optimizer.m")), "epoch": 4})
    options = get_hinted_options([plain, nested])
    report, result = merge_and_verify(folder, [plain, nested], exclude=["optimizer.*"], **options)
    assert result == make_model(2)
    assert report.ignored == {str(nested): {"epoch": "not a tensor"}}


def test_prefix_is_stripped_from_the_base_and_the_mask(folder: Path) -> None:
    base, mask, a, b = write(
        folder, base={"x.w": f32(1, 1)}, mask={"y.w_mask": f32(0, 1)}, a={"w": f32(5, 5)}, b={"w": f32(1, 1)}
    )
    assert get_hinted_options([a, b], base=base) == {"strip_prefix": ["x."]}
    extras = {"base": base, "mask_from": mask}
    report = merge([a, b], out=folder / "out.safetensors", strip_prefix=["x.", "y."], **extras)
    assert merge([report.out], sources=[a, b], out=None, **extras).tensors["w"].tolist() == [5, 3]
    assert verify(report.out, [a, b], **extras).differences == ()


def test_stripping_does_not_depend_on_the_grouping_or_the_order_of_prefixes(folder: Path) -> None:
    paths = write(folder, a=make_model(1), b=make_model(2, "x."), c=make_model(4), d=make_model(8, "x.y."))
    flat = merge(paths, out=folder / "flat.safetensors", strip_prefix=["x.y.", "x.", "x."]).out
    ab = merge(paths[:2], out=folder / "ab.safetensors", strip_prefix=["x."]).out
    cd = merge(paths[2:], out=folder / "cd.safetensors", strip_prefix=["x.y."]).out
    for inputs, prefixes in (([ab, cd], []), ([cd, ab], []), ([*paths[2:], ab], ["x.y."])):
        out = merge(inputs, sources=paths, out=folder / "out.safetensors", strip_prefix=prefixes, force=True).out
        assert out.read_bytes() == flat.read_bytes()
    assert verify(flat, paths).differences == ()


def test_keep_unmatched_is_inherited_from_any_merged_input(folder: Path) -> None:
    paths = write(folder, a=make_model(1, "", "x"), b=make_model(2, "", "y"), c=make_model(3), d=make_model(4))
    ab = merge(paths[:2], out=folder / "ab.safetensors", keep_unmatched=True).out
    cd = merge(paths[2:], out=folder / "cd.safetensors").out
    flat = merge(paths, out=None, keep_unmatched=True)
    for inputs in ([ab, cd], [cd, ab]):
        assert merge(inputs, sources=paths, out=None).recipe == flat.recipe


@pytest.mark.parametrize("name", ["x.w", "x.", "x.__metadata__", "y.w"])
def test_prefix_that_loses_a_tensor_or_matches_nothing_is_rejected(folder: Path, name: str) -> None:
    with pytest.raises(CheckpointError, match=r"'x\."):
        merge(write(folder, a={"w": f32(1), name: f32(2)}), out=folder / "out.safetensors", strip_prefix=["x."])
    assert not (folder / "out.safetensors").exists()


@pytest.mark.parametrize("prefixes", [["module"], [""], "module."])
def test_malformed_prefix_is_rejected(folder: Path, prefixes: list[str]) -> None:
    with pytest.raises(ValueError, match="prefix"):
        merge(write(folder, a=make_model(1, "module.")), out=None, strip_prefix=prefixes)
