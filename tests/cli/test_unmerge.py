"""Test `spikemesh merge` and `spikemesh unmerge` with LoRA adapters."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from spikemesh.checkpoint.file_index import CACHE_VARIABLE
from spikemesh.cli import build_app
from spikemesh.errors import CheckpointError
from tests.checkpoint.adapter_folders import write_adapter, write_base


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv(CACHE_VARIABLE, str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    write_base(tmp_path / "base.safetensors")
    for number in range(3):
        write_adapter(tmp_path / f"a{number}", seed=number)
    return tmp_path


def run_cli(*message: str) -> str:
    result = CliRunner().invoke(build_app(message[0]), list(message), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def test_merge_then_unmerge_round_trips(folder: Path) -> None:
    text = run_cli("merge", "a0", "a1", "a2", "--base", "base.safetensors", "-o", "all.safetensors", "--keep-residual")
    assert "the base and 3 adapters" in text and "all.residual.safetensors" in text
    run_cli("merge", "a0", "a2", "--base", "base.safetensors", "-o", "fresh.safetensors")
    result = json.loads(run_cli("unmerge", "all.safetensors", "a1", "-o", "back.safetensors", "--json"))
    assert len(result["adapters"]) == 2 and result["residual"].endswith("all.residual.safetensors")
    assert (folder / "back.safetensors").read_bytes() == (folder / "fresh.safetensors").read_bytes()
    assert "all.safetensors" not in run_cli("unmerge", "all.safetensors", "a0", "a1", "a2", "-o", "base2.safetensors")


def test_adapters_without_a_base_merge_into_one_adapter(folder: Path) -> None:
    text = run_cli("merge", "a0", "a1", "-o", "both")
    assert "one adapter of rank 6" in text
    assert "adapter_config.json comes from a" in text and "tokenizer" not in text
    assert sorted(path.name for path in (folder / "both").iterdir()) == [
        "adapter_config.json",
        "adapter_model.safetensors",
    ]


def test_dry_run_prints_the_plan_and_writes_nothing(folder: Path) -> None:
    before = sorted(folder.iterdir())
    arguments = ("merge", "a0", "a1", "--base", "base.safetensors", "-o", "all.safetensors", "--dry-run")
    text = run_cli(*arguments)
    assert "Would write 4 tensors, " in text and "base.safetensors and 2 adapters. Nothing was written." in text
    assert "2 summed, from base.safetensors, a0, a1: l.k_proj.weight, l.q_proj.weight." in text
    assert json.loads(run_cli(*arguments, "--weight", "1", "--weight", "2", "--json"))["weights"] == {
        "a0": "1",
        "a1": "2",
    }
    text = run_cli("merge", "a0", "a1", "-o", "both", "--dry-run")
    assert "Would sum 2 adapters into one adapter of rank 6 for 2 modules, if the sum can be stored exactly." in text
    assert "adapter_config.json comes from a" in text and "tokenizer" not in text
    assert sorted(folder.iterdir()) == before


def test_auxiliary_files_of_the_base_are_copied_and_reported(folder: Path) -> None:
    (folder / "base").mkdir()
    (folder / "base.safetensors").rename(folder / "base" / "model.safetensors")
    (folder / "base" / "config.json").write_text('{"dtype": "bfloat16"}')
    (folder / "base" / "README.md").write_text("of the base")
    text = run_cli("merge", "a0", "--base", "base", "-o", "out", "--dtype", "f32")
    assert "Config and tokenizer files come from base: config.json." in text
    assert "Not copied from base: README.md (describes the input model, not the merged one)." in text
    assert sorted(path.name for path in (folder / "out").iterdir()) == ["config.json", "model.safetensors"]
    assert (folder / "out" / "config.json").read_text() == '{"dtype": "float32"}'


def test_missing_incomplete_and_non_adapter_inputs_get_distinct_errors(folder: Path) -> None:
    (folder / "a1" / "adapter_config.json").unlink()
    for name, message in (
        ("gone", "gone does not exist"),
        ("a1", "a1 has adapter weights but no adapter_config.json"),
        ("base.safetensors", "a0 is an adapter and base.safetensors is not"),
    ):
        with pytest.raises(CheckpointError, match=message):
            run_cli("merge", "a0", name, "-o", "out")
    assert not (folder / "out").exists()


def test_adapter_merge_is_replayed_from_its_recipe(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    weights = ["--weight", "0.7", "--weight", "-2"]
    run_cli("merge", "a0", "a1", *weights, "--base", "base.safetensors", "-o", "all.safetensors", "--dtype", "bf16")
    recipe = run_cli("inspect", "all.safetensors", "--recipe")
    assert 'name = "a1"' in recipe and 'name = "base.safetensors"' in recipe and str(folder) not in recipe
    (folder / "r.toml").write_text(recipe)
    (folder / "moved" / "deep").mkdir(parents=True)
    (folder / "a0").rename(folder / "moved" / "x")
    (folder / "a1").rename(folder / "moved" / "deep" / "y")
    (folder / "base.safetensors").rename(folder / "moved" / "z.safetensors")
    monkeypatch.setenv(CACHE_VARIABLE, str(folder / "empty"))
    for source in (["--recipe", "r.toml"], ["--replay", "all.safetensors"]):
        text = run_cli("merge", *source, "--search-dir", "moved", "-o", "again.safetensors", "--force")
        assert "the base and 2 adapters" in text
        assert (folder / "again.safetensors").read_bytes() == (folder / "all.safetensors").read_bytes()


def test_stacked_adapter_is_inspected_replayed_and_verified(folder: Path) -> None:
    run_cli("merge", "a0", "a1", "-o", "both", "--weight", "1", "--weight", "0.5")
    assert "Merged by sum of adapters from 2 checkpoints:" in run_cli("inspect", "both")
    (folder / "r.toml").write_text(run_cli("inspect", "both", "--recipe"))
    text = run_cli("merge", "--recipe", "r.toml", "-o", "again")
    assert "one adapter of rank 6" in text and "weight 1/2" in text
    for path in (folder / "both").iterdir():
        assert (folder / "again" / path.name).read_bytes() == path.read_bytes()
    assert "both matches its 2 inputs bit for bit (sum of adapters; 4 tensors" in run_cli("verify", "both")
    with pytest.raises(CheckpointError, match="a0 has no merge recipe in its metadata"):
        run_cli("verify", "a0")
