"""Load presets and apply overrides to them.

A preset is a TOML file with the sections `[model]` (architecture), `[train]` (local training) and `[outer]` (the outer
optimizer, as in DiLoCo). Each section lists the values that differ from the defaults. The built-in presets are the
files in this folder, and describe spiking models. Users can pass the path of their own file.

An override replaces one value and is addressed by a dotted key, such as `model.d_model`.
"""

from __future__ import annotations

import difflib
import json
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from importlib.resources import files
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from spikemesh.errors import InvalidData
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.files.text import decode_text

if TYPE_CHECKING:
    from spikemesh.diloco.outer import OuterConfig
    from spikemesh.lm.family import Family
    from spikemesh.lm.train import TrainConfig
    from spikemesh.swarm.crdt import Genesis, Settings
    from spikemesh.utils.config import BaseConfig

_FILES = {Path(file.name).stem: file for file in files(__name__).iterdir() if file.name.endswith(".toml")}
PRESET_NAMES = tuple(sorted(_FILES))

DEFAULT_PRESET = "nano"
"""The preset of the demo, and of new runs unless another one is given."""

BUDGET_KEY = "train.budget_tokens"

COMMON_NAMES = {
    "lr": "learning_rate",
    "epochs": "budget_tokens",
    "num_rounds": "budget_tokens",
    "max_steps": "budget_tokens",
    "hidden_size": "d_model",
    "n_embd": "d_model",
    "intermediate_size": "d_ff",
    "block_size": "seq_len",
    "context_length": "seq_len",
    "max_grad_norm": "grad_clip",
}
"""The names that other libraries use for our keys. They only improve the error for an unknown key."""


class Preset(NamedTuple):
    """A run's model and its two other configs, one per TOML section."""

    family: Family
    train: TrainConfig
    outer: OuterConfig

    @property
    def model(self) -> Any:
        """The section `[model]`, as an instance of the family's `Config`."""
        return self.family.config


def read_preset(genesis: Genesis) -> Preset:
    """Return the model and the configs of a run. Raise as `read_family` does."""
    from spikemesh.diloco.outer import OuterConfig
    from spikemesh.lm.registry import read_family
    from spikemesh.lm.train import TrainConfig

    return Preset(read_family(genesis), TrainConfig.from_run(genesis.train), OuterConfig.from_run(genesis.outer))


def load_preset(
    preset: str | Path | None,
    overrides: Mapping[str, object] = {},
    family_class: type[Family] | None = None,
    model_files: Mapping[str, bytes] = {},
    defaults: Mapping[str, object] = {},
) -> Preset:
    """Load a preset and apply overrides to it.

    Args:
        preset: The name of a built-in preset, or the path of a TOML file. None gives the family's defaults.
        overrides: Values by dotted key, such as `{"model.d_model": 256}`.
        family_class: The model's family. None is the spiking model.
        model_files: See `Family.files`.
        defaults: Values that replace the family's defaults for this model.

    Raises:
        ValueError: The preset or a key does not exist, or a value has the wrong type or is out of bounds.
    """
    values = read_preset_values(preset)
    try:
        return build_preset({**defaults, **values, **overrides}, family_class, model_files)
    except ValueError as error:
        if preset is None or preset in _FILES:
            raise
        source = f"{preset} with the overrides" if overrides else preset
        raise ValueError(f"{source}: {error}") from error


def read_preset_values(preset: str | Path | None) -> dict[str, object]:
    """Return the values that a preset lists, by dotted key."""
    text = _read_toml(preset)
    try:
        return flatten_sections(tomllib.loads(text))
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{str(preset)!r} is not valid TOML: {error}") from error


def format_preset(preset: str | Path | None, configs: Preset) -> str:
    """Return `configs` as TOML that lists every key with its description, after the leading comment of `preset`."""
    lines = [*takewhile(lambda line: line.startswith("#"), _read_toml(preset).splitlines())]
    lines += ["", "[model]", *_format_fields(configs.model)]
    lines += ["", "[train]", *_format_fields(configs.train), "", "[outer]", *_format_fields(configs.outer)]
    return "\n".join(lines) + "\n"


def parse_overrides(assignments: Sequence[str]) -> dict[str, object]:
    """Parse `["model.d_model=256"]` into `{"model.d_model": 256}`. Values use TOML syntax, but quotes are optional."""
    overrides: dict[str, object] = {}
    for text in assignments:
        key, _, value = (part.strip() for part in text.partition("="))
        if not key or not value:
            raise ValueError(f"expected NAME=VALUE such as model.d_model=256, got {text!r}")
        if key in overrides:
            raise ValueError(f"{key} is given twice")
        overrides[key] = _parse_value(value)
    return overrides


def apply_settings(train: TrainConfig, settings: Settings) -> TrainConfig:
    """Return a copy of `train` with the admin's budget, learning rate and length of a member's round."""
    from spikemesh.lm.train.config import MAX_INNER_STEPS

    inner_steps = (settings.round_tokens or train.round_tokens) // (train.batch_size * train.seq_len)
    return train.replace(
        budget_tokens=settings.budget_tokens or train.budget_tokens,
        learning_rate=settings.learning_rate or train.learning_rate,
        inner_steps=max(1, min(inner_steps, MAX_INNER_STEPS)),
    )


def with_budget(overrides: Mapping[str, object], budget_tokens: int | None) -> Mapping[str, object]:
    """Add the budget to the overrides, unless it is None. Raise `ValueError` if the overrides already set it."""
    if budget_tokens is None:
        return overrides
    if BUDGET_KEY in overrides:
        raise ValueError(f"tokens and {BUDGET_KEY} set the same value; pass only one of them")
    return {**overrides, BUDGET_KEY: budget_tokens}


def flatten_sections(sections: Mapping[str, object]) -> dict[str, object]:
    """Convert `{"model": {"d_model": 256}}` to `{"model.d_model": 256}`. Keys outside a section stay as they are."""
    values: dict[str, object] = {}
    for name, section in sections.items():
        values |= {f"{name}.{k}": v for k, v in section.items()} if isinstance(section, dict) else {name: section}
    return values


def build_preset(
    values: Mapping[str, object], family_class: type[Family] | None = None, model_files: Mapping[str, bytes] = {}
) -> Preset:
    """Build the three configs from values by dotted key. Missing keys take the family's defaults.

    Raises:
        ValueError: A key is unknown, or a value has the wrong type or is out of bounds.
    """
    # Imported here so that commands which only need the preset names start quickly.
    from spikemesh.diloco.outer import OuterConfig
    from spikemesh.lm.family import Family
    from spikemesh.lm.registry import DEFAULT_FAMILY, find_family
    from spikemesh.lm.train import TrainConfig

    family_class = family_class or find_family(DEFAULT_FAMILY)
    values = {**Family.defaults, **family_class.defaults, **values}
    shown = DEFAULT_PRESET if family_class.name == DEFAULT_FAMILY else "defaults --model MODEL"
    classes: Mapping[str, type[BaseConfig]] = {"model": family_class.Config, "train": TrainConfig, "outer": OuterConfig}
    valid_keys = [f"{section}.{name}" for section, cls in classes.items() for name in cls.__struct_fields__]
    sections: dict[str, dict[str, object]] = {section: {} for section in classes}
    for key, value in values.items():
        if key not in valid_keys:
            raise ValueError(
                f"unknown config key {key!r}{_suggest_key(key, valid_keys)}"
                f" (`spikemesh init --show {shown}` lists all keys)"
            )
        section, _, name = key.partition(".")
        sections[section][name] = value
    try:
        family = family_class(family_class.Config.from_typed(sections["model"]), model_files)
        return Preset(family, TrainConfig.from_typed(sections["train"]), OuterConfig.from_typed(sections["outer"]))
    except InvalidData as error:
        raise ValueError(str(error)) from error


def _suggest_key(key: str, valid_keys: Sequence[str]) -> str:
    """Suggest a similar key, if any. Sections are ignored, because they would make unrelated keys look similar."""
    name = key.rpartition(".")[2]
    keys_by_name = {valid.partition(".")[2]: valid for valid in valid_keys}
    matches = difflib.get_close_matches(COMMON_NAMES.get(name, name), keys_by_name, n=1, cutoff=0.7)
    return f"; did you mean {keys_by_name[matches[0]]}?" if matches else ""


def _read_toml(preset: str | Path | None) -> str:
    if preset is None:
        return ""
    if preset in _FILES:
        return _FILES[str(preset)].read_text(encoding="utf-8")
    with os_errors("reading", Path(preset)):
        if Path(preset).is_file():
            try:
                return decode_text(Path(preset).read_bytes())
            except ValueError as error:
                raise ValueError(f"{preset}: {error}") from None
    raise ValueError(
        f"unknown preset {str(preset)!r}. "
        f"Choose one of {', '.join(PRESET_NAMES)}, or pass a TOML file like the output of "
        "`spikemesh init --show nano`.",
    )


def _parse_value(text: str) -> object:
    try:
        document = tomllib.loads(f"value = {text}")
    except (ValueError, RecursionError):
        return text
    return document["value"] if len(document) == 1 else text


def _format_fields(config: BaseConfig) -> Iterator[str]:
    """Yield one TOML line per field, with its description as a comment."""
    from spikemesh.lm.family import FamilyConfig

    for field in msgspec.structs.fields(config):
        if field.name == "merges" and isinstance(config, FamilyConfig) and config.merges:
            yield f"# merges is too long to show. It holds a tokenizer of {len(config.tokenizer):,} tokens."
            yield "# Copy it from the original file, or `init` learns a new one."
            continue
        line = f"{field.name} = {json.dumps(getattr(config, field.name))}"
        descriptions = [meta.description for meta in getattr(field.type, "__metadata__", ()) if meta.description]
        yield f"{line:<28}  # {descriptions[0]}" if descriptions else line
