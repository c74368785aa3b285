"""Test that names of files and datasets mean the same on every system."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from spikemesh.checkpoint.io.filenames import choose_output_stem
from spikemesh.run.config.node_config import decode_dataset, encode_dataset
from spikemesh.utils.files.hub import join_locations
from spikemesh.utils.system.paths import is_portable_name, is_same_file


@pytest.mark.parametrize("name", ["model.safetensors", "config.json", "com10.bin", "a b", "模型 [1].bin", ".a"])
def test_ordinary_names_are_portable(name: str) -> None:
    assert is_portable_name(name)


def test_output_is_not_named_after_a_file_that_an_index_could_not_list() -> None:
    assert choose_output_stem([("step-5.safetensors", True)]) == "step-5"
    assert choose_output_stem([("10:30.safetensors", True)]) == "model"


def test_files_differ_on_a_drive_that_does_not_number_them(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(Path, "stat", lambda *_, **__: SimpleNamespace(st_dev=1, st_ino=0))
        answers = [is_same_file(Path("a"), other) for other in (Path("a").absolute(), Path("b"))]
    assert answers == [True, False]


def test_name_of_a_hub_dataset_survives_as_a_path() -> None:
    name = "hf:owner/name:config"
    assert join_locations(Path(name)) == name
    assert encode_dataset(Path(name)) == name


def test_path_that_is_not_unicode_survives_in_the_config(tmp_path: Path) -> None:
    path = tmp_path / "a %41 \udcff"
    assert decode_dataset(encode_dataset(path).encode().decode()) == path
