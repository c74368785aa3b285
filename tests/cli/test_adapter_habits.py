"""Adapters as people have them and merge them: twice, in place, with heads and tokenizers of their own."""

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
from tests.checkpoint.files import Raw, f32, write_safetensors
from tests.cli.conftest import Run

Do = Callable[..., str]
Q, K = {"l.q_proj.weight": (12, 8)}, {"l.k_proj.weight": (5, 9)}
ONES = np.ones((12, 8), np.float32)


@pytest.fixture
def do(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, run: Run) -> Do:
    """What a command line prints, beside `base`, `a` and `b`. One that is `refused` says so, and changes no file."""
    monkeypatch.setenv(CACHE_VARIABLE, str(tmp_path / "cache"))
    (tmp_path / "here" / "base").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "here")
    write_base(Path("base/model.safetensors"))
    Path("base/config.json").write_text("{}")
    write_adapter(Path("a"), seed=1, rank=4)
    write_adapter(Path("b"), seed=2, rank=4)

    def do(line: str, *, refused: str = "") -> str:
        before = files(".")
        code, stdout, stderr = run(*line.split())
        said = " ".join((stdout + stderr).split())
        assert (code, refused in said) == (11 if refused else 0, True), said
        assert not refused or files(".") == before
        return said

    return do


def files(folder: str) -> dict[Path, bytes]:
    return {path.relative_to(folder): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


@pytest.mark.parametrize("base", ["", "--base base"])
def test_a_copy_does_not_dilute_a_mean(do: Do, base: str) -> None:
    do(f"merge a b {base} --rule mean -o once")
    do(f"merge a a b {base} --rule mean -o twice")
    assert files("once") == files("twice")


@pytest.mark.parametrize("inputs", ["a b --base model", "both a --base base", "both a"])
def test_an_adapter_that_is_inside_already_counts_twice_only_by_weights(do: Do, inputs: str) -> None:
    do("merge a --base base -o model")
    do("merge a b -o both")
    do(f"merge {inputs} -o out", refused="would count twice")
    do(f"merge {inputs} --weight 1 --weight 1 -o out")


def test_the_last_way_back_to_a_base_stays(do: Do) -> None:
    before = load_file("base/model.safetensors")
    write_adapter(Path("c"), seed=3)
    do("merge a b --base base -o base --force --keep-remainder")
    do("unmerge base b -o base --force", refused="leads back to the base")
    do("merge c --base base -o base --force --keep-remainder", refused="leads back to the base")
    do("merge c --base base -o base.safetensors --force --keep-remainder", refused="may be the remainder of base")
    do("merge c --base base/model.safetensors -o base --force", refused="leads back to the base")
    do("merge c --base base -o base/model.safetensors --force", refused="leads back to the base")
    do("unmerge base a b -o base --force")
    np.testing.assert_equal(load_file("base/model.safetensors"), before)


def test_force_takes_no_model_for_an_adapter_and_no_data_for_a_configuration(do: Do) -> None:
    do("merge a -o base --force", refused="model.safetensors")
    do("merge a --base base -o b --force", refused="adapter_model.safetensors")
    do("merge a --base base -o b/adapter_model.safetensors --force", refused="an adapter's factors")
    do("merge a --base base -o out")
    Path("out/train_data.json").write_text("[]")
    do("merge b --base base -o out --force", refused="train_data.json")


@pytest.mark.parametrize("remainder", ["", "--keep-remainder"])
def test_weights_are_called_as_the_base_calls_them(do: Do, remainder: str) -> None:
    Path("base/model.safetensors").rename("base/diffusion_pytorch_model.safetensors")
    do(f"merge a --base base -o out {remainder}")
    do("unmerge out a -o back")
    assert files("out").keys() == files("back").keys() == files("base").keys()


@pytest.mark.parametrize("how", ["", "--json", "--dry-run"])
def test_the_tokenizer_of_an_adapter_is_named(do: Do, how: str) -> None:
    Path("a/chat_template.jinja").write_text("its own")
    said = do(f"merge a --base base -o out {how}")
    assert "chat_template.jinja" in said
    assert "adapter_config.json" not in said


@pytest.mark.parametrize("name", ["classifier.out_proj.weight", "pre_classifier.weight"])
def test_heads_of_roberta_and_distilbert_come_along(do: Do, name: str) -> None:
    write_adapter(Path("c"), seed=3, tensors={f"base_model.model.{name}": ONES}, modules_to_save=["classifier"])
    do("merge c --base base -o out")
    np.testing.assert_equal(load_file("out/model.safetensors")[name], ONES)


@pytest.mark.parametrize("name", ["classifier", "classifier.out_proj", "score"])
def test_the_number_of_labels_comes_and_goes_with_a_head(do: Do, name: str) -> None:
    Path("base/config.json").write_text('{\n  "model_type": "bert"\n}')
    head = {f"base_model.model.{name}.weight": ONES}
    write_adapter(Path("c"), seed=3, tensors=head, modules_to_save=["classifier", "score"])
    assert "num_labels was 2 and is 12" in do("merge c --base base -o out --keep-remainder")
    assert json.loads(Path("out/config.json").read_text()) == {"model_type": "bert", "num_labels": 12}
    do("unmerge out c -o back")
    assert Path("back/config.json").read_text() == Path("base/config.json").read_text()


def test_what_one_adapter_leaves_out_does_not_hide_the_other(do: Do) -> None:
    write_adapter(Path("q"), seed=3, shapes=Q, exclude_modules=["k_proj"])
    write_adapter(Path("k"), seed=4, shapes=K, exclude_modules=["q_proj"])
    do("merge q k -o out")
    assert json.loads(Path("out/adapter_config.json").read_text())["exclude_modules"] is None
    write_adapter(Path("full"), seed=5, shapes=K, tensors={"l.q_proj.weight": ONES}, modules_to_save=["q_proj"])
    do("merge q full -o other", refused="trained in full")


def test_an_adapter_of_adapters_still_knows_their_base(do: Do) -> None:
    for name, copy in (("c", ONES), ("d", 2 * ONES)):
        write_adapter(Path(name), seed=3, rank=4, tensors={"base_model.model.l.q_proj.base_layer.weight": copy})
    do("merge c d -o both", refused="bases that differ")
    do("merge a c -o both")
    do("verify both")
    do("merge both --base base -o out", refused="that is not the base's")


def test_nothing_is_added_to_scaled_codes(do: Do) -> None:
    codes = {"l.q_proj.weight": Raw("F8_E4M3", (12, 8), b"\x48" * 96), "l.q_proj.weight_scale": f32(0.25)}
    write_safetensors(Path("scaled.safetensors"), codes)
    write_adapter(Path("q"), seed=3, shapes=Q)
    do("merge q --base scaled.safetensors -o out", refused="weight_scale")


@pytest.mark.parametrize("base", ["", "--base base"])
def test_an_alpha_of_zero_may_silence_a_module_and_no_adapter(do: Do, base: str) -> None:
    write_adapter(Path("none"), seed=3, alpha=0)
    write_adapter(Path("half"), seed=3, alpha_pattern={"q_proj": 0})
    do(f"merge none {base} -o out", refused="adds nothing")
    do(f"merge half {base} -o out")


def test_an_adapter_is_found_by_its_name_on_the_hub(do: Do, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HUB_CACHE", "hub")
    model, commit = Path("hub/models--ada--lora"), "a" * 40
    shutil.copytree("a", model / "snapshots" / commit)
    (model / "refs").mkdir()
    (model / "refs" / "main").write_text(commit)
    do("merge ada/lora --base base -o out")
    do("verify out a")


@pytest.mark.parametrize("inputs", ["a --base base", "base"])
def test_a_dry_run_looks_at_the_place_of_the_result(do: Do, inputs: str) -> None:
    do(f"merge {inputs} -o out.pt --dry-run", refused="ends in .pt")
