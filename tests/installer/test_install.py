"""The posted command runs with the real curl and uv, and empty packages. `new_user.py` tests the real packages."""

from __future__ import annotations

import json
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from uv import find_uv_bin

from spikemesh.errors import advise_extras, read_install_command
from spikemesh.ui.site.installer import pack_archive, write_installer
from spikemesh.ui.site.packages import NO_PACKAGES, Packages
from spikemesh.ui.site.release import Build, Index, Release, find_installed_origin
from spikemesh.utils.system import install
from testbed.hang import HANG_S
from testbed.installer.host import (
    PINS,
    Host,
    serve,
    write_certificate,
    write_stand_in_release,
    write_stand_in_spikemesh,
    write_wheel,
)
from testbed.installer.new_user import link_programs
from tests.support.pci import write_pci_devices

pytestmark = pytest.mark.long

UV = f"""#!/bin/sh
if [ "$1" = run ]; then shift 5; unset UV_MANAGED_PYTHON; exec '{sys.executable}' "$@"; fi
exec '{find_uv_bin()}' "$@"
"""
"""The real uv, except that it uses this Python instead of downloading one."""


@dataclass
class Volunteer:
    host: Host
    home: Path

    def install(self, url: str, extras: str = "", card: str = "", **variables: str) -> subprocess.CompletedProcess[str]:
        """Type the install command. `card` is the output of `nvidia-smi`."""
        smi = self.home / "nvidia-smi"
        smi.write_text(f"#!/bin/sh\necho '{card}'\n")
        smi.chmod(0o755)
        variables |= {"HOME": str(self.home), "PATH": str(self.home), "SHELL": "/bin/bash", **self.host.variables}
        command = ["/bin/bash", "-c", install.format_install_commands(url, extras)["Linux"]]
        return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=HANG_S)

    def list_packages(self) -> dict[str, str]:
        return json.loads(subprocess.check_output([self.home / ".local/bin/spikemesh"], input="", timeout=HANG_S))


@pytest.fixture
def volunteer(tmp_path: Path) -> Iterator[Volunteer]:
    home = tmp_path / "Zoë Ω"
    home.mkdir()
    link_programs(home)
    with serve(tmp_path / "host") as host:
        host.add_stand_ins()
        yield Volunteer(host, home)
    assert not [path for path in host.requests if path.startswith("/pypi/spikemesh")]


def publish(host: Host, label: str = "first", packages: Packages = NO_PACKAGES, extras: tuple[str, ...] = ()) -> str:
    wheel = write_stand_in_spikemesh(host.folder, label=label)
    script = Path(install.__file__).read_text().replace(str(install.PCI_DEVICES), str(host.folder / "pci"))
    files = {"uv": UV.encode(), "install.py": script.encode(), wheel.name: wheel.read_bytes()}
    archive, parts = pack_archive(files)
    index = Index("2.0", {"Linux-x86_64": Build(archive, wheel.name, python="3.12")}, PINS)
    write_installer(host.folder, Release(index, parts), packages, extras)
    return host.url


def test_torch_and_the_extras_follow_the_card(volunteer: Volunteer) -> None:
    url = publish(volunteer.host)
    gpu_extras = {"triton": PINS["triton"]}
    for card, build, extras, message in [
        ("NVIDIA GeForce RTX 4070, 581.29, 8.9", "cu130", gpu_extras, "for the NVIDIA GeForce RTX 4070"),
        ("NVIDIA GeForce GTX 1060 6GB, 581.29, 6.1", "cu126", gpu_extras, "cu126"),
        ("NVIDIA GeForce RTX 5080, 576.02, 12.0", "cpu", {}, "driver (576) is too old"),
        ("No devices were found", "cpu", {}, "no graphics card"),
    ]:
        result = volunteer.install(url, card=card)
        assert result.returncode == 0 and message in result.stdout, result
        assert volunteer.list_packages() == {"spikemesh": "first", "torch": f"{PINS['torch']}+{build}", **extras}


def add_vendor_builds(host: Host) -> None:
    """Offer builds that need packages from their own indexes, as the real ones do. That for XPU does not start."""

    def add(build: str, path: Path) -> None:
        page = host.folder / "pytorch" / build / path.name.split("-")[0].replace("_", "-")
        page.mkdir(parents=True, exist_ok=True)
        path.rename(page / path.name)

    rocm = install.ROCM_BUILD
    metadata = ["Requires-Dist: rocm", "Requires-Dist: triton==9.0", "Provides-Extra: device-gfx1031"]
    metadata.append("Requires-Dist: kernels-gfx1031; extra == 'device-gfx1031'")
    add(rocm, write_wheel(host.folder, "torch", f"{PINS['torch']}+{rocm}", metadata=metadata))
    for name, version in (("triton", "9.0"), ("kernels-gfx1031", "1.0"), ("s3fs", "0.1")):
        add(rocm, write_wheel(host.folder, name, version))
    host.add_package(write_wheel(host.folder, "kernels-gfx1031", "99"))  # A stranger's, on PyPI.

    # `rocm` has only a source distribution. This one's build copies a wheel.
    source = host.folder / "rocm-1.0"
    source.mkdir()
    wheel = write_wheel(source, "rocm", "1.0").name
    (source / "pyproject.toml").write_text("[build-system]\nrequires=[]\nbuild-backend='backend'\nbackend-path=['.']")
    backend = f"import shutil\ndef build_wheel(to, *_, **__): shutil.copy({wheel!r}, to); return {wheel!r}"
    (source / "backend.py").write_text(backend)
    with tarfile.open(host.folder / "rocm-1.0.tar.gz", "w:gz") as archive:
        archive.add(source, source.name)
    add(rocm, host.folder / "rocm-1.0.tar.gz")

    add("xpu", write_wheel(host.folder, "torch", f"{PINS['torch']}+xpu", code="raise OSError('no libsycl')"))


def test_vendor_build_is_installed_or_else_that_for_the_cpu(volunteer: Volunteer) -> None:
    host = volunteer.host
    url = publish(host)
    cpu_packages = {"spikemesh": "first", "torch": f"{PINS['torch']}+cpu", "s3fs": PINS["s3fs"]}

    write_pci_devices(host.folder / "pci", "1002:73df")
    result = volunteer.install(url, "s3")  # AMD's index does not exist yet.
    assert result.returncode == 0 and "will train on the CPU" in result.stdout, result
    assert volunteer.list_packages() == cpu_packages

    add_vendor_builds(host)
    result = volunteer.install(url)
    assert result.returncode == 0 and "CPU" not in result.stdout, result
    rocm_packages = {"torch": f"{PINS['torch']}+{install.ROCM_BUILD}", "rocm": "1.0", "triton": "9.0"}
    assert volunteer.list_packages() == cpu_packages | rocm_packages | {"kernels-gfx1031": "1.0"}

    write_pci_devices(host.folder / "pci", "8086:e20b")
    result = volunteer.install(url)
    assert result.returncode == 0 and "no libsycl" in result.stderr and "will train on the CPU" in result.stdout, result
    assert volunteer.list_packages() == cpu_packages


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        ("OSError('[WinError 4551] Eine Richtlinie hat diese Datei blockiert')", "Smart App Control"),
        ("ImportError('DLL load failed: An Application Control policy has blocked this file.')", "Smart App Control"),
        ("OSError('[WinError 126] Error loading c10.dll')", "Visual C++"),
    ],
)
def test_command_that_does_not_start_is_no_success(
    volunteer: Volunteer, monkeypatch: pytest.MonkeyPatch, error: str, advice: str
) -> None:
    def write_broken(folder: Path, label: str) -> Path:
        return write_wheel(folder, "spikemesh", "2.0", code=f"raise {error}", metadata=["Provides-Extra: all"])

    monkeypatch.setitem(globals(), "write_stand_in_spikemesh", write_broken)
    result = volunteer.install(publish(volunteer.host))
    assert result.returncode == 1 and advice in result.stderr.splitlines()[-1], result


def test_installing_again_upgrades_and_repairs(volunteer: Volunteer, monkeypatch: pytest.MonkeyPatch) -> None:
    volunteer.install(publish(volunteer.host), "s3")
    environment = volunteer.home / ".local/share/spikemesh/program/environment"
    (module,) = environment.glob("lib/*/site-packages/torch.py")
    module.unlink()

    result = volunteer.install(publish(volunteer.host, "second"))  # This wheel has the same name and version.
    assert result.returncode == 0 and module.exists(), result
    packages = volunteer.list_packages()
    assert packages["spikemesh"] == "second" and "s3fs" in packages
    assert (volunteer.home / ".bashrc").read_text().count(".local/bin") == 1

    monkeypatch.setattr(sys, "prefix", str(environment))
    assert read_install_command() == install.format_install_commands(volunteer.host.url)["Linux"]
    assert f"| sh -s {volunteer.host.url} hf s3 && " in advise_extras("hf", "s3")
    assert find_installed_origin().url == volunteer.host.url


def test_model_comes_from_the_organizer_and_its_dependencies_are_pinned(volunteer: Volunteer) -> None:
    host = volunteer.host
    for name, version in (("snntorch", PINS["snntorch"]), ("axons", "2.0"), ("mine", "1.0")):
        host.add_package(write_wheel(host.folder, name, version))
        host.add_package(write_wheel(host.folder, name, "99"))
    metadata = ["Requires-Dist: snntorch", "Requires-Dist: axons", "Requires-Dist: spikemesh"]
    model = write_wheel(host.folder, "mine", "1.0", metadata=metadata)
    packages = Packages({model.name: model.read_bytes()}, pins={"axons": "2.0"})
    result = volunteer.install(publish(host, packages=packages, extras=("s3",)))
    assert result.returncode == 0, result
    assert volunteer.list_packages().items() >= {"mine": "1.0", "snntorch": PINS["snntorch"], "axons": "2.0"}.items()

    assert volunteer.install(publish(host)).returncode == 0  # Unlike an extra, the model is not kept.
    assert volunteer.list_packages().keys() == {"spikemesh", "torch", "s3fs"}


def test_any_wrong_download_is_refused_and_the_old_program_keeps_working(volunteer: Volunteer) -> None:
    host = volunteer.host
    volunteer.install(publish(host))
    old_parts = set(host.folder.glob("*.bin"))
    publish(host, "second")
    new_parts = set(host.folder.glob("*.bin")) - old_parts
    assert len(new_parts) == 2
    for part in new_parts:
        genuine = part.read_bytes()
        part.write_bytes(genuine + bytes(1))  # tar would accept this.
        result = volunteer.install(host.url)
        assert result.returncode == 1 and "wrong SHA-256" in result.stderr
        assert volunteer.list_packages()["spikemesh"] == "first"
        part.write_bytes(genuine)


@pytest.mark.parametrize("redirected", ["install.sh.txt", ".bin"])
def test_redirect_is_followed_only_to_https(volunteer: Volunteer, tmp_path: Path, redirected: str) -> None:
    plain = volunteer.host
    folder = write_stand_in_release(plain.folder)
    certificate = write_certificate(tmp_path)
    with serve(folder, certificate=certificate) as posted, serve(folder, certificate=certificate) as secure:
        posted.redirects[redirected] = plain.url
        result = volunteer.install(posted.url, CURL_CA_BUNDLE=str(certificate))
        assert "uv has started" not in result.stdout and not plain.requests

        posted.redirects[redirected] = secure.url
        result = volunteer.install(posted.url, CURL_CA_BUNDLE=str(certificate))
        assert "uv has started" in result.stdout and secure.requests
