"""Tests of generating from and merging standalone model files."""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from spikemesh import merge
from spikemesh.diloco.outer import ParameterVector
from spikemesh.models.loading import load_model_file
from spikemesh.models.spiking.inference import Runtime, sample
from spikemesh.models.spiking.model import ModelConfig, initialize, write_model_file
from spikemesh.swarm.codec import write_tensors
from testbed.runtime.handmade import make_reciting_model
from testbed.runtime.tokenizer import TOKENIZER, VOCAB_SIZE
from tests.ui.cli.conftest import Run

TEXT = Path(argparse.__file__)
CONFIG = ModelConfig(vocab_size=VOCAB_SIZE, merges=TOKENIZER.to_base64(), d_model=32, embedding_divisor=2, d_ff=64)


@pytest.fixture(scope="module")
def parents(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """Write two models that share their initial weights and differ by random noise."""
    torch.set_num_threads(1)
    folder = tmp_path_factory.mktemp("parents")
    tokens = TOKENIZER.encode(TEXT.read_bytes())[: 16 * 64].reshape(16, 64)
    model = initialize(CONFIG, tokens, seed=1)
    paths = []
    start = ParameterVector(model)[:]
    for number in range(2):
        noise = np.random.default_rng(number).standard_normal(len(start)).astype(np.float32)
        ParameterVector(model).copy_(start + np.float32(0.2) * noise)
        paths.append(folder / f"parent-{number}.safetensors")
        model.save_pretrained(paths[-1])
    return paths


def test_generate_reads_a_model_file(run: Run, parents: list[Path]) -> None:
    expected = bytes(
        sample(Runtime(load_model_file(parents[0]).to_weights()), b"class ", num_bytes=30, temperature=0.7, seed=3)
    )
    code, out, _ = run("generate", parents[0], "--prompt", "class ", "--length", "30", "--seed", "3", "--json")
    assert code == 0
    result = json.loads(out)
    assert (result["prompt"], result["text"]) == ("class ", expected.decode())
    assert result["bytes_per_second"] > 0 and result["tokens_per_second"] > 0
    assert json.loads(run("generate", parents[0], "--length", "5", "--json")[1])["prompt"] == ""
    code, out, _ = run("generate", parents[0], "--prompt", "class ", "--length", "30", "--seed", "3")
    assert "e" not in run("generate", "--prompt", "A", "--top-k", "5", "--stop", "e")[1]
    assert (code, out) == (0, "class " + expected.decode(errors="replace") + "\n")


def test_speed_is_given_in_bytes_and_tokens(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "model.safetensors"
    write_model_file(path, make_reciting_model(TOKENIZER, {b"": b" the", b" the": b" self", b" self": b""}))
    result = json.loads(run("generate", path, "--prompt", " t", "--json")[1])
    assert result["text"] == "he self"
    assert result["bytes_per_second"] / result["tokens_per_second"] == pytest.approx(7 / 2)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    _, out, err = run("generate", path, "--prompt", " t")
    assert out == " the self\n" and "bytes/s" in err and "tokens/s" in err


def test_terminal_output_is_whole_characters_without_control_codes(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    def written(*_: object, **__: object) -> Iterator[int]:
        yield from "é\x1b[2J€".encode() + b"\xff." + "€".encode()[:2]

    pieces = list[str]()
    monkeypatch.setattr("spikemesh.models.spiking.inference.sample", written)
    monkeypatch.setattr(sys, "stdout", SimpleNamespace(isatty=lambda: True, write=pieces.append, flush=lambda: None))
    run("generate", "--prompt", ">")
    assert [piece for piece in pieces if piece] == [">", *"é\ufffd[2J€\ufffd.\ufffd", "\n"]


@pytest.mark.parametrize("dtype", ["f16", "bf16"])
def test_a_model_merged_in_half_precision_still_generates(
    run: Run, parents: list[Path], tmp_path: Path, dtype: str
) -> None:
    out = tmp_path / "half.safetensors"
    merge(parents, out=out, dtype=dtype)
    assert run("generate", out, "--length", "5")[0] == 0
    whole = merge(parents, out=None).tensors
    assert whole is not None
    read = load_model_file(out).to_weights().tensors
    assert all(np.allclose(read[name], whole[name], rtol=1e-2, atol=1e-3) for name in read)


def test_non_model_files_are_rejected(run: Run, parents: list[Path], tmp_path: Path) -> None:
    data = parents[0].read_bytes()
    foreign = write_tensors({"a": np.zeros(3, np.float32)})
    for number, content in enumerate([b"", data[:100], data[:-4], foreign, b"PK\x03\x04" + bytes(100)]):
        path = tmp_path / f"{number}.safetensors"  # The previous error's traceback may keep its file mapped.
        path.write_bytes(content)
        code, out, err = run("generate", path)
        assert code == 10 and out == ""
        assert (
            err.startswith(f"spikemesh: {path} does not contain a usable model") and len(err.strip().splitlines()) == 1
        )
    code, _, err = run("generate", tmp_path / "nowhere.safetensors")
    assert code == 3 and "nowhere" in err
