"""Build a release, and serve the organizer's site on loopback, with everything that its installer downloads."""

from __future__ import annotations

import hashlib
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks import ROOT
from installer.build import choose_wheels
from testbed.installer import windows
from testbed.installer.host import Host, serve
from testbed.installer.new_user import copy_dependencies, offer_linux_downloads
from testbed.installer.windows_user import offer_windows_python

PORT = 8471
"""uv's caches know packages by their URL, so a fixed port keeps them useful."""
RELEASE = "release"
"""The release's folder on the host."""
PIN_FILES = ("constraints.txt", "pyproject.toml")


@contextmanager
def serve_installer(folder: Path) -> Iterator[Host]:
    """Start the host, with a release on it. `folder` keeps what a later rehearsal can use again."""
    with serve(folder / "web", PORT) as host:
        _build_release(host)
        _mirror_downloads(host)
        yield host


def _hash_files(*paths: str) -> str:
    """Return a hash of the files at these paths of the repository."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", *paths]
    digest = hashlib.sha256()
    for name in sorted(subprocess.check_output(command, cwd=ROOT, text=True).splitlines()):
        digest.update(name.encode() + (ROOT / name).read_bytes())
    return digest.hexdigest()


def _build_release(host: Host) -> None:
    """Put a release on the host, unless it has that of the current source."""
    copy = host.folder / RELEASE
    stamp = copy / _hash_files("src", "runtime", "installer", "CMakeLists.txt", *PIN_FILES)
    if stamp.exists():
        return
    subprocess.run(["make", "wheel", "wheel-windows", "release"], cwd=ROOT, stdout=sys.stderr, check=True)
    wine_stamp = windows.DRIVE_C.with_name("configured").relative_to(ROOT)
    subprocess.run(["make", wine_stamp], cwd=ROOT, stdout=sys.stderr, check=True)
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(ROOT / "dist", copy)
    stamp.touch()


def _mirror_downloads(host: Host) -> None:
    """Copy Python and the dependencies for both systems to the host, unless it has those of the current pins."""
    stamp = host.folder / _hash_files(*PIN_FILES)
    if stamp.exists():
        return
    wheels = {system.name: wheel for system, wheel in choose_wheels(ROOT / "dist").items()}
    linux_wheel = wheels["Linux-x86_64"]
    offer_linux_downloads(host, linux_wheel.path, linux_wheel.python)
    windows_wheel = wheels["Windows-AMD64"]
    copy_dependencies(host, windows_wheel.path, windows_wheel.python, "windows", ["win_amd64"])
    offer_windows_python(host)
    stamp.touch()
