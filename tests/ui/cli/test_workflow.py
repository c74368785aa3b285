"""Tests that every model-related subcommand works with and without the optional components.

`demo` is covered in test_swarm.py.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.run.moderated import train
from tests.ui.cli.conftest import Run

pytestmark = pytest.mark.long

TOKENS = ["model.vocab_size=400", "model.embedding_divisor=2"]
PURE_LIF = [
    "model.max_event=1",
    "model.gate=false",
    "model.norm=false",
    "model.copy_length=0",
]


@pytest.mark.parametrize("overrides", [TOKENS, PURE_LIF], ids=["tokens", "lif"])
def test_from_init_to_merging_and_generating(run: Run, text: Path, tmp_path: Path, overrides: list[str]) -> None:
    def run_ok(*arguments: str | Path) -> str:
        code, out, err = run(*arguments)
        assert code == 0, (arguments, err)
        return out

    folders = [tmp_path / name for name in ("one", "two")]
    models = []
    for seed, folder in enumerate(folders):
        settings = (*(f"--set={override}" for override in overrides), "--tokens", "1024", "--seed", str(seed))
        run_ok("init", folder, "--preset", "tiny", "--data", text, *settings)
        train(folder)
        models.append(folder.with_suffix(".safetensors"))
        run_ok("export", folder, "-o", models[-1])
        assert "suffice to train" in run_ok("doctor", folder, "--bind", "127.0.0.1:0")
        assert json.loads(run_ok("status", folder, "--json"))["worker"]["state"] == "done"
        assert run_ok("generate", folder, "--prompt", "def ", "--length", "9").startswith("def ")

    image = tmp_path / "spikes.svg"
    assert "generated text starts here" in run_ok("generate", "--watch", folders[0], "--length", "3")
    assert str(image) in run_ok("generate", "--watch", models[1], "--length", "3", "-o", image)
    assert run("generate", "--watch", models[1], "-o", image)[0] == 11 and image.read_text("utf-8").endswith("</svg>\n")

    exported = models[0]
    merged = tmp_path / "merged.safetensors"
    assert f"spikemesh export {folders[0]}" in run("merge", *folders, "-o", merged)[2]
    run_ok("merge", exported, models[1], "-o", merged)
    run_ok("verify", merged, exported, models[1])
    run_ok("inspect", merged)
    assert len(run_ok("generate", merged, "--length", "40", "--temperature", "0")) > 20

    run_ok("init", tmp_path / "next", "--from", folders[0])
