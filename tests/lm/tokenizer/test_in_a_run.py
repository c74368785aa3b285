"""A tokenizer travels from the founder's dataset to a second node, and from there into every kind of model file."""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path

import pytest

import spikemesh
from spikemesh.lm.tokenizer.library import describe_tokenizer
from spikemesh.models.loading import read_model
from tests.run.moderated import LOOPBACK, create_tiny_run, train
from tests.ui.cli.conftest import Run

pytestmark = pytest.mark.long


def test_second_node_gets_the_tokenizer_with_the_run(tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    text = Path(argparse.__file__)
    overrides = {"model.vocab_size": 512, "model.embedding_divisor": 2}
    created = create_tiny_run(tmp_path / "founder", text, overrides=overrides)
    config = read_model(created.path).config
    assert len(config.tokenizer) == 512
    initial_loss = spikemesh.evaluate(created, __file__).bits_per_byte

    monkeypatch.setitem(sys.modules, "tokenizers", None)  # Nothing after `init` needs the library.
    with spikemesh.join(created, train=False, **LOOPBACK) as founder:
        member = train(founder.ticket, tmp_path / "member", data=text)
    assert spikemesh.evaluate(member, __file__).bits_per_byte < initial_loss

    file = tmp_path / "model.safetensors"
    assert run("export", member.path, "-o", file)[0] == 0
    assert read_model(file).config == config
    assert spikemesh.generate(file, "import ") == spikemesh.generate(member, "import ") != ""

    spikemesh.export_hf(member, tmp_path / "export")
    assert json.loads((tmp_path / "export" / "tokenizer.json").read_text()) == describe_tokenizer(config.tokenizer)
    for output in ((tmp_path / "export" / "README.md").read_text(), run("status", member.path, "--json")[1]):
        assert output and config.merges[:20] not in output
