"""Whatever is exported can be read again, from a folder or from the Hub, and none of its code runs."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

import spikemesh
from spikemesh.errors import CheckpointError, InvalidData, ModelMismatch
from spikemesh.lm.registry import FAMILIES_VARIABLE
from spikemesh.models.loading import NOTE_NAME, SavedModel, read_model
from spikemesh.models.spiking.model import ModelWeights, write_model_file
from spikemesh.run.merged_weights import read_merged_weights
from tests.models import tied_family
from tests.models.spiking.model.conftest import FULL_CONFIG
from tests.ui.cli.conftest import Run

CONFIG = FULL_CONFIG.replace(surrogate_slope=3.0, shuffle_seed=5)
Upload = Callable[[Path], str]


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    # This needs transformers, and has its own tests.
    monkeypatch.setattr("spikemesh.models.spiking.export.export._check_exported_code", lambda _: None)
    Path("test.txt").write_text("to be or not to be, " * 20)


@pytest.fixture
def upload(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Upload:
    """Return a function that puts a folder on a stand-in for the Hub, which serves only the requested files."""

    def download(repo: str, *, revision: str | None, allow_patterns: list[str]) -> str:
        snapshot = tmp_path / "cache" / repo
        snapshot.mkdir(parents=True, exist_ok=True)
        for path in (tmp_path / "hub" / repo).iterdir():
            if any(fnmatch(path.name, pattern) for pattern in allow_patterns) and not (snapshot / path.name).exists():
                shutil.copy(path, snapshot)
        return str(snapshot)

    def upload(folder: Path) -> str:
        shutil.copytree(folder, tmp_path / "hub" / "owner" / folder.name)
        return f"hf:owner/{folder.name}"

    monkeypatch.setattr("huggingface_hub.snapshot_download", download)
    return upload


def export_spiking(name: str, seed: int = 0, **changes: Any) -> tuple[Path, Path]:
    """Return a random model's file, and its export, whose code fails if it is run."""
    config = CONFIG.replace(**changes)
    theta = np.random.default_rng(seed).normal(0, 0.3, config.layout.num_parameters).astype(np.float32)
    file = Path(f"{name}.safetensors")
    write_model_file(file, ModelWeights.from_flat(config, theta))
    spikemesh.export_hf(file, name)
    Path(name, "modeling_spikemesh.py").write_text("raise SystemExit('the code has run')")
    return file, Path(name)


def assert_same_model(first: str | Path, second: str | Path) -> None:
    one, other = read_model(Path(first)), read_model(Path(second))
    assert one.config == other.config
    assert {name: values.tobytes() for name, values in one.arrays.items()} == {
        name: values.tobytes() for name, values in other.arrays.items()
    }


@pytest.mark.parametrize("changes", [{}, {"density": 1.0, "d_memory": 0, "gate": False, "copy_length": 0}], ids=str)
@pytest.mark.parametrize("is_on_hub", [False, True])
def test_spiking_export_is_its_model(run: Run, upload: Upload, is_on_hub: bool, changes: dict[str, Any]) -> None:
    file, folder = export_spiking("a", **changes)
    source = upload(folder) if is_on_hub else folder
    assert_same_model(source, file)
    for command in (["generate", "--prompt", "to"], ["eval", "--data", "test.txt"]):
        expected = run(*command, file)
        assert expected[0] == 0 and run(*command, source) == expected
    reports = [json.loads(run("inspect", path, "--json")[1]) for path in (source, file)]
    assert reports[0]["model"] == reports[1]["model"] is not None


def test_run_continues_from_its_export_to_the_bit(run: Run, upload: Upload) -> None:
    file, _ = export_spiking("a")
    first = spikemesh.create("first", init_from=file, data=__file__)
    spikemesh.export_hf(first, "published")
    assert run("init", "second", "--from", upload(Path("published")), "--data", __file__)[0] == 0
    assert_same_model("second", "first")


def test_exports_merge_like_their_files(upload: Upload) -> None:
    file_a, folder_a = export_spiking("a")
    file_b, folder_b = export_spiking("b", seed=1)
    spikemesh.merge([file_a, file_b], out="expected.safetensors")
    for out, inputs in {"exports": [upload(folder_a), folder_b], "mixed": [folder_a, file_b]}.items():
        spikemesh.merge(inputs, out=out)
        assert_same_model(out, "expected.safetensors")
        assert not spikemesh.verify(out, inputs).differences
        # The exported code must come with the shuffles that it reads.
        has_shuffles = "blocks.0.input_shuffle" in load_file(f"{out}/model.safetensors")
        assert Path(out, "modeling_spikemesh.py").exists() == has_shuffles == (out == "exports")


@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("config.json", lambda values: values.update(shuffle_seed=6)),
        ("config.json", lambda values: values.update(num_groups=0)),
        ("config.json", lambda values: values.update(d_ff=1 << 40)),
        ("config.json", lambda values: values.pop("max_event")),
        ("tokenizer.json", lambda values: values["model"]["merges"].reverse()),
        ("tokenizer.json", lambda values: values["model"]["merges"].pop()),
        ("tokenizer.json", lambda values: values["model"]["vocab"].update(a=98, b=97)),
        ("tokenizer.json", dict.clear),
    ],
)
def test_files_that_do_not_belong_together_are_refused(name: str, change: Callable[[Any], object]) -> None:
    _, folder = export_spiking("a")
    values = json.loads((folder / name).read_text())
    change(values)
    (folder / name).write_text(json.dumps(values))
    with pytest.raises(InvalidData):
        spikemesh.generate(folder)


def test_own_family_is_read_with_the_code_that_the_user_has_chosen(
    upload: Upload, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = spikemesh.create("first", model=tied_family.__file__, data=__file__)
    folder = Path("tied_family")  # It has the name of its family.
    assert run("export", first.path, "-o", folder)[0] == 0
    for source in (folder, upload(folder)):
        assert spikemesh.evaluate(source, "test.txt") == spikemesh.evaluate(first, "test.txt")
        assert spikemesh.generate(source, "to", num_bytes=20) == spikemesh.generate(first, "to", num_bytes=20)
    second = spikemesh.create("second", init_from=folder, data=__file__)
    assert read_merged_weights(second.path).theta.tobytes() == read_merged_weights(first.path).theta.tobytes()
    assert run("export", folder, "-o", "again")[0] != 0

    shutil.copy(tied_family.__file__, folder)
    monkeypatch.setenv(FAMILIES_VARIABLE, "nothing")
    with pytest.raises(ModelMismatch, match="no code"):
        SavedModel(folder)
    (folder / NOTE_NAME).write_text('{"family": "tied_family/tied_family.py", "seq_len": 8}')
    with pytest.raises(InvalidData):
        spikemesh.create("third", init_from=folder)


def test_missing_repository_and_missing_weights_are_explained(upload: Upload) -> None:
    with pytest.raises(ModelMismatch, match="cannot download hf:owner/missing"):
        spikemesh.generate("hf:owner/missing")
    _, folder = export_spiking("a")
    (folder / "model.safetensors").unlink()
    with pytest.raises(CheckpointError, match=r"model\.safetensors"):
        spikemesh.generate(upload(folder))
