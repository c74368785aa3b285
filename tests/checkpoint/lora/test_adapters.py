"""Tests for merging, stacking and unmerging LoRA adapters: exact values, identical bytes, and rejected inputs."""

from __future__ import annotations

import json
import math
import shutil
from fractions import Fraction
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from spikemesh.checkpoint import inspect, open_checkpoint, preview, verify
from spikemesh.checkpoint import merge as merge_checkpoints
from spikemesh.checkpoint.file_index import CACHE_VARIABLE
from spikemesh.checkpoint.io.writer import CheckpointWriter
from spikemesh.checkpoint.lora import AdapterReport, merge_adapters, stack_adapters, unmerge
from spikemesh.checkpoint.lora.residual import get_residual_path
from spikemesh.errors import CheckpointError, InvalidData, StoreError
from tests.checkpoint.adapter_folders import SHAPES, Matrix, write_adapter, write_base

WEIGHTS = ("0.7", "-1", "2/3", "1")


@pytest.fixture(autouse=True)
def _cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(CACHE_VARIABLE, str(tmp_path / "cache"))


@pytest.fixture
def adapters(tmp_path: Path) -> list[Path]:
    """Write a base and four adapters with different ranks, scales and dtypes."""
    write_base(tmp_path / "base.safetensors")
    folders = [tmp_path / f"adapter{i}" for i in range(4)]
    write_adapter(folders[0], seed=1, rank=4, alpha=16)
    write_adapter(folders[1], seed=2, rank=3, alpha=8, use_rslora=True, dtype=np.float16)
    write_adapter(folders[2], seed=3, rank=5, alpha=7, alpha_pattern={"k_proj": 3})
    write_adapter(folders[3], seed=4, rank=2, shapes={"l.q_proj.weight": SHAPES["l.q_proj.weight"]}, dtype=np.float64)
    return folders


def merge(adapters: list[Path], out: str, weights: Any = WEIGHTS, **options: Any) -> AdapterReport:
    folder = adapters[0].parent
    return merge_adapters(adapters, base=folder / "base.safetensors", out=folder / out, weights=weights, **options)


def compute_exact(base: Matrix, terms: list[tuple[Fraction, Matrix, Matrix]]) -> list[list[Fraction]]:
    """Compute `base + sum(coefficient * B @ A)` in exact fractions."""
    rows, columns = base.shape
    return [
        [
            Fraction(float(base[i, j]))
            + sum(
                (
                    c * Fraction(float(b[i, k])) * Fraction(float(a[k, j]))
                    for c, b, a in terms
                    for k in range(a.shape[0])
                ),
                Fraction(),
            )
            for j in range(columns)
        ]
        for i in range(rows)
    ]


def test_merge_is_exact_sum_rounded_once(adapters: list[Path]) -> None:
    merge(adapters, "out.safetensors")
    base, out = (load_file(adapters[0].parent / name) for name in ("base.safetensors", "out.safetensors"))
    scales = {
        "l.q_proj.weight": (16 / 4, 8 / math.sqrt(3), 7 / 5, 8 / 2),
        "l.k_proj.weight": (16 / 4, 8 / math.sqrt(3), 3 / 5),
    }
    for name, by_adapter in scales.items():
        module = "base_model.model." + name.removesuffix(".weight")
        terms = []
        for folder, weight, scale in zip(adapters, WEIGHTS, by_adapter, strict=False):
            factors = load_file(folder / "adapter_model.safetensors")
            a, b = factors[f"{module}.lora_A.weight"], factors[f"{module}.lora_B.weight"]
            terms.append((Fraction(weight) * Fraction(scale), b, a))
        expected = compute_exact(base[name], terms)
        for i, row in enumerate(expected):
            for j, value in enumerate(row):
                actual = out[name][i, j]
                step = Fraction(float(np.spacing(np.abs(actual)))) / 2
                assert abs(Fraction(float(actual)) - value) <= step, (name, i, j)
    for name in ("norm.weight", "ids"):
        assert out[name].tobytes() == base[name].tobytes()


def test_merge_is_order_independent(adapters: list[Path]) -> None:
    merge(adapters, "one.safetensors")
    merge(adapters[::-1], "other.safetensors", WEIGHTS[::-1])
    folder = adapters[0].parent
    assert (folder / "one.safetensors").read_bytes() == (folder / "other.safetensors").read_bytes()


@pytest.mark.parametrize("dtype", ["keep", "f32", "bf16"])
@pytest.mark.parametrize("restore_from", ["residual", "sources"])
def test_unmerge_equals_merge_of_remaining_adapters(adapters: list[Path], dtype: str, restore_from: str) -> None:
    folder = adapters[0].parent
    merge(adapters, "all.safetensors", keep_residual=restore_from == "residual", dtype=dtype)
    remaining, removed = [adapters[0], adapters[3]], [adapters[1], adapters[2]]
    merge(remaining, "fresh.safetensors", [WEIGHTS[0], WEIGHTS[3]], dtype=dtype)
    if restore_from == "residual":  # hide the base and the remaining adapters
        (folder / "base.safetensors").rename(folder / "hidden.safetensors")
        for path in remaining:
            path.rename(path.with_name("hidden" + path.name))
    unmerge(folder / "all.safetensors", removed, out=folder / "back.safetensors")
    assert (folder / "back.safetensors").read_bytes() == (folder / "fresh.safetensors").read_bytes()


@pytest.mark.parametrize("dtype", ["keep", "f32", "bf16"])
@pytest.mark.parametrize("keep_residual", [True, False])
def test_unmerging_all_adapters_restores_base(adapters: list[Path], dtype: str, keep_residual: bool) -> None:
    folder = adapters[0].parent
    merge(adapters, "all.safetensors", keep_residual=keep_residual, dtype=dtype)
    report = unmerge(folder / "all.safetensors", adapters, out=folder / "back.safetensors")
    base, back = (open_checkpoint(folder / name) for name in ("base.safetensors", "back.safetensors"))
    assert report.recipe is None
    assert back.metadata == base.metadata
    for name, tensor in base.tensors.items():
        data, restored = bytearray(tensor.size_bytes), bytearray(tensor.size_bytes)
        tensor.read(0, memoryview(data))
        back.tensors[name].read(0, memoryview(restored))
        assert (back.tensors[name].dtype, restored) == (tensor.dtype, data), name


def test_output_can_be_verified_and_inspected(adapters: list[Path]) -> None:
    out = adapters[0].parent / "out.safetensors"
    recipe = merge(adapters, "out.safetensors").recipe
    assert verify(out, adapters).differences == ()
    assert verify(out, []).recipe == recipe
    report = inspect(out)
    assert (report.recipe, report.unchanged) == (recipe, True)
    assert set(report.source_paths.values()) == {path / "adapter_model.safetensors" for path in adapters}
    data = bytearray(out.read_bytes())
    data[-1] ^= 1
    out.write_bytes(data)
    assert [difference.tensor for difference in verify(out, adapters).differences] == ["norm.weight"]


def test_full_merge_does_not_inherit_adapter_recipe(adapters: list[Path]) -> None:
    folder = adapters[0].parent
    for name in ("one", "other"):
        merge(adapters, f"{name}.safetensors", dtype="f32" if name == "one" else "keep")
    merge_checkpoints([folder / "one.safetensors"], out=folder / "m.safetensors")
    assert "spikemesh.adapters" not in open_checkpoint(folder / "m.safetensors").metadata


def test_unmerge_rejects_modified_model(adapters: list[Path]) -> None:
    folder = adapters[0].parent
    merge(adapters, "all.safetensors", keep_residual=True)
    data = bytearray((folder / "all.safetensors").read_bytes())
    data[-1] ^= 1
    (folder / "all.safetensors").write_bytes(data)
    with pytest.raises(InvalidData, match="cannot restore the base"):
        unmerge(folder / "all.safetensors", adapters[:1], out=folder / "back.safetensors")
    assert not (folder / "back.safetensors").exists()


def test_unmerge_rejects_residual_of_another_merge(adapters: list[Path]) -> None:
    folder = adapters[0].parent
    merge(adapters[:2], "one.safetensors", WEIGHTS[:2], keep_residual=True)
    merge(adapters, "all.safetensors")
    with pytest.raises(CheckpointError, match="belongs to a different merge"):
        unmerge(
            folder / "all.safetensors",
            adapters[:1],
            out=folder / "back.safetensors",
            residual=get_residual_path(folder / "one.safetensors"),
        )


def test_fully_trained_tensor_adds_its_difference_from_base(tmp_path: Path) -> None:
    base = write_base(tmp_path / "base.safetensors")
    trained = np.array([2, 5, -1], np.float32)
    saved = {"base_model.model.norm.weight": trained}
    write_adapter(tmp_path / "a", seed=1, tensors=saved, modules_to_save=["norm"])
    write_adapter(tmp_path / "b", seed=2)
    folders = [tmp_path / "a", tmp_path / "b"]
    merge(folders, "out.safetensors", ["0.5", "1"], keep_residual=True)
    halfway = (base["norm.weight"].astype(np.float64) + trained) / 2
    assert np.array_equal(load_file(tmp_path / "out.safetensors")["norm.weight"], halfway.astype(np.float16))
    unmerge(tmp_path / "out.safetensors", folders, out=tmp_path / "back.safetensors")
    assert load_file(tmp_path / "back.safetensors")["norm.weight"].tobytes() == base["norm.weight"].tobytes()


def test_merge_handles_transposed_weights(tmp_path: Path) -> None:
    base = {"c.weight": np.zeros((8, 8), np.float32), "d.weight": np.zeros((3, 5), np.float32)}
    save_file(base, tmp_path / "base.safetensors")
    shapes = {"c.weight": (8, 8), "d.weight": (5, 3)}
    factors = write_adapter(tmp_path / "a", seed=1, rank=1, alpha=1, shapes=shapes, fan_in_fan_out=True)
    merge([tmp_path / "a"], "out.safetensors", None)
    out = load_file(tmp_path / "out.safetensors")
    for name in ("c", "d"):
        a, b = (factors[f"base_model.model.{name}.lora_{side}.weight"].astype(np.float64) for side in "AB")
        assert np.array_equal(out[f"{name}.weight"], (b @ a).T.astype(np.float32))


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"use_dora": True}, "DoRA"),
        ({"peft_type": "LOHA"}, "LOHA"),
        ({"bias": "all"}, "bias"),
        ({"init_lora_weights": "pissa"}, "pissa"),
        ({"layer_replication": [[0, 2]]}, "replicated"),
    ],
)
def test_merge_rejects_lora_variants_by_name(tmp_path: Path, config: dict[str, object], message: str) -> None:
    write_base(tmp_path / "base.safetensors")
    write_adapter(tmp_path / "a", seed=1, **config)
    with pytest.raises(CheckpointError, match=message):
        merge([tmp_path / "a"], "out.safetensors", None)


def test_merge_rejects_unknown_adapter_tensor(tmp_path: Path) -> None:
    write_base(tmp_path / "base.safetensors")
    name = "base_model.model.l.q_proj.lora_magnitude_vector"
    write_adapter(tmp_path / "a", seed=1, tensors={name: np.ones(12, np.float32)})
    with pytest.raises(CheckpointError, match="lora_magnitude_vector"):
        merge([tmp_path / "a"], "out.safetensors", None)


def test_merge_rejects_base_without_targets(adapters: list[Path]) -> None:
    save_file({"other.weight": np.zeros((2, 2), np.float32)}, adapters[0].parent / "strange.safetensors")
    with pytest.raises(CheckpointError, match=r"l\.k_proj\.weight.*other\.weight"):
        merge_adapters(
            adapters, base=adapters[0].parent / "strange.safetensors", out=adapters[0].parent / "o.safetensors"
        )


@pytest.mark.parametrize("is_base_longer", [True, False])
def test_merge_tolerates_name_prefix_mismatch(tmp_path: Path, is_base_longer: bool) -> None:
    """PEFT names GPT-2's tensors `transformer.h.0.…`, but the file on the Hugging Face Hub uses `h.0.…`."""
    tensors = write_base(tmp_path / "base.safetensors")
    longer = {f"transformer.{name}": shape for name, shape in SHAPES.items()}
    write_adapter(tmp_path / "plain", seed=1)
    write_adapter(tmp_path / "longer", seed=1, shapes=longer)
    if is_base_longer:
        save_file({f"transformer.{name}": tensor for name, tensor in tensors.items()}, tmp_path / "base.safetensors")
    base, results = tmp_path / "base.safetensors", []
    for name in ("plain", "longer"):
        merge_adapters([tmp_path / name], base=base, out=tmp_path / f"{name}.safetensors", keep_residual=True)
        results.append(load_file(tmp_path / f"{name}.safetensors"))
        assert not verify(tmp_path / f"{name}.safetensors", []).differences
        unmerge(tmp_path / f"{name}.safetensors", [tmp_path / name], out=tmp_path / f"back-{name}.safetensors")
        assert (tmp_path / f"back-{name}.safetensors").read_bytes()[-200:] == base.read_bytes()[-200:]
    assert results[0].keys() == results[1].keys()
    assert all((results[0][name] == results[1][name]).all() for name in results[0])


@pytest.mark.parametrize("pattern", ["(a+)+", "(?P<x>a)", ".*.*.*", "a" * 300, "(", "a?" * 30, "(a|a)" * 30])
def test_config_rejects_slow_regular_expressions(tmp_path: Path, pattern: str) -> None:
    write_base(tmp_path / "base.safetensors")
    write_adapter(tmp_path / "a", seed=1, alpha_pattern={pattern: 1})
    with pytest.raises(InvalidData, match="pattern"):
        merge([tmp_path / "a"], "out.safetensors", None)


def test_duplicate_adapter_counts_once_or_sums_weights(adapters: list[Path]) -> None:
    folder = adapters[0].parent
    report = merge([adapters[0], adapters[0]], "once.safetensors", None)
    assert list(report.copies) == [str(adapters[0])]
    merge([adapters[0]], "one.safetensors", None)
    assert (folder / "once.safetensors").read_bytes() == (folder / "one.safetensors").read_bytes()
    merge([adapters[0], adapters[0]], "twice.safetensors", ["1", "2"])
    merge([adapters[0]], "three.safetensors", ["3"])
    assert (folder / "twice.safetensors").read_bytes() == (folder / "three.safetensors").read_bytes()


def test_stack_equals_sum_of_adapters(adapters: list[Path]) -> None:
    folder, weights = adapters[0].parent, ["1", "-0.5", "1"]
    inputs = [adapters[0], adapters[0].with_name("half"), adapters[3]]
    write_adapter(inputs[1], seed=9, rank=3, alpha=6, dtype=np.float16)
    report = stack_adapters(inputs, out=folder / "stacked", weights=weights)
    assert (report.rank, report.num_modules) == (4 + 3 + 2, 2)
    merge([folder / "stacked"], "by_one.safetensors", None)
    merge(inputs, "by_all.safetensors", weights)
    one, all_ = (load_file(folder / f"by_{name}.safetensors") for name in ("one", "all"))
    assert {name: tensor.tobytes() for name, tensor in one.items()} == {n: t.tobytes() for n, t in all_.items()}
    config = json.loads((folder / "stacked" / "adapter_config.json").read_text())
    assert config["r"] == 9 and config["rank_pattern"] == {"l\\.k_proj": 7}


def test_stack_copies_aux_files_of_heaviest_adapter(tmp_path: Path) -> None:
    adapters = [tmp_path / text for text in ("light", "heavy")]
    for seed, path in enumerate(adapters):
        write_adapter(path, seed=seed, rank=4)
        (path / "tokenizer.json").write_text(path.name)
        (path / "README.md").write_text("scores")
    out = tmp_path / "stacked"
    report = stack_adapters(adapters, out=out, weights=["0.5", "1"])
    assert report.aux_files.source is not None and report.aux_files.source.folder == adapters[1]
    assert sorted(path.name for path in out.iterdir()) == [
        "adapter_config.json",
        "adapter_model.safetensors",
        "tokenizer.json",
    ]
    assert (out / "tokenizer.json").read_text() == "heavy"
    assert set(report.aux_files.skipped) == set(adapters), "each README is skipped and reported"
    assert (sorted(report.aux_files.files), report.aux_files.differing) == (["tokenizer.json"], ("tokenizer.json",))
    assert json.loads((out / "adapter_config.json").read_text())["r"] == 8, "the config is rebuilt, not copied"


def test_stack_is_written_atomically(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    adapters, out = [tmp_path / "a", tmp_path / "b"], tmp_path / "stacked"
    for seed, path in enumerate(adapters):
        write_adapter(path, seed=seed, rank=4)
    stack_adapters(adapters[:1], out=out)
    before = {path.name: path.read_bytes() for path in out.iterdir()}
    listing = sorted(path.name for path in out.parent.iterdir())
    with monkeypatch.context() as patch:
        patch.setattr(CheckpointWriter, "_rename", _fail)
        with pytest.raises(StoreError):
            stack_adapters(adapters, out=out, force=True)
    assert {path.name: path.read_bytes() for path in out.iterdir()} == before
    assert sorted(path.name for path in out.parent.iterdir()) == listing
    stack_adapters(adapters, out=out, force=True)
    assert {path.name: path.read_bytes() for path in out.iterdir()} != before


def _fail(_: CheckpointWriter) -> None:
    raise StoreError("no")


def test_full_merge_rejects_adapters(adapters: list[Path]) -> None:
    with pytest.raises(CheckpointError, match="averaging LoRA factors"):
        merge_checkpoints(adapters, out=adapters[0].parent / "mean.safetensors")


def test_stack_rejects_inexact_coefficients(adapters: list[Path]) -> None:
    with pytest.raises(CheckpointError, match="exactly"):
        stack_adapters(adapters[:2], out=adapters[0].parent / "stacked", weights=["1/3", "1"])
    with pytest.raises(CheckpointError, match=r"coefficients 4 and 0\.6 \(weight \* alpha / rank\).*--base"):
        stack_adapters([adapters[0], adapters[2]], out=adapters[0].parent / "stacked")  # incompatible scales


def test_unmerge_ignores_outdated_residual(adapters: list[Path]) -> None:
    """Unmerging in place leaves an outdated residual file behind, so the next unmerge must use the sources."""
    out = merge(adapters, "out.safetensors", keep_residual=True).out
    unmerge(out, adapters[:1], out=out, force=True)
    report = unmerge(out, adapters[1:2], out=out.parent / "back.safetensors")
    fresh = merge(adapters[2:], "fresh.safetensors", WEIGHTS[2:]).out
    assert report.residual is None and report.out.read_bytes() == fresh.read_bytes()


def test_preview_matches_merge(adapters: list[Path]) -> None:
    folder = adapters[0].parent
    shutil.copytree(adapters[0], folder / "copy")
    inputs = [adapters[3], adapters[0], folder / "copy"]
    arguments: dict[str, Any] = {"weights": ["0.5", "1", "2"], "dtype": "f32", "base": folder / "base.safetensors"}
    plan = preview(inputs, out=folder / "out.safetensors", **arguments)
    assert not (folder / "out.safetensors").exists()
    assert {tensor.name: (tensor.action, len(tensor.sources)) for tensor in plan.tensors} == {
        "ids": ("kept from the base", 1),
        "l.k_proj.weight": ("summed", 2),
        "l.q_proj.weight": ("summed", 3),
        "norm.weight": ("cast to the output dtype", 1),
    }
    report = merge_adapters(inputs, out=folder / "out.safetensors", **arguments)
    assert report.recipe is not None
    weights = {str(report.adapters[source.content_hash]): source.weight for source in report.recipe.sources}
    assert plan.weights == weights == {str(adapters[3]): Fraction(1, 2), str(adapters[0]): 3}
    assert (plan.copies, plan.result_bytes) == (report.copies, report.bytes_written)
    output = load_file(folder / "out.safetensors")
    assert {tensor.name: tensor.shape for tensor in plan.tensors} == {name: t.shape for name, t in output.items()}


def test_preview_raises_same_errors_as_merge(adapters: list[Path]) -> None:
    folder = adapters[0].parent
    write_base(folder / "other.safetensors")
    write_adapter(folder / "strange", seed=9, shapes={"gone.weight": (3, 3)})
    with pytest.raises(CheckpointError, match="tensors that the base does not have: 'gone"):
        preview([folder / "strange"], base=folder / "other.safetensors", out=folder / "out")
    write_adapter(folder / "wide", seed=9, shapes={"l.q_proj.weight": (12, 9)})
    with pytest.raises(CheckpointError, match="belong to different models"):
        preview([adapters[0], folder / "wide"], out=folder / "out")
    with pytest.raises(ValueError, match="an adapter is a folder"):
        preview(adapters, out=folder / "out.safetensors")
    with pytest.raises(ValueError, match="LoRA adapters support only"):
        preview(adapters, exclude=["*"])


def test_preview_matches_stack(adapters: list[Path]) -> None:
    folder, half = adapters[0].parent, adapters[0].with_name("half")
    write_adapter(half, seed=9, rank=3, alpha=6)
    plan = preview([adapters[0], half], out=folder / "out", weights=["1", "-0.5"])
    assert not (folder / "out").exists()
    report = stack_adapters([adapters[0], half], out=folder / "out", weights=["1", "-0.5"])
    assert (plan.rank, plan.num_modules, plan.weights) == (report.rank, report.num_modules, report.adapters)
    assert (plan.rank, plan.num_modules) == (4 + 3, 2) and plan.aux_files == report.aux_files


def test_stack_scales_float64_by_powers_of_two_unless_bits_are_lost(tmp_path: Path) -> None:
    adapters, weights = [tmp_path / "a", tmp_path / "b"], ["1", "-0.5"]
    for seed, path in enumerate(adapters):
        write_adapter(path, seed=seed, alpha=6, dtype=np.float64)
    base = tmp_path / "base.safetensors"
    write_base(base)
    stack_adapters(adapters, out=tmp_path / "both", weights=weights)
    merge_adapters([tmp_path / "both"], base=base, out=tmp_path / "by_one.safetensors")
    merge_adapters(adapters, base=base, out=tmp_path / "by_all.safetensors", weights=weights)
    one, all_ = (load_file(tmp_path / f"by_{name}.safetensors") for name in ("one", "all"))
    assert {name: tensor.tobytes() for name, tensor in one.items()} == {n: t.tobytes() for n, t in all_.items()}
    tensors = load_file(adapters[1] / "adapter_model.safetensors")
    name = "base_model.model.l.k_proj.lora_B.weight"
    tensors[name][0, 0] = 3 * 5e-324
    save_file(tensors, adapters[1] / "adapter_model.safetensors")
    with pytest.raises(
        CheckpointError, match=r"'l\.k_proj\.weight' have the coefficients 2 and -1 .* cannot represent"
    ):
        stack_adapters(adapters, out=tmp_path / "tiny", weights=weights)


# ---- new tensors and tied heads --------------------------------------------------------------------------------------


def make_saved(**tensors: list[list[float]]) -> dict[str, Matrix]:
    """Name fully trained tensors as PEFT does. `_dot_` in a keyword is replaced with a dot."""
    named = {name.replace("_dot_", "."): values for name, values in tensors.items()}
    return {f"base_model.model.{name}.weight": np.array(values, np.float32) for name, values in named.items()}


@pytest.mark.parametrize("restore_from", ["residual", "sources"])
def test_new_head_is_added_and_removed_with_its_adapter(adapters: list[Path], restore_from: str) -> None:
    """PEFT saves a classifier head automatically, and a user who downloads the adapter has no other copy of it."""
    folder = adapters[0].parent
    head = make_saved(classifier=[[1, 2], [3, 4]])
    write_adapter(folder / "classifier", seed=5, tensors=head, modules_to_save=["classifier"])
    all_adapters = [*adapters[:2], folder / "classifier"]
    merge(all_adapters, "all.safetensors", None, keep_residual=restore_from == "residual")
    merge(all_adapters[::-1], "other.safetensors", None)
    assert (folder / "all.safetensors").read_bytes() == (folder / "other.safetensors").read_bytes()
    assert load_file(folder / "all.safetensors")["classifier.weight"].tolist() == [[1, 2], [3, 4]]
    assert verify(folder / "all.safetensors", all_adapters).differences == ()
    unmerge(folder / "all.safetensors", [folder / "classifier"], out=folder / "back.safetensors")
    merge(adapters[:2], "fresh.safetensors", None)
    assert (folder / "back.safetensors").read_bytes() == (folder / "fresh.safetensors").read_bytes()
    unmerge(folder / "all.safetensors", adapters[:2], out=folder / "left.safetensors")
    merge([folder / "classifier"], "alone.safetensors", None)
    assert (folder / "left.safetensors").read_bytes() == (folder / "alone.safetensors").read_bytes()
    tensors = preview(all_adapters, base=folder / "base.safetensors", out="x").tensors
    (actual,) = (tensor for tensor in tensors if tensor.action == "new")
    assert (actual.name, actual.sources) == ("classifier.weight", (str(folder / "classifier"),))
    with pytest.raises(CheckpointError, match=r"cannot be weighted\. Give the adapter weight 1"):
        merge([folder / "classifier"], "half.safetensors", ["0.5"])
    with pytest.raises(CheckpointError, match="cannot be weighted"):
        preview([folder / "classifier"], base=folder / "base.safetensors", weights=["0.5"], out="x")
    write_adapter(folder / "another", seed=6, tensors=head, modules_to_save=["classifier"])
    with pytest.raises(CheckpointError, match=r"both add the tensor 'classifier\.weight'"):
        merge([*all_adapters, folder / "another"], "two.safetensors", None)


def test_base_copies_in_adapter_must_match_base(adapters: list[Path]) -> None:
    """PEFT saves an unchanged copy of an embedding along with the factors that change it."""
    folder, base = adapters[0].parent, load_file(adapters[0].parent / "base.safetensors")
    base_copy = {"base_model.model.l.q_proj.base_layer.weight": base["l.q_proj.weight"]}
    write_adapter(folder / "with", seed=5, tensors=base_copy)
    write_adapter(folder / "without", seed=5)
    for name in ("with", "without"):
        merge([folder / name], f"{name}.safetensors", None)
    one, other = (load_file(folder / f"{name}.safetensors") for name in ("with", "without"))
    assert all(np.array_equal(one[name], other[name]) for name in base)
    base_copy = {name: values.astype(np.float32) for name, values in base_copy.items()}  # upcast for training
    write_adapter(folder / "wide", seed=5, tensors=base_copy)
    merge([folder / "wide"], "wide.safetensors", None)
    base_copy["base_model.model.l.q_proj.base_layer.weight"] = base["l.q_proj.weight"] + 1
    write_adapter(folder / "foreign", seed=5, tensors=base_copy)
    with pytest.raises(CheckpointError, match=r"a copy of 'l\.q_proj\.weight' that differs from the base"):
        merge([folder / "foreign"], "never.safetensors", None)


def test_merge_never_changes_tied_head_unintentionally(tmp_path: Path) -> None:
    base, embedding = tmp_path / "base", {"model.embed_tokens.weight": np.ones((3, 2), np.float32)}
    base.mkdir()
    save_file(embedding | {"l.q_proj.weight": np.ones((12, 8), np.float32)}, base / "model.safetensors")
    (base / "config.json").write_text('{"architectures": ["LlamaForCausalLM"], "tie_word_embeddings": true}')
    new = {"model_dot_embed_tokens": [[1.0, 2]] * 3}
    shapes = {"l.q_proj.weight": (12, 8)}
    write_adapter(tmp_path / "a", seed=1, shapes=shapes, tensors=make_saved(**new), modules_to_save=["embed_tokens"])
    with pytest.raises(CheckpointError, match=r"embed_tokens\.weight', to which the head of .*base is tied"):
        merge_adapters([tmp_path / "a"], base=base, out=tmp_path / "never")
    options = {"modules_to_save": ["embed_tokens"], "ensure_weight_tying": True}
    write_adapter(tmp_path / "b", seed=1, shapes=shapes, tensors=make_saved(**new), **options)
    merge_adapters([tmp_path / "b"], base=base, out=tmp_path / "tied")
    both = make_saved(**new, lm_head=[[3.0, 4]] * 3)
    write_adapter(tmp_path / "c", seed=1, shapes=shapes, tensors=both, modules_to_save=["embed_tokens", "lm_head"])
    merge_adapters([tmp_path / "c"], base=base, out=tmp_path / "untied", keep_residual=True)
    unmerge(tmp_path / "untied", [tmp_path / "c"], out=tmp_path / "back")
    (base / "config.json").write_text('{"architectures": ["LlamaForCausalLM"]}')  # the default varies by model
    merge_adapters([tmp_path / "c"], base=base, out=tmp_path / "unspecified")
    for name, is_tied in (("tied", True), ("untied", False), ("back", True), ("unspecified", False)):
        assert json.loads((tmp_path / name / "config.json").read_text())["tie_word_embeddings"] is is_tied
    assert load_file(tmp_path / "untied" / "model.safetensors")["lm_head.weight"].tolist() == [[3, 4]] * 3
    assert (tmp_path / "back" / "model.safetensors").read_bytes() != b""
    assert set(load_file(tmp_path / "back" / "model.safetensors")) == set(load_file(base / "model.safetensors"))
