"""Tests of the places where Windows' shells, consoles and launchers differ. They pass on all systems."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import spikemesh
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.node_thread import find_node
from spikemesh.utils.files.lock import folder_lock
from spikemesh.utils.system.process import kill_python
from testbed import hang
from testbed.machine import IS_WINDOWS
from testbed.simulator.fixtures import make_delta
from testbed.volunteers.join import create_fake_run
from tests.checkpoint.files import f32, write_safetensors
from tests.run.moderated import add_update
from tests.ui.cli.conftest import Run


@pytest.fixture
def checkpoints(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Put two checkpoints in the folder `[1]` of the working directory, which is also the home folder."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("USERPROFILE", str(tmp_path))
    Path("[1]").mkdir()
    for value, name in enumerate("ab"):
        write_safetensors(tmp_path / "[1]" / f"{name}.safetensors", {"w": f32(value)})


@pytest.mark.usefixtures("checkpoints")
@pytest.mark.parametrize("pattern", ["[1]/*.safetensors", "~/[1]/?.safetensors"])
def test_paths_are_expanded_only_if_the_shell_does_not(run: Run, pattern: str) -> None:
    code, out, _ = run("merge", pattern, "-o", "out.safetensors")
    assert (code == 0 and "of 2 checkpoints" in out) == IS_WINDOWS


@pytest.mark.usefixtures("checkpoints")
@pytest.mark.parametrize("prompt", ["*", "%PATH% and $PATH", "~"])
def test_text_is_never_expanded(run: Run, prompt: str) -> None:
    _, out, _ = run("generate", "--prompt", prompt, "--length", "1", "--json")
    assert json.loads(out)["prompt"] == prompt


@pytest.mark.long
def test_null_device_is_not_asked_to_confirm(tmp_path: Path) -> None:
    folder = create_fake_run(tmp_path)
    folder.write_config(NodeConfig(bind="127.0.0.1:0"))
    update = add_update(folder, 1, make_delta(1))
    command = [sys.executable, "-m", "spikemesh", "admin", "retract", str(tmp_path), update.id.hex()]
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=hang.HANG_S)
    assert b"Pass --yes" in result.stderr


def test_ctrl_c_interrupts_a_node_that_is_starting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Windows raises the signal in a thread of its own, which does not wake a main thread that waits for a lock."""
    was_stopped = []

    async def start_slowly(*_: object, until: object, **__: object) -> None:
        async def connect() -> None:
            await asyncio.sleep(0.05)  # The main thread starts to wait.
            signal.raise_signal(signal.SIGINT)
            try:
                await asyncio.sleep(hang.HANG_S)
            except asyncio.CancelledError:
                was_stopped.append(True)

        await until(connect())

    monkeypatch.setattr("spikemesh.run.join.run_node", start_slowly)
    create_fake_run(tmp_path)
    with pytest.raises(KeyboardInterrupt):
        spikemesh.join(tmp_path, train=False, bind="127.0.0.1:0")
    hang.wait_until(lambda: find_node(tmp_path) is None, lambda: "the node to stop")
    assert was_stopped


@pytest.mark.long
def test_killed_interpreter_has_released_its_folder(tmp_path: Path) -> None:
    """On Windows, the interpreter gets a parent that stands in for the launcher of a virtual environment."""
    code = (
        "import pathlib, sys, time; from spikemesh.utils.files.lock import folder_lock\n"
        "with folder_lock(pathlib.Path(sys.argv[1])): print(flush=True); time.sleep(300)"
    )
    command = [sys.executable, "-c", code, str(tmp_path)]
    if IS_WINDOWS:
        command = [sys.executable, "-c", "import subprocess, sys; subprocess.run(sys.argv[1:])", *command]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdout.readline()
        kill_python(process)
    with folder_lock(tmp_path):
        pass


@pytest.mark.parametrize("has_braille", [False, True])
def test_a_console_without_braille_gets_ascii(run: Run, monkeypatch: pytest.MonkeyPatch, has_braille: bool) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.delenv("WT_SESSION", raising=False)
    monkeypatch.delenv("TERM_PROGRAM", raising=False)
    monkeypatch.setenv("TERM", "xterm" if has_braille else "linux")
    if has_braille:
        monkeypatch.setenv("WT_SESSION", "1")
    code, out, _ = run("generate", "--watch", "--prompt", "Once", "--length", "0")
    assert code == 0 and out.isascii() != has_braille
