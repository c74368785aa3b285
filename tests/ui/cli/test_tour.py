"""Run each subcommand once, in a folder with spaces and non-ASCII letters."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from spikemesh.ui.cli import SUBCOMMANDS
from testbed.hang import HANG_S
from tests.run.moderated import train
from tests.support.cli_process import CliProcess
from tests.ui.cli.conftest import Run

TOKENS = ["vocab_size=400", "embedding_divisor=2"]
PURE_LIF = ["max_event=1", "gate=false", "norm=false", "copy_length=0"]


@pytest.mark.long
@pytest.mark.windows_ci
@pytest.mark.parametrize("overrides", [TOKENS, PURE_LIF], ids=["tokens", "lif"])
def test_every_subcommand_works(run: Run, text: Path, tmp_path: Path, overrides: list[str]) -> None:
    unused = {*SUBCOMMANDS} - {"join"}

    def run_ok(subcommand: str, *arguments: str | Path) -> str:
        unused.discard(subcommand)
        code, out, err = run(subcommand, *arguments)
        assert code == 0, (subcommand, out, err)
        return out

    root = tmp_path / "Zoë's 模型"
    root.mkdir()
    founder = root / "founder"
    joiner = root / "joiner"
    bucket = root / "bucket"
    loopback = ("--set", "bind=127.0.0.1:0")

    assert "tiny" in run_ok("plan", "--preset", "tiny")
    settings = [f"--set=model.{override}" for override in overrides]
    run_ok("init", founder, "--preset", "tiny", "--tokens", "1024", "--data", text, "--bucket", bucket, *settings)
    ticket = run_ok("ticket", founder).strip()
    with CliProcess("join", ticket, "--folder", joiner, "--bucket", bucket, "--no-train", *loopback) as node:
        try:
            node.read_until("ticket is")
            run_ok("doctor", joiner, *loopback)
            run_ok("pause", joiner)
            run_ok("resume", joiner)
            run_ok("stop", joiner)
            node.communicate(timeout=HANG_S)
        finally:
            node.kill()
    assert node.returncode == 0
    assert "模型" in run_ok("config", joiner)
    assert json.loads(run_ok("status", joiner, "--json"))["digest"]
    train(founder)
    assert "suffice to train" in run_ok("doctor", founder, *loopback)
    assert "generated text starts here" in run_ok("generate", "--watch", founder, "--length", "3")
    run_ok("admin", "members", founder)
    run_ok("dashboard", joiner, "--report", root / "report.html")
    run_ok("init", root / "open", "--from", founder, "--public")
    run_ok("site", root / "open", "--organizer", "Zoë")

    models = [root / "founder.safetensors", root / "joiner.safetensors"]
    run_ok("export", founder, "-o", models[0])
    run_ok("export", joiner, "-o", models[1])
    merged = root / "merged.safetensors"
    assert "spikemesh export" in run("merge", founder, joiner, "-o", merged)[2]
    run_ok("merge", *models, "-o", merged)
    run_ok("verify", merged, *models)
    run_ok("inspect", merged)
    run_ok("eval", merged, "--data", text / "csv.py")
    assert run_ok("generate", merged, "--prompt", "Zoë", "--length", "1").startswith("Zoë")
    run_ok("generate", merged, "--watch", "--length", "1", "-o", root / "spikes.png")
    assert unused == {"demo", "recover", "train"}  # See tests/ui/demo, tests/run/recover and tests/models/trials.
