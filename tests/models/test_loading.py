"""Tests for reading a run's model config, and for writing a file in pieces."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

import spikemesh
from spikemesh.errors import ModelMismatch
from spikemesh.lm.presets import load_preset
from spikemesh.lm.registry import read_family
from spikemesh.run.folder import RunFolder
from spikemesh.utils.files import write_file_atomic


def test_genesis_whose_tensors_do_not_match_its_config_is_rejected(tmp_path: Path) -> None:
    spikemesh.create(tmp_path, preset="tiny", data=__file__)
    genesis = RunFolder(tmp_path).read_genesis()
    assert read_family(genesis).config == load_preset("tiny").model
    with pytest.raises(ModelMismatch, match="tensor layout does not match"):
        read_family(replace(genesis, model={**genesis.model, "density": 0.5}))


def test_failed_streamed_write_keeps_the_old_file(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    with pytest.raises(ZeroDivisionError):
        write_file_atomic(path, (b"%d" % (1 // n) for n in (1, 0)))
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"old"]
