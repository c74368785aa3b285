"""Tests that the `Containerfile` is consistent with the project and that the node stops cleanly as PID 1.

The tests cannot pull an image, so they run the container's command in a new PID namespace instead.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import spikemesh
from testbed import hang
from testbed.hang import HANG_S
from testbed.machine import needs_posix, skip_unsupported
from testbed.volunteers.join import create_fake_run
from tests.ui.cli.conftest import Run

ROOT = Path(__file__).parents[3]


def read_instructions() -> dict[str, str]:
    """Return the arguments of the last occurrence of each Containerfile instruction."""
    text = (ROOT / "Containerfile").read_text("utf-8").replace("\\\n", "")
    return dict(re.findall(r"^([A-Z]+) (.*)$", text, re.MULTILINE))


def test_containerfile_installs_wheel_for_non_root_user() -> None:
    instructions = read_instructions()
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    *sources, _ = instructions["COPY"].split()
    assert sources == ["constraints.txt", f"dist/{project['name']}-*.whl"] and (ROOT / "constraints.txt").is_file()
    assert (
        instructions["USER"] != "root"
        and f" {instructions['USER']} " in instructions["RUN"]
        and instructions["VOLUME"] in instructions["RUN"]
    )
    assert instructions["FROM"].partition("python:")[2].startswith(project["requires-python"].removeprefix(">="))


def test_image_has_the_c_compiler_that_triton_needs() -> None:
    (packages,) = re.findall(
        r"^RUN .*apt-get install ([^&]*)", (ROOT / "Containerfile").read_text("utf-8"), re.MULTILINE
    )
    assert {"gcc", "libc6-dev"} <= set(packages.split())


def test_admin_key_is_saved_in_the_volume(
    tmp_path: Path, text: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, _, value = read_instructions()["ENV"].partition("=")
    monkeypatch.setenv(name, str(tmp_path / Path(value).relative_to(read_instructions()["VOLUME"])))
    assert run("init", tmp_path, "--preset", "tiny", "--data", text)[0] == 0
    path = spikemesh.open(tmp_path).admin_key_path
    assert path.is_relative_to(tmp_path) and path.is_file()


@pytest.mark.long
@needs_posix("namespaces")
def test_node_exits_on_sigterm_as_pid_1(tmp_path: Path) -> None:
    """PID 1 ignores SIGTERM unless it installs a handler, and a wrapping shell would not forward the signal."""
    unshare = ["unshare", "--pid", "--fork", "--kill-child"]
    if not shutil.which("unshare") or subprocess.run([*unshare, "true"], capture_output=True).returncode:
        skip_unsupported("may not make process namespaces")
    folder = create_fake_run(tmp_path / "node").path
    program, *words = json.loads(read_instructions()["ENTRYPOINT"]) + json.loads(read_instructions()["CMD"])
    assert program == "spikemesh"
    words = [str(folder) if word == read_instructions()["VOLUME"] else word for word in words]
    command = [*unshare, sys.executable, "-m", program, *words, "--no-train", "--bind", "127.0.0.1:0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as outside:
        hang.wait_until((folder / "ticket").exists, lambda: "the node to listen")
        (first,) = Path(f"/proc/{outside.pid}/task/{outside.pid}/children").read_text("utf-8").split()
        os.kill(int(first), signal.SIGTERM)
        output, _ = outside.communicate(timeout=HANG_S)
    assert outside.returncode == 0 and "stopped with" in output
