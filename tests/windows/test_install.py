"""A volunteer's two commands work in Wine's cmd, with the real uv and all downloads from loopback."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from spikemesh.ui.site.release import fetch_release, read_origin
from spikemesh.utils.system.install import format_install_commands
from testbed.hang import HANG_S, wait_until
from testbed.installer import windows
from testbed.installer.host import PINS, Host, serve, write_stand_in_spikemesh
from testbed.installer.new_user import JOIN_OPTIONS, copy_dependencies, publish, run_organizer, wait_for_update
from testbed.installer.windows_user import WindowsUser, install_programs, offer_windows_python, write_program

pytestmark = pytest.mark.long


@dataclass(frozen=True)
class Volunteer(WindowsUser):
    host: Host

    def start(self, *commands: str, **options: object) -> subprocess.Popen[bytes]:
        """Type commands into a new terminal."""
        variables = self.variables | self.host.variables
        return subprocess.Popen(self.build_terminal(*commands), env=variables, stdin=subprocess.PIPE, **options)

    def run(self, *commands: str) -> str:
        terminal = self.start(*commands, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        return terminal.communicate(timeout=HANG_S)[0].decode(errors="replace")


@pytest.fixture
def volunteer(tmp_path: Path) -> Iterator[Volunteer]:
    with serve(tmp_path / "host") as host:
        offer_windows_python(host)
        yield Volunteer(tmp_path / "Zoë Ω", install_programs(tmp_path / "tools"), host)
    shutil.rmtree(tmp_path)  # It has gigabytes.


def test_card_gets_cuda_and_a_running_node_is_not_replaced(volunteer: Volunteer, tmp_path: Path) -> None:
    volunteer.host.add_stand_ins()
    write_program(volunteer.programs / "nvidia-smi.exe", "print('NVIDIA GeForce RTX 3060, 581.29, 8.6')")
    url = publish(volunteer.host, write_stand_in_spikemesh(tmp_path, "cp312-abi3-win_amd64"))
    install = format_install_commands(url)["Windows"]
    output = volunteer.run(install, "spikemesh")
    expected = {"spikemesh": "first", "torch": f"{PINS['torch']}+cu130"}
    expected["triton-windows"] = PINS["triton-windows"]
    assert "spikemesh is installed" in output and json.loads(output.splitlines()[-1]) == expected, output

    publish(volunteer.host, write_stand_in_spikemesh(tmp_path, "cp312-abi3-win_amd64", "second"))
    with volunteer.start("spikemesh", stdout=subprocess.PIPE) as node:
        node.stdout.readline()
        assert "`spikemesh stop`" in volunteer.run(install)
    output = volunteer.run(format_install_commands(url, "s3")["Windows"], "spikemesh")
    assert json.loads(output.splitlines()[-1]) == expected | {"spikemesh": "second", "s3fs": PINS["s3fs"]}, output

    for part in volunteer.host.folder.glob("release/*-1.bin"):
        part.write_bytes(b"wrong")
    assert "wrong SHA-256" in volunteer.run(install)
    assert "no wheel for your system" in volunteer.run("set PROCESSOR_ARCHITECTURE=ARM64", r'"%TEMP%\install.cmd"')


def test_new_user_contributes_and_then_organizes(volunteer: Volunteer, tmp_path: Path) -> None:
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

    keys = r'set "SPIKEMESH_ADMIN_KEYS=%USERPROFILE%\keys"'
    output = volunteer.run(keys, 'cd /d "%USERPROFILE%"', "spikemesh init open --public --preset tiny")
    assert "Upload this folder" in output, output
    assert fetch_release(read_origin(str(volunteer.home / "open-site/install"))) == fetch_release(read_origin(url))
