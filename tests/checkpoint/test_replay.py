"""Tests for dry runs, recipe files, and replaying a merge from its recipe."""

from __future__ import annotations

import json
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from spikemesh.checkpoint import (
    MergeRecipe,
    find_source_names,
    load_recipe,
    merge,
    open_checkpoint,
    preview,
    read_recipe_file,
    replay,
    to_toml,
    verify,
)
from spikemesh.checkpoint.file_index import CACHE_VARIABLE, FileIndex
from spikemesh.checkpoint.lora import StackRecipe, merge_adapters, stack_adapters
from spikemesh.checkpoint.lora.recipe import AdapterRecipe, AdapterSource
from spikemesh.checkpoint.recipe import Source
from spikemesh.errors import CheckpointError, InvalidData
from tests.checkpoint.adapter_folders import write_adapter, write_base
from tests.checkpoint.files import f32, i64, read_safetensors, write_safetensors


@pytest.fixture
def inputs(folder: Path) -> list[Path]:
    tensors = [{"w": f32(i, 2), "s": f32(i), "n": i64(i, i)} for i in (1, 4, 8)]
    return [write_safetensors(folder / f"{i}.safetensors", one, {"model": "m"}) for i, one in enumerate(tensors)]


def write_merge(folder: Path, inputs: list[Path]) -> Path:
    base = write_safetensors(folder / "start.safetensors", {"w": f32(1, 1), "s": f32(0), "frozen": f32(5)})
    options = {
        "exclude": ["frozen"],
        "take": ["s=2"],
        "tensor_weights": ["1:w=3"],
        "integers": "max",
        "weights": [1, 2, 0.5],
    }
    report = merge(inputs, out=folder / "made.safetensors", base=base, **options)  # type: ignore[arg-type]
    assert report.out is not None
    return report.out


def test_replay_finds_moved_files_by_hash(folder: Path, inputs: list[Path], monkeypatch: pytest.MonkeyPatch) -> None:
    out = write_merge(folder, inputs)
    recipe = load_recipe(out)
    (folder / "recipe.toml").write_text(to_toml(recipe, find_source_names(recipe)))
    assert "start.safetensors" in (folder / "recipe.toml").read_text()
    assert str(folder) not in (folder / "recipe.toml").read_text()
    assert read_recipe_file(folder / "recipe.toml") == recipe
    (folder / "moved" / "deep").mkdir(parents=True)
    for number, path in enumerate([*inputs, folder / "start.safetensors"]):
        path.rename(folder / "moved" / ("deep" if number % 2 else ".") / f"x{number}.safetensors")
    (folder / "moved" / "no.pt").write_text("none")
    monkeypatch.setenv(CACHE_VARIABLE, str(folder / "empty"))
    with pytest.raises(CheckpointError, match="cannot find 4 of the 4 files in the recipe"):
        replay(recipe, out=folder / "replayed.safetensors")
    replayed = replay(recipe, out=folder / "replayed.safetensors", search_dirs=[folder / "moved"])
    assert replayed.out is not None and replayed.out.read_bytes() == out.read_bytes()
    assert verify(out, []).differences == ()


def test_read_recipe_file_rejects_invalid_files(folder: Path) -> None:
    path = folder / "recipe.toml"
    for text in ("", "x = ", "sources = 3", "[[sources]]\nname = 'a'", "strange = 1", "method = 'median'\n[[sources]]"):
        path.write_text(text)
        with pytest.raises(InvalidData, match="recipe"):
            read_recipe_file(path)
    with pytest.raises(CheckpointError, match="does not exist"):
        read_recipe_file(folder / "gone.toml")


def test_to_toml_escapes_any_file_name() -> None:
    recipe = MergeRecipe(method="mean", sources=frozenset({Source("a" * 64)}), exclude=('a"b\\c\x7f\n*',))
    assert "a\\u007f" in to_toml(recipe, {"a" * 64: "a\x7f"})
    assert 'name = "b?"' in to_toml(recipe, {"a" * 64: "b\udcff"})


def test_preview_lists_planned_tensors(folder: Path, inputs: list[Path]) -> None:
    base = write_safetensors(folder / "base.safetensors", {"w": f32(1, 1), "frozen": f32(5)})
    copy = write_safetensors(folder / "copy.safetensors", read_safetensors(inputs[0]))
    plan = preview([*inputs, copy], base=base, exclude=["n"], take=["s=1"])
    assert {tensor.name: (tensor.action, len(tensor.sources)) for tensor in plan.tensors} == {
        "frozen": ("kept from the base", 1),
        "s": ("copied", 1),
        "w": ("merged", 3),
    }
    assert plan.excluded == ("n",) and plan.copies == {str(copy): str(inputs[0])}
    with pytest.raises(CheckpointError, match="no tensor name matches"):
        preview(inputs, exclude=["x"])
    assert sorted(path.suffix for path in folder.iterdir() if path.is_file()) == [".safetensors"] * 5


def write_model(folder: Path, value: float, tokenizer: str) -> Path:
    folder.mkdir()
    write_safetensors(folder / "model.safetensors", {"w": f32(value)})
    (folder / "config.json").write_text("{}")
    (folder / "tokenizer.json").write_text(tokenizer)
    (folder / "README.md").write_text("scores")
    return folder


def test_preview_lists_aux_files(folder: Path) -> None:
    models = [write_model(folder / "a", 1, "of a"), write_model(folder / "b", 3, "of b")]
    plan = preview(models, out=folder / "out", weights=[1, 2]).aux_files
    assert plan.source is not None and plan.source.folder == models[1]
    assert sorted(plan.files) == ["config.json", "tokenizer.json"] and plan.differing == ("tokenizer.json",)
    assert {path: list(names) for path, names in plan.skipped.items()} == {path: ["README.md"] for path in models}
    assert preview(models, aux_from=models[0]).aux_files.source.folder == models[0]  # type: ignore[union-attr]
    single_file = preview(models, out=folder / "out.safetensors", weights=[1, 2]).aux_files
    assert single_file.source is None and "tokenizer.json" in single_file.skipped[models[0]]


def test_replay_copies_same_aux_files(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder / "models").mkdir()
    models = [write_model(folder / "models" / "a", 1, "of a"), write_model(folder / "models" / "b", 3, "of b")]
    merge(models, out=folder / "out", weights=[1, 2])
    monkeypatch.setenv(CACHE_VARIABLE, str(folder / "empty"))
    recipe = load_recipe(folder / "out")
    replayed = replay(recipe, out=folder / "replayed", search_dirs=[folder / "models"])
    assert replayed.aux_files is not None and replayed.aux_files.source is not None
    assert {p.name: p.read_bytes() for p in (folder / "replayed").iterdir()} == {
        p.name: p.read_bytes() for p in (folder / "out").iterdir()
    }
    replay(recipe, out=folder / "other", search_dirs=[folder / "models"], aux_from=models[0])
    assert (folder / "other" / "tokenizer.json").read_text() == "of a"


def test_replay_rejects_extra_inputs_and_reports_missing_ones(
    folder: Path, inputs: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    recipe = merge(inputs[:2], out=folder / "made.safetensors", exclude=["n"]).recipe
    with pytest.raises(CheckpointError, match=r"2\.safetensors is not part of the recipe"):
        replay(recipe, inputs, out=folder / "out.safetensors")
    monkeypatch.setenv(CACHE_VARIABLE, str(folder / "empty"))
    with pytest.raises(CheckpointError, match=r"cannot find 1 of the 2 files in the recipe .* --search-dir"):
        replay(recipe, inputs[:1], out=folder / "out.safetensors")
    assert not (folder / "out.safetensors").exists()


def test_read_recipe_file_names_missing_fields(folder: Path) -> None:
    path = folder / "recipe.toml"
    for text, message in (("", r"no \[\[sources\]\] tables"), ("[[sources]]\nname = 'a'", "'content_hash' is missing")):
        path.write_text(text)
        with pytest.raises(InvalidData, match=message):
            read_recipe_file(path)


@pytest.fixture
def adapters(folder: Path) -> list[Path]:
    (folder / "base").mkdir()
    write_base(folder / "base" / "model.safetensors")
    (folder / "base" / "config.json").write_text("{}")
    paths = [folder / name for name in ("a", "b")]
    for seed, path in enumerate(paths):
        write_adapter(path, seed=seed, use_rslora=bool(seed))
    return paths


def test_replay_finds_moved_adapters_by_hash(
    folder: Path, adapters: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    out = folder / "out"
    merge_adapters(adapters, base=folder / "base", out=out, method="mean", weights=["1", "2"], dtype="f32")
    recipe = load_recipe(out)
    assert isinstance(recipe, AdapterRecipe) and {str(source.weight) for source in recipe.sources} == {"1/3", "2/3"}
    assert sorted(find_source_names(recipe).values()) == ["a", "b", "base"]
    (folder / "recipe.toml").write_text(to_toml(recipe, find_source_names(recipe)))
    assert read_recipe_file(folder / "recipe.toml") == recipe
    (folder / "moved").mkdir()
    for path in (*adapters, folder / "base"):
        path.rename(folder / "moved" / f"of-{path.name}")
    shutil.copytree(folder / "moved" / "of-a", folder / "moved" / "0-other-alpha")
    (folder / "moved" / "0-other-alpha" / "adapter_config.json").write_text(
        '{"peft_type": "LORA", "r": 3, "lora_alpha": 1}'
    )
    monkeypatch.setenv(CACHE_VARIABLE, str(folder / "empty"))
    with pytest.raises(CheckpointError, match="cannot find 3 of the 3 files in the recipe"):
        replay(recipe, out=folder / "replayed")
    report = replay(recipe, out=folder / "replayed", search_dirs=[folder / "moved"])
    assert sorted(path.name for path in report.adapters.values()) == ["of-a", "of-b"]
    assert {p.name: p.read_bytes() for p in (folder / "replayed").iterdir()} == {
        p.name: p.read_bytes() for p in out.iterdir()
    }
    assert sorted(path.name for path in out.iterdir()) == ["config.json", "model.safetensors"]


def test_replay_rejects_adapters_not_in_recipe(folder: Path, adapters: list[Path]) -> None:
    merge_adapters(adapters[:1], base=folder / "base", out=folder / "out")
    recipe = load_recipe(folder / "out")
    assert isinstance(recipe, AdapterRecipe)
    with pytest.raises(CheckpointError, match="b is not part of the recipe"):
        replay(recipe, adapters, out=folder / "replayed")
    (adapters[0] / "adapter_config.json").write_text('{"peft_type": "LORA", "r": 3, "lora_alpha": 1}')
    with pytest.raises(
        CheckpointError, match="a has the tensors of an adapter in the recipe, but a different adapter_"
    ):
        replay(recipe, adapters[:1], out=folder / "replayed")
    assert not (folder / "replayed").exists()


def test_read_recipe_file_rejects_invalid_adapter_recipes(folder: Path) -> None:
    path, hash_ = folder / "recipe.toml", "a" * 64
    adapter = f"[[adapters]]\ncontent_hash = '{hash_}'\nconfig_hash = '{hash_}'\n"
    base = f"[base]\ncontent_hash = '{hash_}'\n"
    path.write_text(adapter + base)
    source = AdapterSource(hash_, hash_)
    assert read_recipe_file(path) == AdapterRecipe(base=hash_, sources=frozenset({source}))
    path.write_text(adapter)
    assert read_recipe_file(path) == StackRecipe(sources=frozenset({source}))
    for text, message in (
        (adapter + "[base]", "'content_hash' is missing"),
        ("dtype = 'f32'\n" + adapter, "unknown key 'dtype'"),
        (adapter.replace("config_hash", "other") + base, "'config_hash' is missing"),
        (adapter + base.replace(hash_, "../x"), "expected a hash"),
        ("method = 'mean'\n" + adapter + base, "unknown key 'method'"),
        ("adapters = 3\n" + base, "not a valid merge recipe"),
        ("adapters = []\n" + base, "not supported by this version"),
        ("dtype = 'f8'\n" + adapter + base, "not supported by this version"),
        (adapter + "weight = 0\n" + base, "expected a weight above 0"),
    ):
        path.write_text(text)
        with pytest.raises(InvalidData, match=message):
            read_recipe_file(path)


def test_replay_rebuilds_stacked_adapter(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    out = folder / "out"
    for seed, name in enumerate(("c", "d")):
        write_adapter(folder / name, seed=seed, alpha=6)
    stack_adapters([folder / "c", folder / "c", folder / "d"], out=out, weights=["1", "1", "0.5"])
    recipe = load_recipe(out)
    assert isinstance(recipe, StackRecipe) and {str(source.weight) for source in recipe.sources} == {"2", "1/2"}
    (folder / "recipe.toml").write_text(to_toml(recipe, find_source_names(recipe)))
    assert read_recipe_file(folder / "recipe.toml") == recipe
    (folder / "moved").mkdir()
    for path in (folder / "c", folder / "d"):
        path.rename(folder / "moved" / f"of-{path.name}")
    monkeypatch.setenv(CACHE_VARIABLE, str(folder / "empty"))
    replay(recipe, out=folder / "replayed", search_dirs=[folder])
    assert {p.name: p.read_bytes() for p in (folder / "replayed").iterdir()} == {
        p.name: p.read_bytes() for p in out.iterdir()
    }
    with pytest.raises(ValueError, match="an adapter is a folder"):
        replay(recipe, out=folder / "replayed.safetensors", search_dirs=[folder])


def test_verify_detects_modified_stacked_adapter(folder: Path, adapters: list[Path]) -> None:
    out, weights = folder / "out", folder / "out" / "adapter_model.safetensors"
    stack_adapters(adapters[:1], out=out, weights=["0.5"])
    assert verify(out, []).differences == verify(out, adapters[:1]).differences == ()
    config = json.loads((out / "adapter_config.json").read_text())
    (out / "adapter_config.json").write_text(json.dumps({**config, "lora_alpha": 99}))
    assert {d.tensor for d in verify(out, []).differences} == {
        f"adapter_config.json: scale of {name}" for name in ("l.k_proj.weight", "l.q_proj.weight")
    }
    (out / "adapter_config.json").write_text(json.dumps(config))
    data = bytearray(weights.read_bytes())
    data[-1] ^= 1
    weights.write_bytes(data)
    (difference,) = verify(out, []).differences
    assert difference.tensor.endswith((".lora_A.weight", ".lora_B.weight"))


def test_replay_rejects_base_with_wrong_cached_hash(folder: Path, adapters: list[Path]) -> None:
    merge_adapters(adapters, base=folder / "base", out=folder / "out")
    recipe = load_recipe(folder / "out")
    assert isinstance(recipe, AdapterRecipe)
    write_base(folder / "base" / "model.safetensors", seed=5)
    with closing(open_checkpoint(folder / "base")) as other:
        FileIndex().record(other, recipe.base)
    with pytest.raises(InvalidData, match="base has changed: expected content"):
        replay(recipe, out=folder / "replayed")
    assert not (folder / "replayed").exists()
