"""Download a model that a user has named as `hf:OWNER/NAME` into the cache of `huggingface_hub`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from spikemesh.errors import ModelMismatch, missing_packages, require_extras

HUB_PREFIX = "hf:"
MODEL_FILES = (
    *("model.safetensors", "model*-of-*.safetensors"),
    *("*.json", "*.txt", "*.model", "*.tiktoken", "*.jinja", "*.py", "LICENSE*", "NOTICE*"),
)
"""The weights in one format, and what a merge copies with them. Many repositories have the weights in several."""


def is_hub_model(location: str | Path) -> bool:
    return str(location).startswith(HUB_PREFIX)


def fetch_model(location: str | Path, names: Sequence[str] = MODEL_FILES, commit: str | None = None) -> Path:
    """Return a folder with those of the named files that a model has. A local path is returned as it is.

    Args:
        names: Shell-style patterns.
        commit: The default is the newest one. The returned folder is named after its commit.

    Raises:
        ModelMismatch: If the model cannot be downloaded.
    """
    if not is_hub_model(location):
        return Path(location)
    if "huggingface_hub" in missing_packages("text"):
        require_extras("text", what="a model on the Hugging Face Hub")
    from huggingface_hub import snapshot_download

    repo = Path(location).as_posix().removeprefix(HUB_PREFIX)  # On Windows, a `Path` has a backslash.
    try:
        return Path(snapshot_download(repo, revision=commit, allow_patterns=list(names)))
    except Exception as error:  # The library passes on the errors of its HTTP client.
        hint = "Check its name and your connection. A gated model needs a login (HF_TOKEN or hf auth login)."
        reason = " ".join(f"{type(error).__name__}: {error}".split())
        raise ModelMismatch(f"cannot download {HUB_PREFIX}{repo}: {reason:.300}", hint=hint) from error
