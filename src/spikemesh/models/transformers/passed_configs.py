"""Remember what the trial of a config has found, because its sandbox takes many seconds to import the libraries.

A result holds until the config, Python, torch, transformers or our code changes. A failure is not remembered. The files
lie in the user's cache, and never in a run's folder, which may come from somebody else.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

import msgspec
from blake3 import blake3

from spikemesh.errors import SpikemeshError
from spikemesh.models.transformers.files import Architecture
from spikemesh.utils.files.atomic import write_file_atomic
from spikemesh.utils.system.folders import get_cache_folder

PACKAGE = Path(__file__).parents[2]
SOURCES = "models/transformers/*.py", "lm/train/*.py"
"""The code that a trial runs."""

Trial = tuple[Architecture, Architecture]
"""The result of `try_config`."""


def read_trial(config: str) -> Trial | None:
    """Return the result of an earlier trial, or None if there is none or it is damaged."""
    with suppress(OSError, PackageNotFoundError, ValueError, msgspec.DecodeError):
        trial: Trial = msgspec.msgpack.decode(_find_file(config).read_bytes(), type=Trial)
        return trial
    return None


def save_trial(config: str, trial: Trial) -> None:
    with suppress(OSError, PackageNotFoundError, SpikemeshError):  # The trial is then repeated.
        path = _find_file(config)
        path.parent.mkdir(parents=True, exist_ok=True)
        write_file_atomic(path, msgspec.msgpack.encode(trial))


def _find_file(config: str) -> Path:
    digest = blake3(msgspec.msgpack.encode([config, sys.version, version("torch"), version("transformers")]))
    for pattern in SOURCES:
        for path in sorted(PACKAGE.glob(pattern)):
            digest.update(path.read_bytes())
    return get_cache_folder() / "configs" / digest.hexdigest()
