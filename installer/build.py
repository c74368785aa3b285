"""Build the static folder from which volunteers install spikemesh, and print their commands.

The folder has a wheel and a copy of uv for each system, the pinned versions of all other packages, and the scripts.
It may also have the wheels of the organizer's own model.
In `install.sh` and `install.cmd`, this fills in the words between @ signs.
"""

from __future__ import annotations

import argparse
import hashlib
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import tomllib
import zipfile
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path
from typing import NamedTuple

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from spikemesh.lm.registry import ENTRY_POINT_GROUP
from spikemesh.utils.system import install

ROOT = Path(__file__).resolve().parent.parent
CONSTRAINTS = ROOT / "constraints.txt"
WHEEL_NAME = re.compile(r"spikemesh-(?P<version>[^-]+)-cp3(?P<minor>\d+)-\w+-(?P<platform>[\w.]+)\.whl")
PURE_WHEEL_NAME = re.compile(r"[\w.+-]+-(py2\.)?py3-none-any\.whl", re.ASCII)
EXTRAS = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["optional-dependencies"]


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
    python: str = ""

    @property
    def link(self) -> str:
        """The wheel's name with its hash, so that uv refuses an older copy that a web host has cached."""
        return f"{self.path.name}#sha256={hashlib.sha256(self.path.read_bytes()).hexdigest()}"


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
            wheels[system] = Wheel(folder / newest.string, python=f"3.{newest['minor']}")
    if not wheels:
        raise ValueError(f"{folder} has no wheel of spikemesh. Run `make wheel` and `make wheel-windows` first.")
    return wheels


def pack_uv(system: System, archive: Path) -> None:
    """Repack uv and its licenses from their wheel on PyPI. Every system has `tar`, but not every one has `unzip`."""
    with tempfile.TemporaryDirectory() as folder:
        options = ["--quiet", "--only-binary", ":all:", "--platform", system.uv_platform, "--dest", folder]
        subprocess.run([sys.executable, "-m", "pip", "download", *options, "-c", CONSTRAINTS, "uv"], check=True)
        (path,) = Path(folder).iterdir()
        with zipfile.ZipFile(path) as wheel, tarfile.open(archive, "w:gz", compresslevel=1) as output:
            for member in wheel.infolist():
                name = Path(member.filename).name
                if name in ("uv", "uv.exe", "LICENSE-APACHE", "LICENSE-MIT") and not member.is_dir():
                    entry = tarfile.TarInfo(name)
                    entry.size = member.file_size
                    entry.mode = 0o755
                    output.addfile(entry, wheel.open(member))


def build_packages(sources: Sequence[Path], folder: Path) -> list[Path]:
    """Put a wheel of each of the organizer's packages into the empty `folder`. Raise `ValueError` if one is unfit."""
    for source in sources:
        # pip would look up a relative path such as my_model on PyPI.
        options = ["--quiet", "--no-deps", "--wheel-dir", folder, source.absolute()]
        if subprocess.run([sys.executable, "-m", "pip", "wheel", *options]).returncode != 0:
            raise ValueError(f"pip cannot build {source}. Pass a folder with a pyproject.toml, or a wheel.")
    paths = sorted(folder.iterdir())
    for path in paths:
        if not PURE_WHEEL_NAME.fullmatch(path.name):
            raise ValueError(f"{path.name} would not run on every system. A package must be pure Python.")
    return paths


def pin_dependencies(paths: Sequence[Path]) -> list[str]:
    """Return the lines that `constraints.txt` lacks for these wheels, with the versions that are installed here.

    The run's reference losses were computed with those versions.

    Raises:
        ValueError: The wheels have no model family, or volunteers could not get one of their dependencies.
    """
    packages = {canonicalize_name(package.name): package for package in metadata.distributions(path=[*map(str, paths)])}
    if packages and not any(package.entry_points.select(group=ENTRY_POINT_GROUP) for package in packages.values()):
        raise ValueError(f"no package has an entry point in the group {ENTRY_POINT_GROUP}.")
    lines = re.findall(r"^([\w.-]+)==(\S+)$", CONSTRAINTS.read_text(encoding="utf-8"), re.MULTILINE)
    tested = {canonicalize_name(name): version for name, version in lines}

    pins = {}
    requirements = [Requirement(name) for name in packages]
    for requirement in requirements:  # The list grows by the dependencies of each.
        name = canonicalize_name(requirement.name)
        if name in tested and not requirement.specifier.contains(tested[name]):
            raise ValueError(f"the model needs {requirement}, but constraints.txt has version {tested[name]}.")
        # The dependencies of these are pinned already, except those of torch, which differ between its builds.
        if name == "spikemesh" or (name in tested and not requirement.extras):
            continue
        package = packages.get(name) or find_installed(requirement)
        if name not in packages and name not in tested:
            pins[name] = package.version.partition("+")[0]  # PyPI has no builds such as +cpu.
        for dependency in map(Requirement, package.requires or []):
            marker = dependency.marker
            is_needed = marker is None or any(marker.evaluate({"extra": extra}) for extra in ("", *requirement.extras))
            if is_needed and dependency not in requirements:
                requirements.append(dependency)
    return [f"{name}=={version}" for name, version in sorted(pins.items())]


def find_installed(requirement: Requirement) -> metadata.Distribution:
    """Return the installed package that meets a requirement. Raise `ValueError` unless it has come from an index."""
    package = next(iter(metadata.distributions(name=requirement.name)), None)
    if package is None or not requirement.specifier.contains(package.version, prereleases=True):
        raise ValueError(f"the model needs {requirement}. Install that here first, so that its version can be pinned.")
    if package.read_text("direct_url.json"):  # On PyPI, its name may be a stranger's.
        raise ValueError(f"the model needs {requirement.name}, which is not from PyPI. Include it too (--package).")
    return package


def write_scripts(
    url: str, wheels: dict[System, Wheel], output: Path, additions: Sequence[str] = (), pins: Sequence[str] = ()
) -> None:
    """Write the scripts and the constraints. `additions` are the extras and further wheels that everybody gets."""
    posix_cases = []
    windows_cases = []
    for system, wheel in wheels.items():
        if system.name.startswith("Windows"):
            windows_cases.append(f'if "%system%"=="{system.name}" set "python={wheel.python}"')
            windows_cases.append(f'if "%system%"=="{system.name}" set "wheel={wheel.link}"')
        else:
            posix_cases.append(f"    {system.name}) python={wheel.python} wheel='{wheel.link}' ;;")
    for name, cases, newline in (("install.sh", posix_cases, "\n"), ("install.cmd", windows_cases, "\r\n")):
        text = (ROOT / "installer" / name).read_text(encoding="ascii")
        text = text.replace("@URL@", url.rstrip("/"))
        text = text.replace("@CASES@", "\n".join(cases))
        text = text.replace("@ADDITIONS@", " ".join(f'"{addition}"' for addition in additions))
        text = text.replace("@SYSTEMS@", ", ".join(system.name for system in wheels))
        (output / name).write_text(text, encoding="ascii", newline=newline)
    shutil.copy(install.__file__, output)
    constraints = CONSTRAINTS.read_text(encoding="utf-8") + "".join(f"{pin}\n" for pin in pins)
    (output / CONSTRAINTS.name).write_text(constraints, encoding="utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url", metavar="URL", help="where you will serve the folder")
    parser.add_argument("--wheels", type=Path, default=Path("dist"), help="default: %(default)s")
    parser.add_argument("--output", type=Path, default=Path("build/installer"), help="default: %(default)s")
    parser.add_argument("--package", type=Path, action="append", default=[], help="folder or wheel of your own model")
    parser.add_argument("--extra", choices=EXTRAS, action="append", default=[], help="hf for a Hugging Face model")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        try:
            commands = install.format_install_commands(arguments.url)
            wheels = choose_wheels(arguments.wheels)
            packages = build_packages(arguments.package, Path(folder))
            pins = pin_dependencies(packages)
        except ValueError as error:
            parser.error(str(error))

        arguments.output.mkdir(parents=True, exist_ok=True)
        links = [Wheel(path).link for path in packages]
        for path in packages:
            print(f"All systems: {path.name}", flush=True)
            shutil.copy(path, arguments.output)
    for system, wheel in wheels.items():
        print(f"{system.name}: {wheel.path}", flush=True)
        shutil.copy(wheel.path, arguments.output)
        pack_uv(system, arguments.output / f"uv-{system.name}.tar.gz")
    write_scripts(arguments.url, wheels, arguments.output, [*arguments.extra, *links], pins)

    if missing := [system.name for system in SYSTEMS if system not in wheels]:
        print(f"There is no wheel for {', '.join(missing)}. The scripts tell such volunteers so.")
    print(f"\nUpload the files in {arguments.output} to {arguments.url}. Volunteers run your code with:\n")
    for name, command in commands.items():
        print(f"  {name:8} {command}")
    print("\nand then: spikemesh join TICKET")


if __name__ == "__main__":
    main()
