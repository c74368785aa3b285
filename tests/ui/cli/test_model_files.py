"""Tests of generating from and merging standalone model files."""

from __future__ import annotations

import argparse
import json
import subprocess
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
from spikemesh.swarm.codec import read_tensor_file, write_tensors
from testbed.hang import HANG_S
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


@pytest.fixture
def merged(parents: list[Path], tmp_path: Path) -> Path:
    merge(parents, out=tmp_path / "merged.safetensors")
    return tmp_path / "merged.safetensors"


def test_generate_reads_a_model_file(run: Run, parents: list[Path]) -> None:
    expected = bytes(
        sample(Runtime(load_model_file(parents[0]).to_weights()), b"class ", num_bytes=30, temperature=0.7, seed=3)
    )
    code, out, _ = run("generate", parents[0], "--prompt", "class ", "--length", "30", "--seed", "3", "--json")
    assert code == 0
    result = json.loads(out)
    assert (result["prompt"], result["text"]) == ("class ", expected.decode())
    assert result["bytes_per_second"] > 0 and result["tokens_per_second"] > 0
    code, out, _ = run("generate", parents[0], "--prompt", "class ", "--length", "30", "--seed", "3")
    assert (code, out) == (0, "class " + expected.decode(errors="replace") + "\n")


def test_prompts_file_has_one_prompt_per_line(
    run: Run, parents: list[Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prompts = ["def f", "", "caf\u00e9 ="]
    (tmp_path / "prompts").write_text("\n".join(prompts) + "\n", encoding="utf-8")
    options = ("--length", 40, "--top-k", 5, "--stop", "e")
    expected = "".join(run("generate", parents[0], "--prompt", prompt, *options)[1] for prompt in prompts)
    assert run("generate", parents[0], "--prompts", tmp_path / "prompts", *options) == (0, expected, "")
    with (tmp_path / "prompts").open() as file:
        monkeypatch.setattr(sys, "stdin", file)
        assert run("generate", parents[0], "--prompts", "-", *options) == (0, expected, "")
    lines = run("generate", parents[0], "--prompts", tmp_path / "prompts", "--json", *options)[1].splitlines()
    assert "".join(f"{one['prompt']}{one['text']}\n" for one in map(json.loads, lines)) == expected
    (tmp_path / "latin").write_bytes(b"caf\xe9\n")
    code, out, error = run("generate", parents[0], "--prompts", tmp_path / "latin")
    assert code != 0 and out == "" and "UTF-8" in error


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


def test_generate_reads_a_merged_file(run: Run, parents: list[Path], merged: Path) -> None:
    tensors = [read_tensor_file(path.read_bytes()) for path in (*parents, merged)]
    for name, values in load_model_file(merged).to_weights().tensors.items():
        assert np.array_equal(values, tensors[2][name])
        assert np.allclose(values, (tensors[0][name] + tensors[1][name]) / 2, atol=1e-6)
    assert run("generate", merged, "--length", "5")[0] == 0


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


def test_generate_quantizes(run: Run, parents: list[Path]) -> None:
    texts = {run("generate", parents[0], "--quantize", quantize)[1] for quantize in ("none", "int4")}
    assert len(texts) == 2 and all(texts)
    assert run("generate", parents[0], "--quantize", "int2")[0] == 2


@pytest.mark.long
def test_generate_loads_neither_torch_nor_networking(parents: list[Path]) -> None:
    code = (
        "import sys\n"
        "sys.modules['torch'] = sys.modules['asyncio'] = sys.modules['ssl'] = None\n"
        f"sys.argv = ['spikemesh', 'generate', {str(parents[0])!r}, '--length', '3']\n"
        "from spikemesh.ui.cli import main\n"
        "main()\n"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=HANG_S, check=False)
    assert result.returncode == 0, result.stderr
