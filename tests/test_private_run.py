"""A private run does not need the package `public`, not even through an import inside a function."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from testbed.hang import HANG_S
from tests.support.budget import TINY_ROUND

pytestmark = pytest.mark.long

HIDE_PUBLIC = """
import sys
sys.modules["spikemesh.public"] = None  # Importing it now raises ModuleNotFoundError.
"""

TRAIN_LANGUAGE_MODEL = f"""
import spikemesh
from spikemesh.ui.cli import main

options = {{"bind": "127.0.0.1:0", "threads": 1}}
admin = spikemesh.create("admin", preset="tiny", tokens={2 * TINY_ROUND}, buckets=["bucket"])
with spikemesh.join(admin.invite("alice"), "alice", buckets=["bucket"], **options) as run:
    run.wait()
assert len(run.log()) == 2
sys.argv = ["spikemesh", "status", "alice"]
main()  # This exits, so it comes last.
"""

TRAIN_ATTACHED_MODEL = """
import spikemesh
import torch

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with spikemesh.attach(model, optimizer, "run", sync_every=2, options={"bind": "127.0.0.1:0"}):
    for _ in range(2):
        model(torch.ones(4)).square().sum().backward()
        optimizer.step()
assert spikemesh.open("run").log()
"""


def run_without_public(code: str, folder: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", HIDE_PUBLIC + code]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=HANG_S, check=False)


def test_private_runs_train_without_the_public_package(tmp_path: Path) -> None:
    result = run_without_public(TRAIN_ATTACHED_MODEL + TRAIN_LANGUAGE_MODEL, tmp_path)
    assert result.returncode == 0, result.stderr
    assert "spikemesh.public" not in result.stderr, "a background task has needed it"
    assert "alice" in result.stdout


def test_hiding_the_public_package_works(tmp_path: Path) -> None:
    result = run_without_public("import spikemesh.public.extension", tmp_path)
    assert "ModuleNotFoundError" in result.stderr
