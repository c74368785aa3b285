"""Read merge recipes, and convert them to and from TOML.

A *recipe* describes a merge completely: its options, the checkpoints that were merged (`sources`), and the model that
they were fine-tuned from (`base`). A recipe file never contains a local path, so it is safe to publish. It identifies
each checkpoint by the hash of the checkpoint's tensors (`content_hash`). The `name` keys are only for human readers:

    format = 1
    method = "active-mean"
    dtype = "keep"
    exclude = ["*.mem"]

    [[sources]]
    name = "volunteer-a.safetensors"
    content_hash = "9f86d081884c7d65…"
    weight = "7"

    [base]
    name = "base.safetensors"
    content_hash = "…"

The recipe of a merge of LoRA adapters has `[[adapters]]` tables instead of `[[sources]]`. Each of these tables also has
a `config_hash`, which identifies the adapter's config. If the recipe has `[base]`, the adapters are merged into that
model. If it has no `[base]`, the adapters are combined into one adapter.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
import tomli_w

from spikemesh.checkpoint.lora.recipe import AdapterRecipe, StackRecipe, read_adapter_recipe, read_stack_recipe
from spikemesh.checkpoint.recipe import (
    ADAPTERS_KEY,
    DEFAULT_RECIPE,
    FORMAT,
    METADATA_KEY,
    OPTION_FIELDS,
    STACK_KEY,
    MergeRecipe,
    read_recipe,
)
from spikemesh.errors import CheckpointError, InvalidData
from spikemesh.files.os_errors import os_errors

AnyRecipe = MergeRecipe | AdapterRecipe | StackRecipe

MAX_BYTES = 16 << 20
ALLOWED_KEYS = {
    METADATA_KEY: {"format", "method", "dtype", "sources", "base", "mask", *OPTION_FIELDS},
    ADAPTERS_KEY: {"format", "dtype", "adapters", "base"},
    STACK_KEY: {"format", "adapters"},
}
"""The allowed top-level TOML keys for each kind of recipe.

Each kind is named by the metadata key under which a merged checkpoint stores that kind of recipe.
"""


def read_any_recipe(metadata: Mapping[str, str], *, path: Path) -> AnyRecipe | None:
    """Return the recipe in a checkpoint's metadata, or None if there is none. Raise `InvalidData` if it is corrupt."""
    recipe = read_recipe(metadata, path=path) or read_adapter_recipe(metadata, path=path)
    return recipe or read_stack_recipe(metadata, path=path)


def to_toml(recipe: AnyRecipe, names: Mapping[str, str]) -> str:
    """Format a recipe as TOML. `names` maps content hashes to readable file names."""

    def describe(content_hash: str) -> dict[str, str]:
        # File names need not be valid Unicode, but TOML must be.
        name = {"name": names[content_hash].encode(errors="replace").decode()} if content_hash in names else {}
        return {**name, "content_hash": content_hash}

    document = msgspec.json.decode(recipe.to_metadata())
    table = "sources" if isinstance(recipe, MergeRecipe) else "adapters"
    document[table] = [describe(entry["content_hash"]) | entry for entry in document[table]]
    for key in ("base", "mask"):
        if content_hash := document.pop(key, None):
            document[key] = describe(content_hash)
    return tomli_w.dumps(document)


def read_recipe_file(path: Path) -> AnyRecipe:
    """Read a recipe from a TOML file.

    Raises:
        CheckpointError: If the file does not exist.
        InvalidData: If it is not a valid recipe.
    """
    advice = "Create a recipe file with `spikemesh inspect --recipe`."
    with os_errors("reading", path):
        if not path.is_file():
            raise CheckpointError(f"{path} does not exist or is not a file. {advice}")
        data = path.read_bytes() if path.stat().st_size <= MAX_BYTES else b""
    try:
        metadata = _to_metadata(tomllib.loads(data.decode()))
    except (ValueError, TypeError, AttributeError, KeyError, RecursionError) as error:
        reason = f"{error!s:.200} is missing" if isinstance(error, KeyError) else f"{error!s:.200}"
        raise InvalidData(f"{path} is not a valid merge recipe: {reason}. {advice}") from error
    recipe = read_any_recipe(metadata, path=path)
    assert recipe is not None, "the metadata has a recipe key"
    return recipe


def _to_metadata(document: dict[str, Any]) -> dict[str, str]:
    """Convert a parsed recipe file into the metadata entry that a merged checkpoint would have."""
    key, table, hash_fields = METADATA_KEY, "sources", ["content_hash"]
    if "adapters" in document:
        key = ADAPTERS_KEY if "base" in document else STACK_KEY
        table, hash_fields = "adapters", ["content_hash", "config_hash"]
    if unknown := sorted(document.keys() - ALLOWED_KEYS[key]):
        raise ValueError(f"unknown key {unknown[0]!r}")
    if key == METADATA_KEY and not document.get(table):
        raise ValueError("it has no [[sources]] tables")
    fields = {"format": FORMAT, "method": DEFAULT_RECIPE.method, "dtype": DEFAULT_RECIPE.dtype, **document}
    fields[table] = [
        {name: entry[name] for name in hash_fields} | {"weight": str(entry.get("weight", "1"))}
        for entry in document[table]
    ]
    fields |= {name: document[name]["content_hash"] for name in ("base", "mask") if name in document}
    return {key: msgspec.json.encode(fields).decode()}
