"""The base install is enough for merging, and a missing extra is reported with the command that installs it."""

from __future__ import annotations

import json
import os
import shutil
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
from packaging.utils import canonicalize_name

from spikemesh.kernels import native
from spikemesh.models.spiking.model import SpikingLM
from spikemesh.ui.cli import SUBCOMMANDS
from testbed.hang import HANG_S
from testbed.volunteers.join import create_fake_run
from tests.checkpoint.files import f32, write_safetensors
from tests.models.spiking.model.conftest import FULL_CONFIG
from tests.test_architecture import LAYERS

ROOT = Path(__file__).parent.parent
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = {
    extra: {Requirement(line).name for line in lines} - {"spikemesh"}
    for extra, lines in PROJECT["optional-dependencies"].items()
}
BASE = {Requirement(line).name for line in PROJECT["dependencies"]}


def test_every_imported_package_is_declared_exactly_once() -> None:
    extras = (name for extra, names in EXTRAS.items() if extra != "dev" for name in names)
    declared = [name.replace("nvidia-ml-py", "pynvml").replace("-", "_") for name in (*BASE, *extras)]
    assert len(declared) == len(set(declared))
    assert set(declared) >= {name for layer in LAYERS.values() for name in layer.packages | layer.lazy_packages}
    assert LAYERS["checkpoint"].packages <= {name.replace("-", "_") for name in BASE}


def test_torch_with_the_wrong_integer_remainder_is_excluded() -> None:
    torch, *_ = map(Requirement, PROJECT["optional-dependencies"]["train"])
    assert torch.name == "torch" and "2.7.1" not in torch.specifier


@pytest.mark.long
def test_failed_build_fails_the_installation_with_advice(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "pip", "wheel", ROOT, "--no-deps", "--no-index", "--no-build-isolation"]
    command += ["-C", f"build-dir={tmp_path / 'build'}", "-w", tmp_path]
    environment = os.environ | {"CXX": "false"}  # a compiler that always fails
    result = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S, env=environment)
    assert result.returncode != 0
    assert "Install a C++17 compiler" in result.stderr
    assert not list(tmp_path.glob("*.whl"))


def resolve_installed(requirements: Sequence[str]) -> dict[str, metadata.Distribution]:
    """Return the installed distributions that satisfy `requirements`, including their dependencies."""
    found: dict[str, metadata.Distribution] = {}
    pending = [Requirement(line) for line in requirements]
    while pending:
        requirement = pending.pop()
        name = canonicalize_name(requirement.name)
        if name not in found and (requirement.marker is None or requirement.marker.evaluate({"extra": ""})):
            found[name] = metadata.distribution(name)
            pending += map(Requirement, found[name].requires or ())
    return found


def top_level_names(distribution: metadata.Distribution) -> set[str]:
    """Return the files and folders that a distribution installed in site-packages."""
    return {file.parts[0] for file in distribution.files or ()} - {"..", "__pycache__"}


@pytest.fixture(scope="module")
def bare(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the bin folder of an environment with only this package and its base dependencies, built offline.

    To save minutes, the kernels are copied from this environment instead of being compiled again.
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
    shutil.copy(native.__file__, site / "spikemesh" / "kernels")
    (own,) = metadata.distributions(name="spikemesh", path=[str(site)])
    for distribution in resolve_installed(own.requires or ()).values():
        for name in top_level_names(distribution):
            (site / name).symlink_to(Path(str(distribution.locate_file(name))))
    return python.parent


def run(*command: str | Path) -> subprocess.CompletedProcess[str]:
    unset = ("PYTHONPATH", "PYTHONDONTWRITEBYTECODE")  # Each command would otherwise compile the bare package again.
    environment = {name: value for name, value in os.environ.items() if name not in unset}
    return subprocess.run(command, capture_output=True, text=True, timeout=HANG_S, env=environment)


@pytest.fixture
def inputs(tmp_path: Path) -> list[Path]:
    return [
        write_safetensors(tmp_path / "a.safetensors", {"w": f32(1, 0, 0.1, 3), "only.a": f32(7)}),
        write_safetensors(tmp_path / "b.safetensors", {"w": f32(0, 2, 0.2, 4)}),
    ]


RUN_WITH_HIDDEN_PACKAGES = """
import json, sys
shown, commands = json.loads(sys.argv[1]), json.loads(sys.argv[2])

class Hiding:
    def __init__(self, finder): self.finder = finder
    def __getattr__(self, name): return getattr(self.finder, name)
    def find_spec(self, name, path=None, target=None):
        return self.finder.find_spec(name, path, target) if name.partition(".")[0] in shown else None

sys.meta_path[:] = map(Hiding, sys.meta_path)
from spikemesh.ui.cli import main
for sys.argv[1:] in commands:
    try:
        main()
    except SystemExit as end:
        print(sys.argv[1:3], "ended with", end.code or 0)
"""
"""A script that runs commands while hiding all packages except the listed ones."""


@pytest.mark.long
def test_merging_inference_and_help_need_no_other_packages(inputs: list[Path], tmp_path: Path) -> None:
    out = tmp_path / "out.safetensors"
    model = SpikingLM(FULL_CONFIG).save_pretrained(tmp_path / "model")
    commands = [
        *([name, "--help"] for name in SUBCOMMANDS),
        ["merge", *inputs, "-o", out],
        ["verify", out, *inputs],
        ["inspect", out],
        ["init", "--show", "nano"],
        ["plan", "--preset", "nano"],
        ["generate", model, "--length", "2"],
        ["eval", model, "--data", __file__],
        ["generate", model, "--watch", "--length", "2"],
        ["export", model, "-o", tmp_path / "dense.safetensors", "--dense"],
        ["merge", model, tmp_path / "dense.safetensors", "-o", tmp_path / "merged.safetensors"],
    ]
    visible = {
        name.partition(".")[0]
        for needed in resolve_installed(PROJECT["dependencies"]).values()
        for name in top_level_names(needed)
    }
    visible |= {"spikemesh", *sys.stdlib_module_names}
    result = run(
        sys.executable, "-c", RUN_WITH_HIDDEN_PACKAGES, json.dumps(sorted(visible)), json.dumps(commands, default=str)
    )
    ends = [line for line in result.stdout.splitlines() if "ended with" in line]
    assert len(ends) == len(commands) and all(line.endswith("ended with 0") for line in ends), (ends, result.stderr)


@pytest.mark.long
def test_base_install_merges_like_a_full_install(bare: Path, inputs: list[Path], tmp_path: Path) -> None:
    assert all(
        run(bare / "python", "-c", f"import {package}").returncode for package in ("torch", "tokenizers", "iroh")
    )
    merged = {}
    for name, command in {"bare": [bare / "spikemesh"], "whole": [sys.executable, "-m", "spikemesh"]}.items():
        out = tmp_path / f"{name}.safetensors"
        for arguments in (["merge", *inputs, "-o", out], ["verify", out, *inputs], ["inspect", out]):
            result = run(*command, *arguments)
            assert result.returncode == 0, result.stderr
        merged[name] = out.read_bytes()
    assert merged["bare"] == merged["whole"]


@pytest.mark.long
def test_missing_extra_is_reported_with_the_install_command(bare: Path, tmp_path: Path) -> None:
    def advise(*extras: str) -> str:
        code = f"from spikemesh.errors import advise_extras; print(advise_extras(*{extras}), end='')"
        return run(bare / "python", "-c", code).stdout

    assert advise("train").startswith(f'Run: {bare / "python"} -m pip install "torch>=')
    packages = "iroh, fsspec, cryptography, wakepy, pynvml and torch"
    both = f"this needs {packages}, which are not installed. {advise('node', 'train')}\n"
    result = run(bare / "spikemesh", "join", "TICKET")
    assert result.returncode == 1 and result.stderr == f"spikemesh: {both}"
    result = run(bare / "python", "-c", "import spikemesh; spikemesh.join('TICKET')")
    assert result.returncode and result.stderr.endswith(f"spikemesh.errors.MissingPackage: {both}")
    folder = create_fake_run(tmp_path / "run")
    result = run(bare / "spikemesh", "ticket", folder.path)  # Fails on an import, without checking first.
    expected = f"this needs cryptography, which is not installed. {advise('node')}\n"
    assert result.returncode == 1 and result.stderr.endswith(f"spikemesh: {expected}")
    with zipfile.ZipFile(tmp_path / "old.pt", "w") as file:
        file.writestr("old/data.pkl", b"")
    result = run(bare / "spikemesh", "inspect", tmp_path / "old.pt")
    assert result.returncode == 1 and f"needs torch, which is not installed. {advise('train')}" in result.stderr
    result = run(bare / "spikemesh", "doctor", "--set=bind=127.0.0.1:0", "--json")
    version, *others = json.loads(result.stdout)["findings"]
    assert result.returncode == 1 and version["message"].endswith(advise("node", "train"))
    assert {finding["name"] for finding in others} >= {"disk", "socket", "clock"}
