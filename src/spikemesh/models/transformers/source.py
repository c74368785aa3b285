"""Read the model that a user has named: `hf:OWNER/NAME`, or a folder. A run's nodes never contact the Hub for it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec

from spikemesh.errors import InvalidData, ModelMismatch, require_extras
from spikemesh.lm.presets import Preset, load_preset
from spikemesh.lm.registry import MAX_FILES_BYTES, NAME_PATTERN
from spikemesh.lm.tokenizer.files import CHAT_TEMPLATE, TOKENIZER, TOKENIZER_CONFIG, read_settings
from spikemesh.lm.train.config import TrainConfig
from spikemesh.models.transformers.family import TRIALS, TRIALS_LOCK, TransformersFamily
from spikemesh.models.transformers.files import (
    CONFIG,
    FILE_NAMES,
    GENERATION_CONFIG,
    MAX_DROPPED,
    MAX_NAME_CHARS,
    PROVENANCE,
    Provenance,
    read_generation_config,
)
from spikemesh.models.transformers.progress import hide_progress_bars
from spikemesh.utils.files.hub_models import HUB_PREFIX, fetch_model
from spikemesh.utils.files.os_errors import os_errors

WEIGHTS = "model.safetensors"
WEIGHTS_INDEX = "model.safetensors.index.json"
ADAPTER_CONFIG = "adapter_config.json"
SPECIAL_TOKENS_MAP = "special_tokens_map.json"
MODEL_CARD = "README.md"
SOURCE_FILES = [*(name for name in FILE_NAMES if name != PROVENANCE), SPECIAL_TOKENS_MAP, ADAPTER_CONFIG, MODEL_CARD]

LICENSE = re.compile(rb"""\A---\s.*?^license: *["']?([\w.+-]{1,100})""", re.DOTALL | re.MULTILINE)
CONVERTED_KEYS = frozenset(
    {
        *("tokenizer_class", "backend", "is_local", "local_files_only", "errors", "vocab_size", "chat_template"),
        *("added_tokens_decoder", "add_bos_token", "add_eos_token", "add_prefix_space", "legacy", "trim_offsets"),
        *("model_specific_special_tokens", "use_default_system_prompt"),
    }
)
"""The settings of a tokenizer that have no effect, or whose effect is part of the files that a run stores."""

SMALL_MODEL_RATE = 5e-5
SMALL_MODEL_WIDTH = 1024
"""The learning rate for pretrained weights. Beyond this width, it falls in proportion."""
MIN_STEPS = 2048
MIN_ROUNDS = 128
"""The default batch and round divide the budget into at least this many steps and rounds, of all workers together."""
MIN_ROUND_STEPS = 8


class _WeightsIndex(msgspec.Struct):
    weight_map: dict[str, str]


def is_transformers_model(location: str) -> bool:
    if NAME_PATTERN.fullmatch(location):  # An installed family may have the same name as the folder with its source.
        return Path(location, CONFIG).is_file() or Path(location, ADAPTER_CONFIG).is_file()
    return location.startswith(HUB_PREFIX) or Path(location).is_dir()


def load_model_preset(location: str, preset: str | Path | None, overrides: Mapping[str, object]) -> Preset:
    """Return the model at `location`, with defaults that suit it. Its weights are downloaded on first use."""
    require_extras("train", "hf", what="a model of Hugging Face transformers")
    with hide_progress_bars():  # Only the download of the weights takes long enough for one.
        folder = fetch_model(location, SOURCE_FILES)
    files = _read_files(folder, SOURCE_FILES)
    if ADAPTER_CONFIG in files:
        hint = "Train it with `spikemesh.attach`, or merge it into its base model first."
        raise ModelMismatch(f"{location} is an adapter, such as LoRA, and not a whole model.", hint=hint)
    for name in (CONFIG, TOKENIZER):
        if name not in files:
            hint = "Save the model and its tokenizer with `save_pretrained`. To continue a run, use --from."
            raise ModelMismatch(f"{location} has no {name}.", hint=hint)
    files = _convert_files(files, repo=location.removeprefix(HUB_PREFIX) if location.startswith(HUB_PREFIX) else "")

    family, train, _ = load_preset(preset, overrides, TransformersFamily, files)
    assert isinstance(family, TransformersFamily)
    defaults = choose_defaults(family, train)
    _, train, outer = load_preset(preset, overrides, TransformersFamily, files, defaults=defaults)
    family.check_seq_len(train.seq_len)
    family.fetch_weights = partial(_fetch_weights, location, folder.name)  # The Hub's cache names it by its commit.
    return Preset(family, train, outer)


def choose_defaults(family: TransformersFamily, train: TrainConfig) -> dict[str, object]:
    """Return the training options that depend on the model. A preset or an override may replace them."""
    model = family.architecture
    seq_len = min(train.seq_len, model.context_length or train.seq_len)
    defaults: dict[str, object] = {"train.seq_len": seq_len}
    if family.config.pretrained:
        # A small budget needs small batches and short rounds, or each of several workers would take only a few steps.
        batch_size = max(1, min(train.budget_tokens // (MIN_STEPS * seq_len), train.batch_size))
        num_steps = train.budget_tokens // (batch_size * seq_len)
        defaults["train.batch_size"] = batch_size
        defaults["train.inner_steps"] = max(MIN_ROUND_STEPS, min(num_steps // MIN_ROUNDS, train.inner_steps))
        defaults["train.learning_rate"] = SMALL_MODEL_RATE * min(1, SMALL_MODEL_WIDTH / model.width)
    else:
        defaults["train.learning_rate"] = min(0.002, 0.5 / model.width)  # GPT-2 has 768 channels, and used 0.0006.
        defaults["train.warmup_steps"] = 100
        defaults["train.batch_size"] = 16
        defaults["train.budget_tokens"] = 20 * family.num_parameters  # Hoffmann et al. 2022
    return defaults


def _read_files(folder: Path, names: list[str]) -> dict[str, bytes]:
    with os_errors("reading", folder):
        paths = [folder / name for name in names if (folder / name).is_file()]
        if sum(path.stat().st_size for path in paths) > MAX_FILES_BYTES:
            raise InvalidData(f"the model's config and tokenizer have more than {MAX_FILES_BYTES:,} bytes.")
        return {path.name: path.read_bytes() for path in paths}


def _convert_files(source: dict[str, bytes], repo: str) -> dict[str, bytes]:
    """Return the files for the genesis. The library sees only filtered copies of the settings."""
    filtered = {name: source[name] for name in (TOKENIZER, CHAT_TEMPLATE) if name in source}
    for name in source.keys() & {CONFIG, TOKENIZER_CONFIG, SPECIAL_TOKENS_MAP}:
        filtered[name] = json.dumps(read_settings(source, name, dict[str, Any])).encode()
    with TemporaryDirectory() as folder, TRIALS_LOCK:
        for name, data in filtered.items():
            Path(folder, name).write_bytes(data)
        files: dict[str, bytes] = TRIALS.call("config or tokenizer", "convert_tokenizer", folder)
    files[CONFIG] = filtered[CONFIG]
    if GENERATION_CONFIG in source:
        files[GENERATION_CONFIG] = json.dumps(read_generation_config(source)).encode()

    found = LICENSE.match(source.get(MODEL_CARD, b""))
    license_name = found[1].decode() if found else ""
    dropped = [name[:MAX_NAME_CHARS] for name in _iter_dropped_settings(source, files)]
    files[PROVENANCE] = msgspec.json.encode(Provenance(repo, license_name, tuple(dropped[:MAX_DROPPED])))
    return files


def _iter_dropped_settings(source: Mapping[str, bytes], kept: Mapping[str, bytes]) -> Iterator[str]:
    for name in (CONFIG, GENERATION_CONFIG, TOKENIZER_CONFIG):
        kept_keys = json.loads(kept.get(name, b"{}")).keys() | (CONVERTED_KEYS if name == TOKENIZER_CONFIG else set())
        for key, value in json.loads(source.get(name, b"{}")).items():
            if key not in kept_keys and value is not None and not key.startswith("_"):
                yield f"{key} in {name}"
            elif key == "chat_template" and isinstance(value, list):
                yield f"all but the default {key} in {name}"


def _fetch_weights(location: str, commit: str) -> list[Path]:
    folder = fetch_model(location, [WEIGHTS, WEIGHTS_INDEX], commit)
    if (folder / WEIGHTS).is_file():
        return [folder / WEIGHTS]
    index = _read_files(folder, [WEIGHTS_INDEX])
    if not index:
        hint = "Convert its weights, or start from random ones (--set model.pretrained=false)."
        raise ModelMismatch(f"{location} has no {WEIGHTS}, and other formats can contain code.", hint=hint)
    names = sorted(set(read_settings(index, WEIGHTS_INDEX, _WeightsIndex).weight_map.values()))
    if not names or not all(re.fullmatch(r"[\w.-]+\.safetensors", name) for name in names):
        raise InvalidData(f"the model's {WEIGHTS_INDEX} must name safetensors files in its own folder.")
    fetch_model(location, names, commit)
    return [folder / name for name in names]
