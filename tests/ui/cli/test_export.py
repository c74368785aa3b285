"""Tests of the formats, messages and overwrite protection of `spikemesh export`."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch

import spikemesh
from spikemesh.models.loading import load_model_file
from spikemesh.models.spiking.model import build_model_metadata, read_model_file
from spikemesh.swarm.codec import read_metadata, view_weights, write_tensors
from tests.support.dense_model import DenseModel
from tests.ui.cli.conftest import Run
from tests.ui.cli.test_model_files import CONFIG, parents

assert parents  # A fixture, imported for pytest.


@pytest.fixture
def source(parents: list[Path], tmp_path: Path) -> Path:
    path = tmp_path / "source.safetensors"
    path.write_bytes(write_tensors(read_model_file(parents[0]).to_dense(), build_model_metadata(CONFIG)))
    return path


def test_dense_export_round_trips(
    run: Run, parents: list[Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    dense = tmp_path / "model.safetensors"
    compact = tmp_path / "compact.safetensors"
    assert run("export", parents[0], "--dense")[0] == 0
    tensors = view_weights(bytearray(dense.read_bytes()))
    assert {name: values.shape for name, values in tensors.items()} == CONFIG.layout.tensor_shapes
    tokens = torch.tensor([[*b"def area(width, height):"]])
    logits = DenseModel(CONFIG, tensors)(tokens)
    torch.testing.assert_close(logits, load_model_file(parents[0]).double()(tokens)[0])
    assert read_metadata(dense.read_bytes()) == {"format": "pt", **build_model_metadata(CONFIG)}
    size = f"{CONFIG.layout.num_parameters:,} trainable parameters ({CONFIG.layout.num_weights:,} weights"
    assert size in run("export", dense, "-o", compact)[1] and size in run("inspect", compact)[1]
    assert compact.read_bytes() == parents[0].read_bytes()


def test_quantized_file_is_not_quantized_again(run: Run, source: Path, tmp_path: Path) -> None:
    out = tmp_path / "int4.safetensors"
    other = tmp_path / "other.safetensors"
    assert run("export", source, "-o", out, "--quantize", "int4")[0] == 0
    expected = spikemesh.generate(source, num_bytes=30, quantize="int4")
    assert spikemesh.generate(out, num_bytes=30) == spikemesh.generate(out, num_bytes=30, quantize="int4") == expected
    code, _, err = run("export", out, "-o", other, "--quantize", "int8")
    assert code == 11 and "already quantized to int4" in err
    assert run("export", source, "-o", other, "--quantize", "int8", "--dense")[0] == 2
    assert not other.exists()


def test_overwrite_requires_force(run: Run, source: Path, tmp_path: Path) -> None:
    before = source.read_bytes()
    (folder := tmp_path / "folder.safetensors").mkdir()
    code, _, err = run("export", source, "-o", source)
    assert code == 11 and "--force" in err and source.read_bytes() == before
    assert run("export", source, "-o", folder, "--force")[0] == 11
    assert run("export", source, "-o", source, "--force")[0] == 0
    assert run("generate", source, "--length", "3")[0] == 0


def test_non_model_file_is_rejected(run: Run, tmp_path: Path) -> None:
    foreign = tmp_path / "stranger.safetensors"
    foreign.write_bytes(write_tensors({"a": np.zeros(3, np.float32)}))
    assert run("export", foreign, "-o", tmp_path / "out.safetensors")[0] == 10
    assert run("export", tmp_path / "nowhere", "-o", tmp_path / "out.safetensors")[0] == 3
    assert run("export", foreign, "-o", tmp_path / "out", "--format", "onnx")[0] == 2
    assert not (tmp_path / "out.safetensors").exists()


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ("-o m.pt", "Name it m.safetensors"),
        ("-o m.h5", "Name it m.safetensors"),
        ("-o m/", "Name it m.safetensors"),
        ("-o .", "Name it model.safetensors"),
        ("-o m --format hf --dense", "applies only to --format safetensors"),
    ],
)
def test_output_must_match_the_format(
    run: Run, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: str, advice: str
) -> None:
    (folder := tmp_path / "outputs").mkdir()
    monkeypatch.chdir(folder)
    code, _, err = run("export", source, *options.split())
    assert code == 2 and advice in " ".join(err.split()) and not any(folder.iterdir())
