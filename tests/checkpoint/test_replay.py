"""Tests for dry runs and replaying a merge from its recipe."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from spikemesh.checkpoint import load_recipe, merge, open_checkpoint, preview, replay, verify
from spikemesh.checkpoint.file_index import CACHE_VARIABLE, FileIndex
from spikemesh.errors import CheckpointError, InvalidData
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
        "integers": "max",
        "weights": [1, 2, 0.5],
    }
    report = merge(inputs, out=folder / "made.safetensors", base=base, **options)  # type: ignore[arg-type]
    assert report.out is not None
    return report.out


def test_replay_finds_moved_files_by_hash(folder: Path, inputs: list[Path], monkeypatch: pytest.MonkeyPatch) -> None:
    out = write_merge(folder, inputs)
    recipe = load_recipe(out)
    assert str(folder) not in recipe.to_metadata()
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
    with pytest.raises(CheckpointError, match=r"cannot find 1 of the 2 files in the recipe .*search_dirs="):
        replay(recipe, inputs[:1], out=folder / "out.safetensors")
    assert not (folder / "out.safetensors").exists()


def test_replay_rejects_base_with_wrong_cached_hash(folder: Path, inputs: list[Path]) -> None:
    recipe = load_recipe(write_merge(folder, inputs))
    base = write_safetensors(folder / "start.safetensors", {"w": f32(2, 2), "s": f32(0), "frozen": f32(5)})
    with closing(open_checkpoint(base)) as other:
        FileIndex().record(other, recipe.base)
    with pytest.raises(InvalidData, match=r"start\.safetensors has changed: expected content"):
        replay(recipe, out=folder / "replayed")
    assert not (folder / "replayed").exists()
