"""The installer's second stage runs with the real uv and empty packages. `new_user.py` tests the whole installation."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from uv import find_uv_bin

from installer.build import Wheel
from spikemesh.errors import advise_extras, read_install_command
from spikemesh.utils.system import install
from tests.hang import HANG_S
from tests.installer.host import PINS, ROOT, Host, serve, write_stand_in_spikemesh, write_wheel

pytestmark = pytest.mark.long


@dataclass
class Volunteer:
    host: Host
    home: Path

    def install(self, link: str, *extras: str, card: str = "") -> subprocess.CompletedProcess[str]:
        """Run `install.py` as `install.sh` does. `card` is the output of `nvidia-smi`."""
        smi = self.home / "nvidia-smi"
        smi.write_text(f"#!/bin/sh\necho '{card}'\n")
        smi.chmod(0o755)
        variables = {"HOME": str(self.home), "PATH": str(self.home), "SHELL": "/bin/bash", **self.host.variables}
        command = [sys.executable, self.home / "install.py", self.host.url, link, *extras]
        return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=HANG_S)

    def list_packages(self) -> dict[str, str]:
        return json.loads(subprocess.check_output([self.home / ".local/bin/spikemesh"], input="", timeout=HANG_S))


@pytest.fixture
def volunteer(tmp_path: Path) -> Iterator[Volunteer]:
    home = tmp_path / "Zoë Ω"
    home.mkdir()
    shutil.copy(install.__file__, home)
    shutil.copy(ROOT / "constraints.txt", home)
    (home / "uv").symlink_to(find_uv_bin())
    with serve(tmp_path / "host") as host:
        host.add_stand_ins()
        yield Volunteer(host, home)
    assert not [path for path in host.requests if path.startswith("/pypi/spikemesh")]


def publish(host: Host, label: str = "first") -> str:
    return Wheel(write_stand_in_spikemesh(host.folder, label=label), python="").link


def test_torch_and_the_extras_follow_the_card(volunteer: Volunteer) -> None:
    link = publish(volunteer.host)
    gpu_extras = {"triton": PINS["triton"]}
    for card, build, extras, message in [
        ("NVIDIA GeForce RTX 4070, 581.29, 8.9", "cu130", gpu_extras, "Found NVIDIA GeForce RTX 4070"),
        ("NVIDIA GeForce GTX 1060 6GB, 581.29, 6.1", "cu126", gpu_extras, "cu126"),
        ("NVIDIA GeForce RTX 5080, 576.02, 12.0", "cpu", {}, "driver is too old"),
        ("No devices were found", "cpu", {}, "no NVIDIA card"),
    ]:
        result = volunteer.install(link, card=card)
        assert result.returncode == 0 and message in result.stdout, result
        assert volunteer.list_packages() == {"spikemesh": "first", "torch": f"{PINS['torch']}+{build}", **extras}


def test_installing_again_upgrades_and_repairs(volunteer: Volunteer, monkeypatch: pytest.MonkeyPatch) -> None:
    volunteer.install(publish(volunteer.host), "s3")
    environment = volunteer.home / "environment"
    (module,) = environment.glob("lib/*/site-packages/torch.py")
    module.unlink()

    result = volunteer.install(publish(volunteer.host, "second"))  # This wheel has the same name and version.
    assert result.returncode == 0 and module.exists(), result
    packages = volunteer.list_packages()
    assert packages["spikemesh"] == "second" and "s3fs" in packages
    assert (volunteer.home / ".bashrc").read_text().count(".local/bin") == 1

    monkeypatch.setattr(sys, "prefix", str(environment))
    assert read_install_command() == install.format_install_commands(volunteer.host.url)["Linux"]
    assert "install.sh | sh -s hf s3 && " in advise_extras("hf", "s3")


def test_model_comes_from_the_organizer_and_its_dependencies_are_pinned(volunteer: Volunteer) -> None:
    host = volunteer.host
    for name, version in (("snntorch", PINS["snntorch"]), ("snntorch", "99"), ("mine", "99")):
        host.add_package(write_wheel(host.folder, name, version))
    metadata = ["Requires-Dist: snntorch", "Requires-Dist: spikemesh"]
    model = Wheel(write_wheel(host.folder, "mine", "1.0", metadata=metadata)).link
    link = publish(host)
    result = volunteer.install(link, "s3", model)
    assert result.returncode == 0, result
    assert volunteer.list_packages().items() >= {"mine": "1.0", "snntorch": PINS["snntorch"]}.items()

    write_wheel(host.folder, "mine", "1.0", code="replaced")
    assert volunteer.install(link, model).returncode == 1
    assert volunteer.install(link).returncode == 0  # Unlike an extra, the model is not kept.
    assert volunteer.list_packages().keys() == {"spikemesh", "torch", "s3fs"}


def test_wrong_wheel_is_refused_and_the_old_one_keeps_working(volunteer: Volunteer) -> None:
    volunteer.install(publish(volunteer.host))
    link = publish(volunteer.host, "second")
    publish(volunteer.host, "third")
    result = volunteer.install(link)
    assert result.returncode == 1 and "has failed" in result.stderr
    assert volunteer.list_packages()["spikemesh"] == "first"
