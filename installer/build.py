"""Turn a folder of wheels into a release, from which users install and organizers make their sites.

This adds an archive for each system, the index with their hashes, and the installer's scripts.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path
from typing import NamedTuple

from spikemesh.ui.site.installer import pack_archive, write_installer
from spikemesh.ui.site.release import Build, Index, Release
from spikemesh.utils.system import install

CONSTRAINTS = Path(__file__).resolve().parent.parent / "constraints.txt"
PINS = dict(re.findall(r"^([\w.-]+)==(\S+)$", CONSTRAINTS.read_text(encoding="utf-8"), re.MULTILINE))
WHEEL_NAME = re.compile(r"spikemesh-(?P<version>[^-]+)-cp3(?P<minor>\d+)-\w+-(?P<platform>[\w.]+)\.whl")
UV_FILES = ("uv", "uv.exe", "LICENSE-APACHE", "LICENSE-MIT")


class System(NamedTuple):
    name: str
    """What the scripts find out about a volunteer's machine."""
    wheel_platform: str
    """A pattern for the platform tag of our wheels."""
    uv_platform: str


SYSTEMS = (
    System("Windows-AMD64", "win_amd64", "win_amd64"),
    System("Linux-x86_64", ".*linux.*_x86_64", "manylinux_2_17_x86_64"),
    System("Linux-aarch64", ".*linux.*_aarch64", "manylinux_2_28_aarch64"),
    System("Darwin-arm64", "macosx_.*_arm64", "macosx_11_0_arm64"),
)


class Wheel(NamedTuple):
    path: Path
    version: str
    python: str


def choose_wheels(folder: Path) -> dict[System, Wheel]:
    """Return the wheel for the newest Python on each system that has one.

    Raises:
        ValueError: The folder has no wheel, or wheels of several versions.
    """
    names = sorted(path.name for path in folder.glob("*.whl"))
    matches = [match for name in names if (match := WHEEL_NAME.fullmatch(name))]
    versions = sorted({match["version"] for match in matches})
    if len(versions) > 1:
        raise ValueError(f"{folder} has wheels of the versions {' and '.join(versions)}. Delete the old ones.")
    wheels = {}
    for system in SYSTEMS:
        candidates = [match for match in matches if re.fullmatch(system.wheel_platform, match["platform"])]
        if candidates:
            newest = max(candidates, key=lambda match: int(match["minor"]))
            wheels[system] = Wheel(folder / newest.string, newest["version"], python=f"3.{newest['minor']}")
    if not wheels:
        raise ValueError(f"{folder} has no wheel of spikemesh. Run `make wheel` and `make wheel-windows` first.")
    return wheels


def download_uv(system: System) -> dict[str, bytes]:
    """Return uv and its licenses, from their wheel on PyPI."""
    with tempfile.TemporaryDirectory() as folder:
        options = ["--quiet", "--only-binary", ":all:", "--platform", system.uv_platform, "--dest", folder]
        subprocess.run([sys.executable, "-m", "pip", "download", *options, "-c", CONSTRAINTS, "uv"], check=True)
        (path,) = Path(folder).iterdir()
        with zipfile.ZipFile(path) as wheel:
            names = [name for name in wheel.namelist() if name.rpartition("/")[2] in UV_FILES]
            return {Path(name).name: wheel.read(name) for name in names}


def build_release(folder: Path) -> Release:
    """Pack the wheels in `folder`. Raise `ValueError` as `choose_wheels` does."""
    wheels = choose_wheels(folder)
    (version,) = {wheel.version for wheel in wheels.values()}
    builds = {}
    all_parts = {}
    for system, wheel in wheels.items():
        files = download_uv(system)
        files[wheel.path.name] = wheel.path.read_bytes()
        files["install.py"] = Path(install.__file__).read_bytes()
        archive, parts = pack_archive(files)
        builds[system.name] = Build(archive, wheel.path.name, wheel.python)
        all_parts.update(parts)
    return Release(Index(version, builds, PINS), all_parts)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--url", help="where the files will be served, to print the commands that install from there")
    arguments = parser.parse_args()
    try:
        commands = install.format_install_commands(arguments.url) if arguments.url else {}
        release = build_release(arguments.folder)
    except ValueError as error:
        parser.error(str(error))
    write_installer(arguments.folder, release)

    # The workflow uses this output as the release's notes, so it is Markdown.
    print(f"This release has wheels for {', '.join(release.index.builds)}.")
    for name, command in commands.items():
        print(f"\nTo install on {name}:\n\n    {command}")


if __name__ == "__main__":
    main()
