"""Tests for dry runs."""

from __future__ import annotations

from pathlib import Path

import pytest

from spikemesh.checkpoint import merge, preview
from spikemesh.errors import CheckpointError
from tests.checkpoint.files import f32, i64, read_safetensors, write_safetensors
from tests.checkpoint.hf.test_auxiliary_files import make_aux_files, write_model


@pytest.fixture
def inputs(folder: Path) -> list[Path]:
    tensors = [{"w": f32(i, 2), "s": f32(i), "n": i64(i, i)} for i in (1, 4, 8)]
    return [write_safetensors(folder / f"{i}.safetensors", one, {"model": "m"}) for i, one in enumerate(tensors)]


def test_preview_lists_planned_tensors(folder: Path, inputs: list[Path]) -> None:
    base = write_safetensors(folder / "base.safetensors", {"w": f32(1, 1), "frozen": f32(5)})
    copy = write_safetensors(folder / "copy.safetensors", read_safetensors(inputs[0]))
    plan = preview([*inputs, copy], base=base, exclude=["n"], take=["s=1"], keep_unmatched=True)
    assert {tensor.name: (tensor.action, len(tensor.sources)) for tensor in plan.tensors} == {
        "frozen": ("kept from the base", 1),
        "s": ("copied", 1),
        "w": ("merged", 3),
    }
    assert plan.excluded == ("n",) and plan.copies == {str(copy): str(inputs[0])}
    with pytest.raises(CheckpointError, match="no tensor name matches"):
        preview(inputs, exclude=["x"])
    assert sorted(path.suffix for path in folder.iterdir() if path.is_file()) == [".safetensors"] * 5


def test_preview_lists_aux_files(folder: Path) -> None:
    texts = make_aux_files("both", "config.json", "tokenizer.json", "README.md")
    models = [write_model(folder / "a", texts, value=1), write_model(folder / "b", texts, value=3)]
    plan = preview(models, out=folder / "out", weights=[1, 2]).aux_files
    assert plan.folder == models[1]
    assert sorted(plan.files) == ["config.json", "tokenizer.json"] and plan.skipped == ("README.md",)
    assert preview(models, aux_from=models[0]).aux_files.folder == models[0]
    single_file = preview(models, out=folder / "out.safetensors", weights=[1, 2]).aux_files
    assert not single_file.files and "tokenizer.json" in single_file.skipped


def test_preview_expands_a_merged_input(folder: Path, inputs: list[Path]) -> None:
    pair = merge(inputs[:2], out=folder / "pair.safetensors", exclude=["n"]).out
    assert preview([pair, inputs[2]], sources=inputs[:2]).weights == dict.fromkeys(map(str, inputs), 1)
