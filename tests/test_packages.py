"""`pip install spikemesh` is enough for merging, and whoever needs more is told the line that brings it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tomllib
import venv
import zipfile
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from spikemesh.checkpoint.file_index import CACHE_VARIABLE
from spikemesh.cli import VERBS
from tests.checkpoint.adapter_folders import write_adapter, write_base
from tests.checkpoint.files import f32, write_safetensors
from tests.hang import HANG_S
from tests.test_architecture import ROOMS

ROOT = Path(__file__).parent.parent
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = {
    extra: {Requirement(line).name for line in lines} - {"spikemesh"}
    for extra, lines in PROJECT["optional-dependencies"].items()
}
BASE = {Requirement(line).name for line in PROJECT["dependencies"]}


def test_every_package_that_we_import_is_brought_by_one_line() -> None:
    brought = sorted([*BASE, *(name for extra, names in EXTRAS.items() if extra != "dev" for name in names)])
    assert len(brought) == len(set(brought))
    assert set(brought) >= {name for room in ROOMS.values() for name in room.packages | room.late}
    assert ROOMS["checkpoint"].packages <= BASE


def installed(requirements: Sequence[str]) -> dict[str, metadata.Distribution]:
    """What pip would install for them, as it is installed here."""
    found: dict[str, metadata.Distribution] = {}
    left = [Requirement(line) for line in requirements]
    while left:
        wanted = left.pop()
        if wanted.name not in found and (wanted.marker is None or wanted.marker.evaluate({"extra": ""})):
            found[wanted.name] = metadata.distribution(wanted.name)
            left += map(Requirement, found[wanted.name].requires or ())
    return found


def names_in(distribution: metadata.Distribution) -> set[str]:
    """The files and folders that it put beside the others; programs lie elsewhere."""
    return {file.parts[0] for file in distribution.files or ()} - {"..", "__pycache__"}


@pytest.fixture(scope="module")
def bare(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The programs of an environment with a wheel of this package and what it asks for. No network is needed.

    The kernels are not compiled for it: their twins in NumPy give the same bytes.
    """
    folder = tmp_path_factory.mktemp("bare")
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "--quiet"]
    build = ["--no-build-isolation", "-C", "wheel.cmake=false", "-C", f"build-dir={folder / 'build'}"]
    subprocess.run([*pip, "wheel", ROOT, "--no-deps", "--no-index", *build, "-w", folder], check=True, timeout=HANG_S)
    (wheel,) = folder.glob("spikemesh-*.whl")
    venv.create(folder / "venv", symlinks=True)
    python = folder / "venv/bin/python"
    install = ["--python", python, "install", "--no-deps", "--no-index", "--no-compile", wheel]
    subprocess.run([*pip, *install], check=True, timeout=HANG_S)
    (site,) = (folder / "venv/lib").glob("python*/site-packages")
    (own,) = metadata.distributions(name="spikemesh", path=[str(site)])
    for distribution in installed(own.requires or ()).values():
        for name in names_in(distribution):
            (site / name).symlink_to(Path(str(distribution.locate_file(name))))
    return python.parent


def run(*command: str | Path) -> subprocess.CompletedProcess[str]:
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    return subprocess.run(command, capture_output=True, text=True, timeout=HANG_S, env=environment)


@pytest.fixture(autouse=True)
def known_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(CACHE_VARIABLE, str(tmp_path / "cache"))


@pytest.fixture
def inputs(tmp_path: Path) -> list[Path]:
    return [
        write_safetensors(tmp_path / "a.safetensors", {"w": f32(1, 0, 0.1, 3), "only.a": f32(7)}),
        write_safetensors(tmp_path / "b.safetensors", {"w": f32(0, 2, 0.2, 4)}),
    ]


HIDING = """
import json, sys
shown, commands = json.loads(sys.argv[1]), json.loads(sys.argv[2])

class Hiding:
    def __init__(self, finder): self.finder = finder
    def __getattr__(self, name): return getattr(self.finder, name)
    def find_spec(self, name, path=None, target=None):
        return self.finder.find_spec(name, path, target) if name.partition(".")[0] in shown else None

sys.meta_path[:] = map(Hiding, sys.meta_path)
from spikemesh.cli import main
for sys.argv[1:] in commands:
    try:
        main()
    except SystemExit as end:
        print(sys.argv[1:3], "ended with", end.code or 0)
"""
"""Runs commands, with every package hidden that is not named."""


def test_merging_and_help_need_no_other_packages(inputs: list[Path], tmp_path: Path) -> None:
    write_base(tmp_path / "base.safetensors")
    for number in range(2):
        write_adapter(tmp_path / f"lora{number}", seed=number)
    out, adapted, loras = tmp_path / "out.safetensors", tmp_path / "adapted.safetensors", sorted(tmp_path.glob("lora?"))
    commands = [
        *([verb, "--help"] for verb in VERBS),
        ["merge", *inputs, "-o", out],
        ["verify", out, *inputs],
        ["inspect", out],
        ["merge", *loras, "--base", tmp_path / "base.safetensors", "-o", adapted, "--keep-remainder"],
        ["unmerge", adapted, loras[0], "-o", tmp_path / "back.safetensors"],
    ]
    shown = {
        name.partition(".")[0] for needed in installed(PROJECT["dependencies"]).values() for name in names_in(needed)
    }
    shown |= {"spikemesh", *sys.stdlib_module_names}
    done = run(sys.executable, "-c", HIDING, json.dumps(sorted(shown)), json.dumps(commands, default=str))
    ends = [line for line in done.stdout.splitlines() if "ended with" in line]
    assert len(ends) == len(commands) and all(line.endswith("ended with 0") for line in ends), (ends, done.stderr)


def test_a_bare_wheel_merges_as_a_whole_installation_does(bare: Path, inputs: list[Path], tmp_path: Path) -> None:
    assert all(run(bare / "python", "-c", f"import {package}").returncode for package in ("torch", "iroh"))
    merged = {}
    for name, command in {"bare": [bare / "spikemesh"], "whole": [sys.executable, "-m", "spikemesh"]}.items():
        out = tmp_path / f"{name}.safetensors"
        for arguments in (["merge", *inputs, "-o", out], ["verify", out, *inputs], ["inspect", out]):
            done = run(*command, *arguments)
            assert done.returncode == 0, done.stderr
        merged[name] = out.read_bytes()
    assert merged["bare"] == merged["whole"]


def test_who_lacks_a_package_is_told_the_line(bare: Path, tmp_path: Path) -> None:
    both = (
        "this needs iroh, fsspec, cryptography and torch, which are not installed: "
        'pip install "spikemesh[node,train]"\n'
    )
    done = run(bare / "spikemesh", "join", "TICKET")
    assert done.returncode == 1 and done.stderr.endswith(f"\nspikemesh: {both}")
    done = run(bare / "python", "-c", "import spikemesh; spikemesh.join('TICKET')")
    assert done.returncode and done.stderr.endswith(f"spikemesh.errors.MissingPackage: {both}")
    done = run(bare / "spikemesh", "simulate")  # asks for nothing before it starts
    told = 'this needs cryptography, which is not installed: pip install "spikemesh[node]"\n'
    assert done.returncode == 1 and done.stderr.endswith(f"spikemesh: {told}")
    with zipfile.ZipFile(tmp_path / "old.pt", "w") as file:
        file.writestr("old/data.pkl", b"")
    done = run(bare / "spikemesh", "inspect", tmp_path / "old.pt")
    assert done.returncode == 1 and 'needs torch, which is not installed: pip install "spikemesh[train]"' in done.stderr
    done = run(bare / "spikemesh", "doctor", "--bind", "127.0.0.1:0", "--json")
    version, *others = json.loads(done.stdout)["findings"]
    assert done.returncode == 1 and version["seen"].endswith('"spikemesh[node,train]"')
    assert {finding["name"] for finding in others} >= {"disk", "socket", "clock"}
