"""This version keeps the promises of docs/reference/compatibility.md for the files that each release has written.

`generate.py` describes those files.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import spikemesh
from spikemesh.errors import InvalidData
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.models.loading import read_model
from spikemesh.models.spiking.inference import Runtime
from spikemesh.swarm.codec import read_metadata, view_weights, write_tensors
from spikemesh.utils.files.safetensors_header import WEIGHT_FORMAT_KEY
from testbed.runtime import programs
from tests.compatibility.generate import ROOT, score_in_torch
from tests.ui.cli.conftest import Run, run

__all__ = ["run"]

VERSIONS = sorted(path.parent.name for path in ROOT.glob("*/expected.json"))
OLD_MODEL = ROOT / "2.0" / "models" / "int8.safetensors"

Expected = dict[str, Any]


@pytest.fixture(params=VERSIONS)
def expected(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Expected:
    """Change into a copy of one release's files, and return what that release has read from them."""
    copy = shutil.copytree(ROOT / request.param, tmp_path / "release")
    monkeypatch.chdir(copy)
    return json.loads(Path("expected.json").read_bytes())


def assert_same_losses(new: list[float], old: dict[str, float]) -> None:
    """Rounding differs between processors, and can move a neuron across its threshold, but only in a few texts."""
    errors = np.abs(np.array(new) / [*old.values()] - 1)
    assert np.median(errors) < 1e-5 and errors.max() < 0.05


def test_model_files_define_the_same_model_in_torch(expected: Expected) -> None:
    for name, losses in expected["losses_nats"].items():
        model = spikemesh.SpikingLM.from_pretrained(f"models/{name}.safetensors")
        for line, tokens in expected["tokens"].items():
            assert model.config.tokenizer.encode(line).tolist() == tokens
            assert model.config.tokenizer.decode(tokens) == line.encode()
        assert_same_losses([score_in_torch(model, line) for line in losses], losses)


def test_model_files_define_the_same_model_without_torch(expected: Expected) -> None:
    for name, losses in expected["losses_nats"].items():
        session = Runtime(read_model(Path(f"models/{name}.safetensors"))).new_session()
        new_losses = []
        for line in losses:
            session.reset()
            session.step(END_OF_TEXT)
            new_losses.append(session.score(expected["tokens"][line]))
        assert_same_losses(new_losses, losses)


def test_merges_verify_and_repeat_to_the_byte(expected: Expected) -> None:
    for name, arguments in expected["merges"].items():
        old = Path(f"merged/{name}.safetensors")
        sources = [*arguments["inputs"], *arguments.get("sources", ())]
        assert spikemesh.verify(old, sources, base=arguments.get("base")).differences == ()
        spikemesh.merge(out=old.name, **arguments)
        assert Path(old.name).read_bytes() == old.read_bytes()


@pytest.mark.parametrize(
    "command",
    [
        "generate old",
        "eval old --data text.txt",
        "init out --from old",
        "export old -o out.safetensors",
        "merge old -o out.safetensors",
        "merge new old -o out.safetensors",
        "merge new --base old -o out.safetensors",
    ],
)
def test_old_model_is_refused(command: str, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("text.txt").write_text("Once upon a time")
    files = {"old": OLD_MODEL, "new": ROOT / VERSIONS[-1] / "models" / "int8.safetensors"}
    code, _, error = run(*(files.get(word, word) for word in command.split()))
    assert code != 0
    assert "may be older" in error
    assert not any(tmp_path.glob("out*"))


def test_old_model_is_not_merged_as_an_ordinary_checkpoint(tmp_path: Path) -> None:
    data = OLD_MODEL.read_bytes()
    metadata = read_metadata(data)
    del metadata[WEIGHT_FORMAT_KEY]  # It now counts as a dense file, which a merge need not convert.
    path = tmp_path / "dense.safetensors"
    path.write_bytes(write_tensors(view_weights(data), metadata))
    with pytest.raises(InvalidData, match="may be older"):
        spikemesh.merge([path], out=None)


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    sources = (ROOT / "score.c", programs.RUNTIME / "spikemesh.c")
    path = tmp_path_factory.mktemp("score") / "score"
    programs.run(["cc", "-ffp-contract=off", "-I", programs.RUNTIME, *sources, "-lm", "-o", path])
    return path


@pytest.mark.long
def test_old_model_is_refused_in_c(program: Path) -> None:
    with pytest.raises(RuntimeError, match="earlier version"):
        programs.run([program, OLD_MODEL])


@pytest.mark.long
def test_model_files_define_the_same_model_in_c(expected: Expected, program: Path) -> None:
    """Python replaces an index that it does not expect, so only a C program depends on the one in the file."""
    text = "".join(f"{line}\n" for line in expected["tokens"]).encode()
    for name in ("float", "int8", "int4"):
        rows = [row.split() for row in programs.run([program, f"models/{name}.safetensors"], text).splitlines()]
        assert [[*map(int, row[1:])] for row in rows] == [*expected["tokens"].values()]
        assert_same_losses([float(row[0]) for row in rows], expected["losses_nats"][name])
