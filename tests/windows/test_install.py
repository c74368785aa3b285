"""A volunteer's two commands work in Wine's cmd, with the real uv and all downloads from loopback.

Wine has no PowerShell, `curl` or `tar`. Windows' `tar` is bsdtar, which conda-forge has. A script stands in for `curl`.
"""

from __future__ import annotations

import io
import json
import os
import shutil
import subprocess
import uuid
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path

import pytest

from spikemesh.utils.system.install import format_install_commands
from tests.hang import HANG_S, wait_until
from tests.installer.host import PINS, Host, serve, write_stand_in_spikemesh
from tests.installer.new_user import JOIN_OPTIONS, copy_dependencies, publish, run_organizer, wait_for_update
from tests.support import windows

pytestmark = pytest.mark.long

CURL = """
import sys, urllib.request
for url in filter(lambda argument: argument.startswith("http"), sys.argv):
    urllib.request.urlretrieve(url, url.rpartition("/")[2])
"""
NEW_TERMINAL = r"""@echo off
set "USERPROFILE=%TEST_HOME%"
set "LOCALAPPDATA=%TEST_HOME%\AppData\Local"
set "WIN_PD_OVERRIDE_LOCAL_APPDATA=%LOCALAPPDATA%"
set "TEMP=%LOCALAPPDATA%\Temp"
set "PATH=C:\windows\system32;%TEST_PROGRAMS%;%LOCALAPPDATA%\Microsoft\WindowsApps"
cd /d C:\windows\system32
"""


@dataclass
class Volunteer:
    host: Host
    home: Path
    programs: Path

    def start(self, *commands: str, **options: object) -> subprocess.Popen[bytes]:
        """Type commands into a new terminal."""
        script = self.programs / f"terminal-{uuid.uuid4()}.cmd"
        script.write_text(NEW_TERMINAL + "\n".join(commands) + "\n", newline="\r\n")
        variables = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "SSL_"))}
        variables["TEST_HOME"] = windows.to_windows_path(self.home)
        variables["TEST_PROGRAMS"] = windows.to_windows_path(self.programs)
        return windows.start("cmd", "/c", script, env=variables | self.host.variables, stdin=subprocess.PIPE, **options)

    def run(self, *commands: str) -> str:
        terminal = self.start(*commands, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        return terminal.communicate(timeout=HANG_S)[0].decode(errors="replace")


def write_program(path: Path, code: str) -> None:
    """Make an .exe as pip does, from a launcher, the path of Python and a zipped script."""
    script = io.BytesIO()
    with zipfile.ZipFile(script, "w") as archive:
        archive.writestr("__main__.py", code)
    launcher = files("pip._vendor.distlib").joinpath("t64.exe").read_bytes()
    path.write_bytes(launcher + f'#!"{windows.to_windows_path(windows.PYTHON)}"\n'.encode() + script.getvalue())


@pytest.fixture
def volunteer(tmp_path: Path) -> Iterator[Volunteer]:
    home = tmp_path / "Zoë Ω"
    (home / "AppData/Local/Temp").mkdir(parents=True)
    options = ["--quiet", "--yes", "--platform", "win-64", "--channel", "conda-forge"]
    subprocess.run(["micromamba", "create", *options, "--prefix", tmp_path / "tools", "libarchive"], check=True)
    programs = tmp_path / "tools/Library/bin"
    shutil.copy(programs / "bsdtar.exe", programs / "tar.exe")
    write_program(programs / "curl.exe", CURL)

    # Like uv's own Python, this copy has no packages, and keeps its libraries next to the modules that need them.
    python = tmp_path / "python"
    original = windows.PYTHON.parent
    left_out = shutil.ignore_patterns("site-packages", "Scripts", "Library", "__pycache__", "*.pdb")
    shutil.copytree(original, python, ignore=left_out)
    for library in original.glob("Library/bin/*.dll"):
        shutil.copy(library, python / "DLLs")
    (package,) = original.glob("conda-meta/python-3*.json")
    with serve(tmp_path / "host") as host:
        host.add_python(python, json.loads(package.read_text())["version"], "windows")
        yield Volunteer(host, home, programs)
    shutil.rmtree(tmp_path)  # It has gigabytes.


def test_card_gets_cuda_and_a_running_node_is_not_replaced(volunteer: Volunteer, tmp_path: Path) -> None:
    volunteer.host.add_stand_ins()
    write_program(volunteer.programs / "nvidia-smi.exe", "print('NVIDIA GeForce RTX 3060, 581.29, 8.6')")
    url = publish(volunteer.host, write_stand_in_spikemesh(tmp_path, "cp312-abi3-win_amd64"))
    install = format_install_commands(url)["Windows"]
    output = volunteer.run(install, "spikemesh")
    expected = {"spikemesh": "first", "torch": f"{PINS['torch']}+cu130"}
    expected |= {name: PINS[name] for name in ("triton-windows", "bitsandbytes")}
    assert "spikemesh is installed" in output and json.loads(output.splitlines()[-1]) == expected, output

    publish(volunteer.host, write_stand_in_spikemesh(tmp_path, "cp312-abi3-win_amd64", "second"))
    with volunteer.start("spikemesh", stdout=subprocess.PIPE) as node:
        node.stdout.readline()
        assert "Run `spikemesh stop" in volunteer.run(install)
    output = volunteer.run(format_install_commands(url, "s3")["Windows"], "spikemesh")
    assert json.loads(output.splitlines()[-1]) == expected | {"spikemesh": "second", "s3fs": PINS["s3fs"]}, output

    assert "no wheel for your system" in volunteer.run("set PROCESSOR_ARCHITECTURE=ARM64", r'"%TEMP%\install.cmd"')


def test_two_commands_lead_to_a_merged_update(volunteer: Volunteer, tmp_path: Path) -> None:
    (wheel,) = windows.ROOT.glob("dist/spikemesh-*-win_amd64.whl")
    url = publish(volunteer.host, wheel)
    copy_dependencies(volunteer.host, wheel, "3.12", "windows", ["win_amd64"])
    with run_organizer(tmp_path / "run") as organizer:
        join = f"spikemesh join {organizer.ticket_path.read_text().strip()} {JOIN_OPTIONS}"
        with volunteer.start(format_install_commands(url)["Windows"], join) as terminal:
            try:
                launcher = volunteer.home / "AppData/Local/Microsoft/WindowsApps/spikemesh.exe"
                wait_until(lambda: launcher.exists() or terminal.poll() is not None, lambda: "the installation")
                wait_for_update(organizer, terminal)
            finally:
                output = volunteer.run("spikemesh stop")
    assert "stopping the node" in output
