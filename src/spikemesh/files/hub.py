"""Models that were downloaded from the Hugging Face hub, by the names that they have there."""

from __future__ import annotations

import os
import re
from pathlib import Path

from spikemesh.files.os_errors import os_errors

NAME = re.compile(r"[\w.-]+/[\w.-]+", re.ASCII)
COMMIT = re.compile(r"[0-9a-f]{40}")
SNAPSHOT = re.compile(
    r"(?:(?:[\w.~][\w.~+-]{0,254})?(?:/[^/\s]{1,255}){0,64}/)?"
    r"models--([^/\s]{1,96}?)--([^/\s]{1,96})/snapshots/[0-9a-f]{40}"
)
"""Where their tools put a model, in the midst of any text: bounded, as that may be a stranger's and long."""


def located(path: Path) -> Path:
    """`path` itself or, where nothing is there and it is the name of a model of the hub, what was last downloaded."""
    with os_errors("opening", path):
        if path.exists() or not is_name(path):
            return path
        model = _cache() / f"models--{str(path).replace('/', '--')}"
        said = model / "refs" / "main"
        commit = said.read_text(errors="replace").strip() if said.is_file() else ""
        snapshot = model / "snapshots" / commit
        return snapshot if COMMIT.fullmatch(commit) and snapshot.is_dir() else path


def is_name(path: Path) -> bool:
    """Whether a model of the hub may be called so."""
    return NAME.fullmatch(str(path)) is not None and ".." not in path.parts


def by_name(text: str) -> str:
    """The text with the names of models of the hub in place of the folders that they were put into."""
    return SNAPSHOT.sub(r"\1/\2", text) if "models--" in text else text


def _cache() -> Path:
    """Where the hub's own tools put them."""
    said = next(filter(None, map(os.environ.get, ("HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE"))), None)
    home = os.environ.get("HF_HOME") or Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache") / "huggingface"
    cache = Path(said) if said is not None else Path(home) / "hub"
    try:
        return cache.expanduser()
    except RuntimeError:  # a user without a home, as in some containers
        return cache
