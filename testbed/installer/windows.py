"""Start Windows processes from a test on Linux, in the Wine prefix that `make test-windows` has set up.

`run` and `start` convert each `Path` in a command to the path that Windows sees, and leave strings as they are.
"""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from pathlib import Path, PureWindowsPath
from typing import Any

from testbed.hang import HANG_S

ROOT = Path(__file__).parents[2]
WINE = ROOT / ".ci" / "windows" / "wine"
DRIVE_C = ROOT / "build" / "windows" / "prefix" / "drive_c"
PYTHON = ROOT / "build" / "windows" / "python" / "python.exe"
SPIKEMESH = (PYTHON, "-m", "spikemesh")


def to_windows_path(path: Path) -> str:
    """Return the name of a Linux file under Wine, whose drive Z is the root folder."""
    return str(PureWindowsPath("Z:", path.absolute()))


def build_command(command: Sequence[str | Path]) -> list[str]:
    """Return the Linux command that runs a Windows command."""
    words = [to_windows_path(word) if isinstance(word, Path) else word for word in command]
    return [str(WINE), *words]


def start(*command: str | Path, **options: Any) -> subprocess.Popen[Any]:
    """Start a Windows program, with the options of `subprocess.Popen`. `kill` ends it without any cleanup."""
    options.setdefault("stdin", subprocess.DEVNULL)
    return subprocess.Popen(build_command(command), **options)


def run(*command: str | Path, stdin: bytes = b"", **options: Any) -> bytes:
    """Run a Windows program, check that it succeeds, and return its output."""
    process = subprocess.run(build_command(command), input=stdin, capture_output=True, timeout=HANG_S, **options)
    errors = process.stderr.decode(errors="replace")
    assert process.returncode == 0, f"{command} exited with code {process.returncode}: {errors}"
    return process.stdout
