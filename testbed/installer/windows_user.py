"""A new user of Windows, who types commands into Wine's cmd.

Wine has no PowerShell, `curl`, `certutil` or `tar`. Windows' `tar` is bsdtar, which conda-forge has. `stand_ins.c`
replaces `curl` and `certutil`.
"""

from __future__ import annotations

import io
import json
import os
import shutil
import subprocess
import tempfile
import uuid
import zipfile
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path

from testbed.installer import windows
from testbed.installer.host import Host

NEW_TERMINAL = r"""@echo off
set "USERPROFILE=%TEST_HOME%"
set "LOCALAPPDATA=%TEST_HOME%\AppData\Local"
set "WIN_PD_OVERRIDE_LOCAL_APPDATA=%LOCALAPPDATA%"
set "TEMP=%LOCALAPPDATA%\Temp"
set "PATH=%TEST_PROGRAMS%;C:\windows\system32;%LOCALAPPDATA%\Microsoft\WindowsApps"
cd /d C:\windows\system32
"""


@dataclass(frozen=True)
class WindowsUser:
    """A home folder, and the result of `install_programs`."""

    home: Path
    programs: Path

    @property
    def variables(self) -> dict[str, str]:
        """The environment in which to start a terminal."""
        variables = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "SSL_"))}
        variables["TEST_HOME"] = windows.to_windows_path(self.home)
        variables["TEST_PROGRAMS"] = windows.to_windows_path(self.programs)
        return variables

    def build_terminal(self, *commands: str) -> list[str]:
        """Return the Linux command that types `commands` into a new terminal."""
        temporary = self.home / "AppData/Local/Temp"
        temporary.mkdir(parents=True, exist_ok=True)
        script = self.programs / f"terminal-{uuid.uuid4()}.cmd"
        script.write_text(NEW_TERMINAL + "\n".join(commands) + "\n", newline="\r\n")
        return windows.build_command(["cmd", "/c", script])


def write_program(path: Path, code: str) -> None:
    """Make an .exe as pip does, from a launcher, the path of Python and a zipped script."""
    script = io.BytesIO()
    with zipfile.ZipFile(script, "w") as archive:
        archive.writestr("__main__.py", code)
    launcher = files("pip._vendor.distlib").joinpath("t64.exe").read_bytes()
    path.write_bytes(launcher + f'#!"{windows.to_windows_path(windows.PYTHON)}"\n'.encode() + script.getvalue())


def install_programs(folder: Path) -> Path:
    """Put these programs into `folder` unless they are there, and return the subfolder that belongs on the PATH."""
    programs = folder / "Library/bin"
    if not (programs / "certutil.exe").exists():
        options = ["--quiet", "--yes", "--platform", "win-64", "--channel", "conda-forge"]
        subprocess.run(["micromamba", "create", *options, "--prefix", folder, "libarchive"], check=True)
        shutil.copy(programs / "bsdtar.exe", programs / "tar.exe")
        source = Path(__file__).with_name("stand_ins.c")
        subprocess.run(["x86_64-w64-mingw32-gcc-posix", source, "-o", programs / "curl.exe", "-lwininet"], check=True)
        shutil.copy(programs / "curl.exe", programs / "certutil.exe")
    return programs


def offer_windows_python(host: Host) -> None:
    """Offer a Python that, like uv's own, has no packages, and keeps its libraries next to the modules."""
    original = windows.PYTHON.parent
    (package,) = original.glob("conda-meta/python-3*.json")
    left_out = shutil.ignore_patterns("site-packages", "Scripts", "Library", "__pycache__", "*.pdb")
    with tempfile.TemporaryDirectory() as folder:
        python = Path(folder, "python")
        shutil.copytree(original, python, ignore=left_out)
        for library in original.glob("Library/bin/*.dll"):
            shutil.copy(library, python / "DLLs")
        host.add_python(python, json.loads(package.read_text())["version"], "windows")
