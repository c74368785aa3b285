"""Installing spikemesh on Colab or Kaggle replaces none of the packages that are already there.

pip keeps an installed package if our range allows its version. Otherwise it upgrades the package, even if that breaks
others: there, bigframes needs `rich<14`, and pyOpenSSL 24.2 needs `cryptography<44`.
"""

from __future__ import annotations

import json
import subprocess
import tomllib
from importlib import metadata
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).parent.parent
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]

IMAGES = ("Colab with Python 3.12, on which Kaggle builds", "Colab with Python 3.13")
PREINSTALLED = {
    "accelerate": ("1.12.0", "1.15.0"),
    "blake3": (None, None),
    "cryptography": ("43.0.3", "50.0.2"),
    "fsspec": ("2025.3.0", "2025.12.0"),
    "httpx2": (None, "2.16.0"),  # The first image is older than this package.
    "huggingface_hub": ("1.4.1", "1.33.0"),
    "iroh": (None, None),
    "jinja2": ("3.1.6", "3.1.6"),  # The first is inferred from the date of that release.
    "lazy-loader": ("0.4", "0.6"),
    "lm_eval": (None, None),
    "matplotlib": ("3.10.0", "3.10.0"),
    "msgspec": (None, None),
    "numpy": ("2.0.2", "2.1.3"),
    "nvidia-ml-py": ("13.590.48", None),
    "packaging": ("26.0", "26.3"),  # The first is inferred from the date of that release.
    "platformdirs": ("4.9.2", "4.13.6"),
    "prometheus_client": ("0.24.1", "0.26.0"),
    "psutil": ("5.9.5", "5.9.5"),
    "pyarrow": ("18.1.0", "23.0.1"),
    "rich": ("13.9.4", "13.9.4"),
    "s3fs": (None, None),
    "safetensors": ("0.7.0", "0.8.0"),
    "starlette": ("0.52.1", "1.10.0"),
    "tensorboard": ("2.19.0", "2.21.0"),
    "tokenizers": ("0.22.2", "0.23.3"),
    "tomli-w": (None, None),
    "torch": ("2.10.0", "2.11.0"),
    "transformers": ("5.0.0", "5.21.0"),
    "triton": ("3.6.0", None),
    "triton-windows": (None, None),
    "typer": ("0.24.1", "0.27.3"),
    "uvicorn": ("0.41.0", "0.54.0"),
    "wakepy": (None, None),
    "wandb": ("0.25.0", "0.28.1"),
    "xxhash": ("3.6.0", "4.0.2"),
}
"""The version in each image, or None if it lacks the package.

These are from https://github.com/googlecolab/backend-info: `pip-freeze.gpu.txt` at commit 4647a1df, and
`pip-freeze.txt` at commit 003ff573.
"""


def list_requirements() -> list[Requirement]:
    """Return the requirements of the base install and of every extra that is meant for users."""
    lines = list(PROJECT["dependencies"])
    for extra, extra_lines in PROJECT["optional-dependencies"].items():
        if extra not in ("test", "dev", "docs"):
            lines += extra_lines
    return [Requirement(line) for line in lines if not line.startswith("spikemesh[")]


@pytest.mark.parametrize("requirement", list_requirements(), ids=lambda requirement: requirement.name)
def test_range_allows_the_preinstalled_version(requirement: Requirement) -> None:
    assert requirement.name in PREINSTALLED, "look up this package's versions, and add them to PREINSTALLED"
    for image, version in zip(IMAGES, PREINSTALLED[requirement.name], strict=True):
        assert version is None or version in requirement.specifier, f"{requirement} replaces {version} on {image}"


def test_gpu_notebook_installs_a_clone_in_its_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python can import a folder named spikemesh, and pip would look up that bare name on PyPI."""
    cells = json.loads((ROOT / "notebooks/gpu.ipynb").read_text())["cells"]
    (source,) = ("".join(cell["source"]) for cell in cells if '"pip"' in "".join(cell["source"]))
    clone = tmp_path.resolve() / "spikemesh"
    clone.mkdir()
    popen = MagicMock()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(metadata, "distributions", lambda name: [])
    monkeypatch.setattr(subprocess, "Popen", popen)

    exec(source, {"SOURCE": "spikemesh"})

    (command,) = popen.call_args.args
    assert Requirement(command[-1]).url == clone.as_uri()
