"""Check that transformers and diffusers load every merged folder with the right values."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from benchmarks import ROOT
from benchmarks.common.environments import ensure_environment
from benchmarks.merge.loaders import ENVIRONMENT_FOLDER, PACKAGES
from tests.machine import skip_unsupported

COMMAND = [sys.executable, "-m", "benchmarks", "loaders"]
TIMEOUT_S = 300

pytestmark = pytest.mark.long
"""Installing the other libraries takes two minutes."""


@pytest.fixture(scope="module")
def _installed() -> None:
    """Install the libraries. If that fails, skip the test, or fail it on machines where skipping is not allowed."""
    try:
        ensure_environment(ENVIRONMENT_FOLDER, packages=PACKAGES)
    except subprocess.CalledProcessError:
        skip_unsupported("cannot install transformers and diffusers")


@pytest.mark.usefixtures("_installed")
def test_merged_folders_load_with_correct_values() -> None:
    process = subprocess.run(COMMAND, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    lines = [json.loads(line) for line in process.stdout.splitlines()]
    assert lines, process.stderr[-2000:]
    assert [line for line in lines if not line["holds"]] == []
    assert process.returncode == 0 and len(lines) > 60
