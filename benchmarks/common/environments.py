"""Create virtual environments for the third-party tools that benchmarks compare with.

These tools always run as subprocesses, so their dependencies never mix with ours.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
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
    bin_folder, marker = folder / "venv" / "bin", folder / "ready"
    pins = "\n".join((TORCH, *packages, *no_deps))
    if marker.exists() and marker.read_text() == pins:
        return bin_folder
    print(f"installing {', '.join((*packages, *no_deps))}", file=sys.stderr, flush=True)
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run([sys.executable, "-m", "venv", "--clear", bin_folder.parent], check=True)
    pip = [bin_folder / "python", "-m", "pip", "install", "-qq", "--disable-pip-version-check"]
    # Only torch is constrained, because these tools pin versions that conflict with constraints.txt. It is installed
    # first, so that no other package pulls in a different build.
    for requirements in ((TORCH,), (TORCH, *packages), ("--no-deps", *no_deps) if no_deps else ()):
        if requirements:
            subprocess.run([*pip, *requirements], check=True, stdout=sys.stderr)
    marker.write_text(pins)
    return bin_folder
