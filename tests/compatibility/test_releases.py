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
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.models.loading import read_model
from spikemesh.models.spiking.inference import Runtime
from tests.compatibility.generate import ROOT, score_in_torch
from tests.runtime import programs

VERSIONS = sorted(path.parent.name for path in ROOT.glob("*/expected.json"))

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


@pytest.mark.long
def test_model_files_define_the_same_model_in_c(expected: Expected) -> None:
    """Python replaces an index that it does not expect, so only a C program depends on the one in the file."""
    sources = (ROOT / "score.c", programs.RUNTIME / "spikemesh.c")
    program = Path("score").absolute()
    programs.run(["cc", "-ffp-contract=off", "-I", programs.RUNTIME, *sources, "-lm", "-o", program])
    text = "".join(f"{line}\n" for line in expected["tokens"]).encode()
    for name in ("float", "int8", "int4"):
        rows = [row.split() for row in programs.run([program, f"models/{name}.safetensors"], text).splitlines()]
        assert [[*map(int, row[1:])] for row in rows] == [*expected["tokens"].values()]
        assert_same_losses([float(row[0]) for row in rows], expected["losses_nats"][name])
