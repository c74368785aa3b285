"""The command, the model card, and the examples of the how-to page in processes that cannot import spikemesh."""

from __future__ import annotations

import errno
import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import yaml
from markdown_it import MarkdownIt
from safetensors.torch import load_file, save_file

import spikemesh
from spikemesh.errors import CheckpointError, StoreFull
from spikemesh.lm.data.listing import DataFile, Hub, Listing
from spikemesh.lm.dataset import ReplacedDataset, encode_replaced_dataset
from spikemesh.models.card import Description, Measurement, render_card
from spikemesh.models.loading import SavedModel
from spikemesh.models.spiking.export.export import FILE_NAMES
from spikemesh.run.config.site_config import About, SiteConfig, write_site_config
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights
from testbed.hang import HANG_S
from tests.models.spiking.export.conftest import SOURCE, TOKENS, export_model, make_model
from tests.models.spiking.model.conftest import FULL_CONFIG
from tests.run.moderated import add_update, create_tiny_run, make_noise, train
from tests.test_docs_examples import ROOT, iter_commands
from tests.ui.cli.conftest import Run

pytestmark = pytest.mark.long

PAGE = (ROOT / "docs" / "how-to" / "run-a-model.md").read_text()
HOSTILE_NAMES = ["`<script>x</script>", "a|b` [x](http://y) \\", '` ![](x) "\U0001d400": &lt;']


def get_example(language: str) -> str:
    (code,) = re.findall(rf"```{language}\n(.*?)```", PAGE, re.DOTALL)
    return code


def run_without_spikemesh(folder: Path, code: str, *arguments: str, missing: tuple[str, ...] = ()) -> None:
    """Run Python code offline in `folder`, in a process that cannot import spikemesh or the packages `missing`."""
    code = f"import sys; sys.modules.update(dict.fromkeys({['spikemesh', *missing]}))\n{code}"
    environment = {**os.environ, "HF_HOME": str(folder / "cache"), "HF_HUB_OFFLINE": "1", "HF_DATASETS_OFFLINE": "1"}
    command = [sys.executable, "-c", code, *arguments]
    result = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=HANG_S)
    assert result.returncode == 0, result.stderr


def read_files(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_model(FULL_CONFIG).save_pretrained(tmp_path_factory.mktemp("source"))


def test_example_runs_and_logits_match_without_spikemesh(tmp_path: Path) -> None:
    ours = make_model(FULL_CONFIG)
    export_model(ours, tmp_path)
    save_file({"tokens": TOKENS}, tmp_path / "inputs")
    code = "from safetensors.torch import load_file, save_file\n"
    code += "save_file({'logits': model(load_file('inputs')['tokens']).logits}, 'outputs')"
    run_without_spikemesh(tmp_path, get_example("python") + code, missing=("accelerate", "msgspec", "blake3"))
    errors = (load_file(tmp_path / "outputs")["logits"] - ours(TOKENS)[0]).abs().amax((1, 2))
    assert int((errors <= 1e-4).sum()) >= len(TOKENS) - 1, "rounding may change an event, but only rarely"


def test_lm_eval_matches_our_loss(text: Path, tmp_path: Path) -> None:
    sizes = {"vocab_size": 400, "d_model": 64, "embedding_divisor": 2, "d_ff": 128, "d_memory": 32}
    overrides = {f"model.{name}": size for name, size in sizes.items()} | {"train.inner_steps": 24}
    trained = train(create_tiny_run(tmp_path / "run", text, preset="nano", overrides=overrides))
    # In short documents, a wrong start token would change the loss by more than the tolerance.
    documents = [SOURCE[start : start + 12].decode() for start in range(3000, 90000, 600)]
    documents = [*filter(str.strip, documents), SOURCE[:500].decode(), "\nŻółw <|end of text|>\r\n"]
    (data := tmp_path / "test.jsonl").write_text("".join(json.dumps({"text": row}) + "\n" for row in documents))
    (tmp_path / "tasks").mkdir()
    (tmp_path / "tasks" / "my_text.yaml").write_text(get_example("yaml"))
    spikemesh.export_hf(trained, tmp_path / "my-model")
    (arguments,) = iter_commands(PAGE, "lm_eval")
    run_without_spikemesh(tmp_path, "import runpy; runpy.run_module('lm_eval', run_name='__main__')", *arguments)
    (results,) = (tmp_path / "results").rglob("results*.json")
    actual = json.loads(results.read_text())["results"]["my_text"]["bits_per_byte,none"]
    expected = spikemesh.evaluate(trained, data).bits_per_byte
    assert expected < 6 and actual == pytest.approx(expected, abs=0.005)


@pytest.mark.parametrize("changes", [{"shuffle_seed": 1}, {"max_event": 7}, {"norm": False}], ids=str)
def test_exports_that_compute_differently_are_not_merged(changes: dict[str, Any], tmp_path: Path) -> None:
    configs = {"a": FULL_CONFIG, "b": FULL_CONFIG.replace(**changes)}
    exports = [export_model(make_model(config), tmp_path / name) for name, config in configs.items()]
    (setting,) = changes
    with pytest.raises(CheckpointError, match=f"{setting} is "):
        spikemesh.merge(exports, out=tmp_path / "merged", integers="max")


def test_card_of_a_run(run: Run, text: Path, tmp_path: Path) -> None:
    handle = create_tiny_run(tmp_path / "run", text, name='x": <b>`')
    folder = RunFolder(handle.path)
    out = tmp_path / "out"
    data = tmp_path / "held-out.txt"
    for author, name in enumerate(HOSTILE_NAMES, 1):
        for number in range(2 * author):
            add_update(folder, author, make_noise(folder, 1e-2, 100 * author + number), name=name, num_tokens=500)
    data.write_bytes(SOURCE[:2000])
    code, output, _ = run("export", handle.path, "-o", out, "--format", "hf", "--data", data)
    loss = spikemesh.evaluate(handle, data).bits_per_byte
    assert code == 0 and f"{loss:.4f} bits per byte" in output
    _, front_matter, body = (out / "README.md").read_text().split("---\n", 2)
    (result,) = yaml.safe_load(front_matter)["model-index"][0]["results"]
    assert (result["dataset"]["name"], result["metrics"][0]["value"]) == ("held-out.txt", round(loss, 4))
    assert handle.id in body and read_merged_weights(handle.path).digest.hex() in body and f"{loss:.4f}" in body
    html = MarkdownIt("commonmark").enable("table").render(body)
    assert not {"script", "a", "img", "b"} & set(re.findall(r"<(\w+)", html))
    assert all(f'">{tokens}</td>' in html for tokens in ("1,000", "2,000", "3,000"))
    assert all(member.key[:16] in body for member in handle.members().members if member.num_updates)
    assert not any(str(tmp_path).encode() in contents for contents in read_files(out).values())
    assert "brought its own text" in body and str(text) not in body and "## Limits" in body


def test_card_keeps_a_harmless_name_and_has_no_empty_table(text: Path, tmp_path: Path) -> None:
    name = 'R&D "Tiny" <b> [a](b)'
    model = SavedModel(create_tiny_run(tmp_path / "run", text, name=name).path)
    card = render_card(
        Description(""), model.merged, "", Measurement("`|\u202e", spikemesh.evaluate(tmp_path / "run", text))
    )
    _, front_matter, body = card.split("---\n", 2)
    assert yaml.safe_load(front_matter)["model-index"][0]["name"] == name and f"# `{name}`" in body
    assert not {"a", "b"} & set(re.findall(r"<(\w+)", MarkdownIt("commonmark").render(card)))
    assert "`\ufffd\ufffd\ufffd`" in body and "|" not in body.split("## Credits")[1]


def test_card_links_each_hub_dataset_and_omits_banned_workers(text: Path, tmp_path: Path) -> None:
    handle = create_tiny_run(tmp_path / "run", text)
    folder = RunFolder(handle.path)
    add_update(folder, 1, make_noise(folder, 1e-2, 1), name="ada", num_tokens=500)
    banned = add_update(folder, 2, make_noise(folder, 1e-2, 2), name="mallory", num_tokens=500)
    handle.ban(banned.body.signer.hex())
    for repo in ("owner/name", "owner/second", "owner/name"):
        listing = Listing(origin=Hub(repo, "0" * 40), column="text", train=(DataFile("x.txt", 1),))
        description = encode_replaced_dataset(ReplacedDataset(source=listing, num_text_bytes=1))
        with mock.patch("spikemesh.lm.steering.describe_new_dataset", return_value=(description, [])):
            handle.steer(data=f"hf:{repo}")
    model = SavedModel(handle.path)
    _, front_matter, body = render_card(Description(""), model.merged).split("---\n", 2)
    assert yaml.safe_load(front_matter)["datasets"] == ["owner/name", "owner/second"]
    assert "(https://huggingface.co/datasets/owner/name)" in body and "license applies" in body
    assert "`ada`" in body and "mallory" not in body


@pytest.mark.parametrize(("name", "identifier"), [("Apache-2.0", "apache-2.0"), ("Ours, for <research>", "other")])
def test_card_names_the_organizers_license(text: Path, tmp_path: Path, name: str, identifier: str) -> None:
    handle = create_tiny_run(tmp_path / "run", text)
    write_site_config(handle.path, SiteConfig(about=About(license=name)))
    spikemesh.export_hf(handle, tmp_path / "out")
    _, front_matter, body = (tmp_path / "out" / "README.md").read_text().split("---\n", 2)
    assert yaml.safe_load(front_matter)["license"] == identifier and f"`{name}`" in body


def test_export_of_a_file_imports_no_framework(source: Path, tmp_path: Path) -> None:
    code = "import sys; sys.modules.update(torch=None, transformers=None)\n"
    code += "import spikemesh; spikemesh.export_hf(*sys.argv[1:])"
    subprocess.run([sys.executable, "-c", code, source, tmp_path / "out"], check=True, timeout=HANG_S)
    assert {path.name for path in (tmp_path / "out").iterdir()} == FILE_NAMES
    assert "not measured" in (tmp_path / "out" / "README.md").read_text()
    assert not re.search(r"(from|import) spikemesh", (tmp_path / "out" / "modeling_spikemesh.py").read_text())


@pytest.mark.parametrize("can_swap", [True, False])
def test_force_replaces_only_an_export(
    source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, can_swap: bool
) -> None:
    if not can_swap:
        monkeypatch.setattr("spikemesh.utils.files.atomic.swap_paths", lambda *_: False)
    out = tmp_path / "out"
    spikemesh.export_hf(source, out)
    files = read_files(tmp_path)
    (out / "README.md").write_text("edited")
    with pytest.raises(CheckpointError, match="--force"):
        spikemesh.export_hf(source, out)
    spikemesh.export_hf(source, out, force=True)
    assert read_files(tmp_path) == files
    (out / "notes.txt").touch()
    for other, name in ((out, "notes.txt"), (source.parent, "model.safetensors")):
        with pytest.raises(CheckpointError, match=f"contains {name}"):
            spikemesh.export_hf(source, other, force=True)


def test_failed_write_changes_nothing(source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fill_disk(*_: object) -> object:
        yield b"the start"
        raise OSError(errno.ENOSPC, "No space left on device")

    spikemesh.export_hf(source, tmp_path / "old")
    files = read_files(tmp_path)
    monkeypatch.setattr("spikemesh.models.spiking.export.export.iter_tensor_file_parts", fill_disk)
    for name in ("old", "new"):
        with pytest.raises(StoreFull):
            spikemesh.export_hf(source, tmp_path / name, force=True)
    assert read_files(tmp_path) == files and [*tmp_path.iterdir()] == [tmp_path / "old"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("-o out --format hf --quantize int8", "float32"),
        ("-o out --format hf --data missing.txt", "missing.txt"),
        ("-o out.safetensors --format hf", "is a folder"),
        ("-o missing/out --format hf", "does not exist"),
        ("-o . --format hf", "current folder"),
        ("-o out.safetensors --data text", "only to --format hf"),
    ],
)
def test_bad_options_write_nothing(
    run: Run, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: str, message: str
) -> None:
    monkeypatch.chdir(tmp_path)
    code, _, error = run("export", source, *options.split())
    assert code != 0 and message in error and not any(tmp_path.iterdir())
