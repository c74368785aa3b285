"""`eval`, `generate`, `export`, `load_model` and the dashboard's sample, for a run of another family."""

from __future__ import annotations

import errno
import json
import shutil
from pathlib import Path

import pytest
import tokenizers
import torch
from safetensors.torch import load_file

import spikemesh
from spikemesh.errors import ModelMismatch
from spikemesh.lm.registry import FAMILIES_VARIABLE
from spikemesh.models.model_functions import LANGUAGE_MODEL, sample_model
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights
from spikemesh.run.monitor.model_sample import ModelSample
from spikemesh.utils.progress import SILENT
from spikemesh.utils.units import nats_to_bits
from testbed.hang import HANG_S
from tests.models import tied_family
from tests.ui.cli.conftest import Run


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory, text: Path) -> Path:
    path = tmp_path_factory.mktemp("tied") / "run"
    return spikemesh.create(path, model=tied_family.__file__, data=text, tokens=20_000).path


def score_as_sealer(folder: Path) -> float:
    merged = read_merged_weights(folder)
    score = LANGUAGE_MODEL.make_scorer(merged.genesis, RunFolder(folder))
    return nats_to_bits(score(merged.theta, SILENT))


def sample_for_dashboard(folder: Path) -> ModelSample:
    merged = read_merged_weights(folder)
    return sample_model(merged.genesis, merged.theta, merged.digest, 0)


def test_eval_equals_the_sealers_score(run: Run, folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    _, output, _ = run("eval", folder, "--json")
    assert json.loads(output)["bits_per_byte"] == score_as_sealer(folder)
    assert not caplog.messages


def test_command_and_function_generate_the_same_text(run: Run, folder: Path) -> None:
    prompt = "a prompt that is longer than the context "
    _, output, _ = run("generate", folder, "--prompt", prompt, "--length", "30", "--seed", "1", "--json")
    assert json.loads(output)["text"] == spikemesh.generate(folder, prompt, num_bytes=30, seed=1) != ""
    assert json.loads(output)["tokens_per_second"] > 0


def test_dashboard_gets_text_and_no_raster(folder: Path) -> None:
    sample = sample_for_dashboard(folder)
    assert sample.has_code and sample.text and not sample.layers


def test_export_loads_into_a_new_module(run: Run, folder: Path, tmp_path: Path) -> None:
    assert run("export", folder, "-o", tmp_path)[0] == 0
    config = tied_family.Tied.Config(**json.loads((tmp_path / "config.json").read_bytes()))
    module = tied_family.Tied(config).build().eval()
    module.load_state_dict(load_file(tmp_path / "model.safetensors"))
    ids = tokenizers.Tokenizer.from_file(str(tmp_path / "tokenizer.json")).encode("some text").ids
    assert ids == config.tokenizer.encode("some text").tolist()
    tokens = torch.tensor([ids])
    assert torch.equal(module(tokens), spikemesh.open(folder).load_model()(tokens))


def test_force_replaces_only_an_export(run: Run, folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fill_disk(_: object, __: object, out: Path) -> None:
        (out / "config.json").touch()
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.chdir(tmp_path)
    assert run("export", folder)[0] == 0  # This is the command that `status` suggests.
    out = tmp_path / "my-model"
    assert "--force" in run("export", folder, "-o", out)[2]
    assert run("export", folder, "-o", out, "--force")[0] == 0
    (out / "notes.txt").touch()
    files = set(tmp_path.rglob("*"))
    assert "other files" in run("export", folder, "-o", out, "--force")[2]
    monkeypatch.setattr(spikemesh.Family, "export", fill_disk)
    assert "space" in run("export", folder, "-o", out, "--force")[2]
    assert set(tmp_path.rglob("*")) == files


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("generate --watch", "built-in spiking model"),
        ("export -o out --dense", "built-in spiking model"),
        ("export -o out --quantize int8", "built-in spiking model"),
        ("export -o out --format hf", "Omit --format"),
        ("export -o out.safetensors", "is a folder"),
    ],
)
def test_options_of_the_spiking_model_are_refused(
    run: Run, folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, message: str
) -> None:
    monkeypatch.chdir(tmp_path)
    code, _, error = run(*command.split(), folder)
    assert code and message in error and not any(tmp_path.iterdir())


def test_missing_code_is_explained(run: Run, folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FAMILIES_VARIABLE, str(tmp_path))
    for command in (["eval"], ["generate"], ["export", "-o", tmp_path / "out"]):
        code, _, error = run(*command, folder)
        assert code and "no code for the model family" in error
    with pytest.raises(ModelMismatch, match="no code"):
        spikemesh.open(folder).load_model()
    assert not sample_for_dashboard(folder).has_code


def test_other_code_gets_a_warning_and_no_sample(
    folder: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    expected = score_as_sealer(folder)
    monkeypatch.setattr(torch, "tanh", torch.relu)
    assert spikemesh.evaluate(folder).bits_per_byte != expected
    assert "another reference loss" in caplog.text
    assert not sample_for_dashboard(folder).has_code


@pytest.mark.long
def test_restore_point_can_be_used(run: Run, folder: Path, tmp_path: Path) -> None:
    with spikemesh.join(shutil.copytree(folder, tmp_path / "run"), bind="127.0.0.1:0") as joined:
        joined.wait(HANG_S)
    joined.rollback(joined.log()[0].id)
    point = joined.restore_points()[-1].path
    assert spikemesh.evaluate(point).bits_per_byte < spikemesh.evaluate(joined).bits_per_byte
    assert run("generate", point)[0] == run("export", point, "-o", tmp_path / "out")[0] == 0
