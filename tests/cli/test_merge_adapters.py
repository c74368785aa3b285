"""Test real-world adapter merges: duplicates, merging in place, and adapters with their own heads or tokenizers."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from spikemesh.checkpoint.file_index import CACHE_VARIABLE
from tests.checkpoint.adapter_folders import write_adapter, write_base
from tests.checkpoint.files import Raw, f32, i64, write_safetensors
from tests.cli.conftest import Run

RunLine = Callable[..., str]
Q, K = {"l.q_proj.weight": (12, 8)}, {"l.k_proj.weight": (5, 9)}
ONES = np.ones((12, 8), np.float32)


@pytest.fixture
def cli(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, run: Run) -> RunLine:
    """Return a function that runs a command in a folder with a model `base` and adapters `a` and `b`.

    With `error`, the command must fail with that message and must not change any file.
    """
    monkeypatch.setenv(CACHE_VARIABLE, str(tmp_path / "cache"))
    (tmp_path / "here" / "base").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "here")
    write_base(Path("base/model.safetensors"))
    Path("base/config.json").write_text("{}")
    write_adapter(Path("a"), seed=1, rank=4)
    write_adapter(Path("b"), seed=2, rank=4)

    def cli(line: str, *, error: str = "") -> str:
        before = read_folder(".")
        code, stdout, stderr = run(*line.split())
        output = " ".join((stdout + stderr).split())
        assert (code, error in output) == (11 if error else 0, True), output
        assert not error or read_folder(".") == before
        return output

    return cli


def read_folder(folder: str) -> dict[Path, bytes]:
    return {path.relative_to(folder): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


@pytest.mark.parametrize("base", ["", "--base base"])
def test_duplicate_adapter_does_not_change_a_mean(cli: RunLine, base: str) -> None:
    cli(f"merge a b {base} --method mean -o once")
    cli(f"merge a a b {base} --method mean -o twice")
    assert read_folder("once") == read_folder("twice")


@pytest.mark.parametrize("inputs", ["a b --base model", "both a --base base", "both a"])
def test_merging_an_adapter_twice_requires_explicit_weights(cli: RunLine, inputs: str) -> None:
    cli("merge a --base base -o model")
    cli("merge a b -o both")
    cli(f"merge {inputs} -o out", error="would count twice")
    cli(f"merge {inputs} --weight 1 --weight 1 -o out")


def test_force_never_makes_the_base_unrecoverable(cli: RunLine) -> None:
    before = load_file("base/model.safetensors")
    write_adapter(Path("c"), seed=3)
    cli("merge a b --base base -o base --force --keep-residual")
    cli("unmerge base b -o base --force", error="would make the base unrecoverable")
    cli("merge c --base base -o base --force --keep-residual", error="would make the base unrecoverable")
    cli("merge c --base base -o base.safetensors --force --keep-residual", error="may be the residual file of base")
    cli("merge c --base base/model.safetensors -o base --force", error="would make the base unrecoverable")
    cli("merge c --base base -o base/model.safetensors --force", error="would make the base unrecoverable")
    cli("unmerge base a b -o base --force")
    np.testing.assert_equal(load_file("base/model.safetensors"), before)


def test_force_never_overwrites_an_original(cli: RunLine) -> None:
    cli("merge a b -o a --force", error="would destroy the input a/")
    cli("merge a --base base -o base --force", error="would destroy the input base")
    cli("merge a b --base base -o both")
    cli("unmerge both a -o base --force", error="would destroy the input")


def test_unmerge_names_the_remaining_adapters(cli: RunLine) -> None:
    cli("merge a b --base base -o both --keep-residual")
    assert f" {Path('b').resolve()} " in cli("unmerge both a -o only-b")
    cli("unmerge only-b a -o out", error="merged into only-b. List them with `spikemesh inspect only-b`")
    shutil.rmtree("b")
    assert "(stored in both.residual.safetensors)" in cli("unmerge both a -o out")


def test_base_that_is_a_single_shard_is_reported(cli: RunLine) -> None:
    shard = Path("base/model.safetensors").rename("base/model-00001-of-00002.safetensors")
    for flag in ("--dry-run", ""):
        assert "pass the folder base instead" in cli(f"merge a --base {shard} -o out {flag}")


def test_classifiers_of_different_classes_are_not_added(cli: RunLine) -> None:
    write_safetensors(Path("base/model.safetensors"), {"score.weight": f32(0, 0)})
    for seed, (name, labels) in enumerate({"c": ("no", "yes"), "d": ("yes", "no"), "e": ("no", "yes")}.items()):
        head = {"base_model.model.score.weight": np.full(2, seed, np.float32)}
        write_adapter(Path(name), seed=seed, shapes={}, tensors=head, modules_to_save=["score"])
        Path(name, "config.json").write_text(json.dumps({"id2label": dict(enumerate(labels))}))
    cli("merge c d --base base -o out", error="row 0 of 'score.weight' is the class")
    cli("merge c e --base base -o out")


def test_fully_trained_batch_norm_is_averaged(cli: RunLine) -> None:
    write_safetensors(Path("base/model.safetensors"), {"bn.running_var": f32(1), "bn.num_batches_tracked": i64(7)})
    for name, variance in (("c", 0.5), ("d", 0.25)):
        norm = {"running_var": np.full(1, variance, np.float32), "num_batches_tracked": np.array([9])}
        tensors = {f"base_model.model.bn.{key}": value for key, value in norm.items()}
        write_adapter(Path(name), seed=0, shapes={}, tensors=tensors, modules_to_save=["bn"])
    for flags in ("", "--weight 1 --weight -1"):
        cli(f"merge c d --base base -o out {flags}", error="can only be averaged. Use --method mean")
    cli("merge c d --base base -o out --method mean --keep-residual")
    np.testing.assert_equal(load_file("out/model.safetensors"), {"bn.running_var": 0.375, "bn.num_batches_tracked": 7})
    cli("unmerge out c d -o restored")
    np.testing.assert_equal(load_file("restored/model.safetensors"), load_file("base/model.safetensors"))


def test_force_does_not_confuse_models_adapters_and_data_files(cli: RunLine) -> None:
    cli("merge a -o base --force", error="model.safetensors")
    cli("merge a --base base -o b --force", error="adapter_model.safetensors")
    cli("merge a --base base -o b/adapter_model.safetensors --force", error="reserved for an adapter's weights")
    cli("merge a --base base -o out")
    Path("out/train_data.json").write_text("[]")
    cli("merge b --base base -o out --force", error="train_data.json")


@pytest.mark.parametrize("residual", ["", "--keep-residual"])
def test_output_uses_the_file_names_of_the_base(cli: RunLine, residual: str) -> None:
    Path("base/model.safetensors").rename("base/diffusion_pytorch_model.safetensors")
    cli(f"merge a --base base -o out {residual}")
    cli("unmerge out a -o back")
    assert read_folder("out").keys() == read_folder("back").keys() == read_folder("base").keys()


@pytest.mark.parametrize("flag", ["", "--json", "--dry-run"])
def test_skipped_adapter_tokenizer_is_reported(cli: RunLine, flag: str) -> None:
    Path("a/chat_template.jinja").write_text("its own")
    output = cli(f"merge a --base base -o out {flag}")
    assert "chat_template.jinja" in output
    assert "adapter_config.json" not in output


@pytest.mark.parametrize("name", ["classifier.out_proj.weight", "pre_classifier.weight"])
def test_roberta_and_distilbert_heads_are_copied(cli: RunLine, name: str) -> None:
    write_adapter(Path("c"), seed=3, tensors={f"base_model.model.{name}": ONES}, modules_to_save=["classifier"])
    cli("merge c --base base -o out")
    np.testing.assert_equal(load_file("out/model.safetensors")[name], ONES)


@pytest.mark.parametrize("name", ["classifier", "classifier.out_proj", "score"])
def test_num_labels_is_set_by_merge_and_restored_by_unmerge(cli: RunLine, name: str) -> None:
    Path("base/config.json").write_text('{\n  "model_type": "bert"\n}')
    head = {f"base_model.model.{name}.weight": ONES}
    write_adapter(Path("c"), seed=3, tensors=head, modules_to_save=["classifier", "score"])
    assert "num_labels in config.json from 2 to 12" in cli("merge c --base base -o out --keep-residual")
    assert json.loads(Path("out/config.json").read_text()) == {"model_type": "bert", "num_labels": 12}
    cli("unmerge out c -o back")
    assert Path("back/config.json").read_text() == Path("base/config.json").read_text()


def test_exclude_modules_of_one_adapter_does_not_disable_another(cli: RunLine) -> None:
    write_adapter(Path("q"), seed=3, shapes=Q, exclude_modules=["k_proj"])
    write_adapter(Path("k"), seed=4, shapes=K, exclude_modules=["q_proj"])
    cli("merge q k -o out")
    assert json.loads(Path("out/adapter_config.json").read_text())["exclude_modules"] is None
    write_adapter(Path("full"), seed=5, shapes=K, tensors={"l.q_proj.weight": ONES}, modules_to_save=["q_proj"])
    cli("merge q full -o other", error="is fully trained in")


def test_stacked_adapter_keeps_the_base_check(cli: RunLine) -> None:
    for name, copy in (("c", ONES), ("d", 2 * ONES)):
        write_adapter(Path(name), seed=3, rank=4, tensors={"base_model.model.l.q_proj.base_layer.weight": copy})
    cli("merge c d -o both", error="bases that differ")
    cli("merge a c -o both")
    cli("verify both")
    cli("merge both --base base -o out", error="that differs from the base")


def test_scaled_fp8_base_is_rejected(cli: RunLine) -> None:
    codes = {"l.q_proj.weight": Raw("F8_E4M3", (12, 8), b"\x48" * 96), "l.q_proj.weight_scale": f32(0.25)}
    write_safetensors(Path("scaled.safetensors"), codes)
    write_adapter(Path("q"), seed=3, shapes=Q)
    cli("merge q --base scaled.safetensors -o out", error="weight_scale")


@pytest.mark.parametrize("base", ["", "--base base"])
def test_zero_alpha_is_allowed_per_module_but_not_globally(cli: RunLine, base: str) -> None:
    write_adapter(Path("none"), seed=3, alpha=0)
    write_adapter(Path("half"), seed=3, alpha_pattern={"q_proj": 0})
    cli(f"merge none {base} -o out", error="has no effect")
    cli(f"merge half {base} -o out")


def test_adapter_is_found_by_hub_name(cli: RunLine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HUB_CACHE", "hub")
    model, commit = Path("hub/models--ada--lora"), "a" * 40
    shutil.copytree("a", model / "snapshots" / commit)
    (model / "refs").mkdir()
    (model / "refs" / "main").write_text(commit)
    cli("merge ada/lora --base base -o out")
    cli("verify out a")


@pytest.mark.parametrize("inputs", ["a --base base", "base"])
def test_dry_run_validates_the_output_path(cli: RunLine, inputs: str) -> None:
    cli(f"merge {inputs} -o out.pt --dry-run", error="ends in .pt")
