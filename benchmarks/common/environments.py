"""Create virtual environments for the third-party tools that benchmarks compare with.

These tools always run as subprocesses, so their dependencies never mix with ours.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

TORCH = "torch==2.13.0"


def ensure_environment(folder: Path, *, packages: Sequence[str], no_deps: Sequence[str] = ()) -> Path:
    """Create a virtual environment with the pinned torch, or reuse one that has the same packages.

    Args:
        folder: The folder that holds the environment.
        packages: Requirements to install with their dependencies.
        no_deps: Requirements to install without their dependencies, which could pull in a CUDA build of torchvision.

    Returns:
        The environment's `bin` folder.
    """
    bin_folder = folder / "venv" / "bin"
    marker = folder / "ready"
    pins = "\n".join((TORCH, *packages, *no_deps))
    if marker.exists() and marker.read_text() == pins:
        return bin_folder
    print(f"installing {', '.join((*packages, *no_deps))}", file=sys.stderr, flush=True)
    pip = _create_environment(bin_folder.parent)
    # Only torch is constrained, because these tools pin versions that conflict with constraints.txt. It is installed
    # first, so that no other package pulls in a different build.
    for requirements in ((TORCH,), (TORCH, *packages), ("--no-deps", *no_deps) if no_deps else ()):
        if requirements:
            subprocess.run([*pip, *requirements], check=True, stdout=sys.stderr)
    marker.write_text(pins)
    return bin_folder


def ensure_compiled_package(folder: Path, package: str, build_variables: Mapping[str, str]) -> Path:
    """Compile one package on this machine, into a virtual environment that has nothing else, or reuse the result.

    Args:
        folder: The folder that holds the environment.
        package: A pinned requirement. Its dependencies are not installed.
        build_variables: Environment variables that configure the build.

    Returns:
        The environment's `site-packages` folder.
    """
    venv = folder / "venv"
    marker = folder / "ready"
    pins = "\n".join([package, *(f"{name}={value}" for name, value in build_variables.items())])
    if not marker.exists() or marker.read_text() != pins:
        print(f"compiling {package}", file=sys.stderr, flush=True)
        pip = _create_environment(venv)
        # Neither a published wheel nor a cached one need suit this CPU.
        options = ["--no-deps", "--no-cache-dir", "--no-binary", package.partition("==")[0]]
        subprocess.run([*pip, *options, package], check=True, stdout=sys.stderr, env={**os.environ, **build_variables})
        marker.write_text(pins)
    return next(venv.glob("lib/*/site-packages"))


def _create_environment(venv: Path) -> list[str | Path]:
    """Create an empty virtual environment, and return the command that installs into it."""
    subprocess.run([sys.executable, "-m", "venv", "--clear", venv], check=True)
    return [venv / "bin" / "python", "-m", "pip", "install", "-qq", "--disable-pip-version-check"]
