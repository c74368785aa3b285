"""Test that an interrupted merge leaves the output unchanged, cleans up and exits with code 130."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from spikemesh.checkpoint import merge
from spikemesh.checkpoint.io.hashing import CHUNK_BYTES
from spikemesh.utils.files.lock import mark_in_use
from spikemesh.utils.system.process import HANGUP_SIGNAL
from testbed.hang import HANG_S, wait_until
from testbed.machine import IS_WINDOWS
from tests.checkpoint.files import Raw, list_leftovers, write_safetensors
from tests.checkpoint.slow_merge import SIGNAL_VARIABLE, TILE_MESSAGE

pytestmark = pytest.mark.long

ROOT = Path(__file__).parent.parent.parent
NUM_TILES = 20
NUM_ELEMENTS = NUM_TILES * CHUNK_BYTES // 4
SECONDS = 0.4  # Delay per tile.


@pytest.fixture
def inputs(folder: Path) -> list[Path]:
    paths = []
    for number in (1, 2):
        raw = Raw("F32", (NUM_ELEMENTS,), np.full(NUM_ELEMENTS, number, "<f4").tobytes())
        paths.append(write_safetensors(folder / f"{number}.safetensors", {"w": raw}))
    return paths


def start_merge(inputs: list[Path], out: Path, env: dict[str, str] | None = None) -> subprocess.Popen[str]:
    """Start a slow merge in a subprocess."""
    command = [sys.executable, "-m", "tests.checkpoint.slow_merge", str(SECONDS), "merge", *map(str, inputs)]
    return subprocess.Popen(
        [*command, "-o", str(out), "--force"],
        env=env,
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def wait_for_writing(process: subprocess.Popen[str], folder: Path) -> None:
    wait_until(lambda: bool(list_leftovers(folder)) or process.poll() is not None, lambda: read_output(folder))
    assert process.poll() is None, process.communicate()


STOPS = [
    (signal.SIGINT, "out.safetensors", "new"),
    (signal.SIGINT, "out", "existing"),
    (signal.SIGTERM, "out.safetensors", "existing"),
    (HANGUP_SIGNAL, "out", "new"),
]


@pytest.mark.parametrize(("number", "out", "existing"), STOPS, ids=lambda part: getattr(part, "name", part))
def test_signal_stops_merge_cleanly(
    number: signal.Signals, out: str, existing: str, inputs: list[Path], folder: Path
) -> None:
    target = folder / out
    if existing == "existing":
        merge(inputs[:1], out=target)
    before = read_output(target)
    if IS_WINDOWS:  # Only a console can send signals there, so the process raises its own.
        process = start_merge(inputs, target, env={**os.environ, SIGNAL_VARIABLE: str(number.value)})
    else:
        process = start_merge(inputs, target)
        wait_for_writing(process, folder)
        process.send_signal(number)
    stdout, stderr = process.communicate(timeout=HANG_S)
    assert stderr.count(TILE_MESSAGE) < NUM_TILES  # The merge stopped early.
    assert process.returncode == 130
    assert stdout == "" and "Traceback" not in stderr and "Exception" not in stderr
    assert not list_leftovers(folder)
    assert read_output(target) == before


def read_output(path: Path) -> dict[str, bytes]:
    files = path.rglob("*") if path.is_dir() else [path] if path.exists() else []
    return {file.name: file.read_bytes() for file in files}


@pytest.mark.parametrize("out", ["out.safetensors", "out"])
def test_leftovers_of_killed_merge_are_cleaned_up_later(inputs: list[Path], folder: Path, out: str) -> None:
    """SIGKILL leaves an `.unfinished` file, which a later merge to the same path deletes."""
    target = folder / out
    merge(inputs[:1], out=target)
    before = read_output(target)
    process = start_merge(inputs, target)
    wait_for_writing(process, folder)
    process.kill()
    process.communicate(timeout=HANG_S)
    assert read_output(target) == before
    assert len(list_leftovers(folder)) == 1
    merge(inputs, out=target, force=True)
    (leftover,) = list_leftovers(folder)  # A recent file could belong to a running merge, so it is kept.
    with mark_in_use(folder / leftover):
        os.utime(folder / leftover, (0, 0))
        merge(inputs, out=target, force=True)
        assert list_leftovers(folder) == [leftover]
    os.utime(folder / leftover, (0, 0))
    merge(inputs, out=target, force=True)
    assert not list_leftovers(folder)
