"""Named models with their training recipes, and how single settings of them are changed.

A preset is a TOML file, one of those here or anybody's: [model] and [recipe], each with what differs from the defaults.
"""

from __future__ import annotations

import difflib
import json
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from importlib.resources import files
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING

from spikemesh.errors import InvalidData
from spikemesh.files.os_errors import os_errors

if TYPE_CHECKING:
    from spikemesh.models import ModelConfig
    from spikemesh.models.base_config import BaseConfig
    from spikemesh.train import TrainConfig

_FILES = {Path(file.name).stem: file for file in files(__name__).iterdir() if file.name.endswith(".toml")}
PRESET_NAMES = tuple(sorted(_FILES))

DEFAULT_PRESET = "nano"
"""What a run trains unless told otherwise, the demo among them."""

ROUNDS = "train.num_rounds"
FAMILY = "model.family"


def find_preset(preset: str | Path, settings: Mapping[str, object] = {}) -> tuple[ModelConfig, TrainConfig]:
    """The preset of that name, or in that file, with `settings` in the place of its own, such as {"model.d_model": 256}.

    `ValueError` for a name that there is not, a wrong type or a value out of bounds.
    """
    return read_settings({**_settings_of(_read(preset), preset), **settings})


def show_preset(preset: str | Path, settings: Mapping[str, object] = {}) -> str:
    """The same as a TOML file with every setting, and what it is; the comment at its top stays."""
    comment = takewhile(lambda line: line.startswith("#"), _read(preset).splitlines())
    model, recipe = find_preset(preset, settings)
    family = f"family = {json.dumps(model.family)}"
    return "\n".join([*comment, "", "[model]", family, *_lines(model), "", "[recipe]", *_lines(recipe)]) + "\n"


def parse_settings(given: Sequence[str]) -> dict[str, object]:
    """["model.d_model=256"] as {"model.d_model": 256}. Values are those of TOML; text needs no quotes."""
    settings: dict[str, object] = {}
    for text in given:
        name, _, value = (part.strip() for part in text.partition("="))
        if not name or not value:
            raise ValueError(f"expected NAME=VALUE such as model.d_model=256, got {text!r}")
        if name in settings:
            raise ValueError(f"{name} is given twice")
        settings[name] = _parse_value(value)
    return settings


def with_rounds(settings: Mapping[str, object], rounds: int | None) -> Mapping[str, object]:
    """`rounds` is the short way to say recipe.num_rounds. `ValueError` if both are said."""
    if rounds is None:
        return settings
    if ROUNDS in settings:
        raise ValueError(f"rounds and {ROUNDS} are the same setting; give one of them")
    return {**settings, ROUNDS: rounds}


def _read(preset: str | Path) -> str:
    if preset in _FILES:
        return _FILES[str(preset)].read_text(encoding="utf-8")
    with os_errors("reading", Path(preset)):
        if Path(preset).is_file():
            return Path(preset).read_text(encoding="utf-8", errors="replace")
    names = ", ".join(PRESET_NAMES)
    raise ValueError(f"expected {names} or a TOML file as `spikemesh init --show nano` prints, got {str(preset)!r}")


def _settings_of(text: str, preset: str | Path) -> dict[str, object]:
    """By full names; what stands in no table keeps its own, which no setting has."""
    try:
        said = tomllib.loads(text)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{str(preset)!r} is no TOML file: {error}") from error
    settings: dict[str, object] = {}
    for name, value in said.items():
        settings |= {f"{name}.{key}": one for key, one in value.items()} if isinstance(value, dict) else {name: value}
    return settings


def _parse_value(text: str) -> object:
    try:
        said = tomllib.loads(f"value = {text}")
    except (ValueError, RecursionError):
        return text
    return said["value"] if len(said) == 1 else text


def read_settings(settings: Mapping[str, object]) -> tuple[ModelConfig, TrainConfig]:
    """By full names; what is not among them has its default. `ValueError` as above."""
    from spikemesh.models import FAMILIES
    from spikemesh.models.registry import UNNAMED
    from spikemesh.train import TrainConfig  # loads torch, so a preset that there is not is refused before

    family = settings.get(FAMILY, UNNAMED)
    if family not in FAMILIES:
        raise ValueError(f"expected {FAMILY} to be {' or '.join(FAMILIES)}, got {family!r}")
    kinds: Mapping[str, type[BaseConfig]] = {"model": FAMILIES[str(family)], "recipe": TrainConfig}
    known = [FAMILY, *(f"{table}.{name}" for table, kind in kinds.items() for name in kind().to_dict())]
    tables: dict[str, dict[str, object]] = {"model": {}, "recipe": {}}
    for name, value in settings.items():
        if name not in known:
            near = difflib.get_close_matches(name, known, n=1)
            guess = f"did you mean {near[0]}? " if near else ""
            raise ValueError(f"there is no setting {name!r}; {guess}`spikemesh init --show nano` prints all")
        table, _, key = name.partition(".")
        if name != FAMILY:
            tables[table][key] = value
    try:
        return FAMILIES[str(family)].from_dict(tables["model"]), TrainConfig.from_dict(tables["recipe"])
    except InvalidData as error:
        raise ValueError(str(error)) from error


def _lines(settings: BaseConfig) -> Iterator[str]:
    words = settings.words()
    for key, value in settings.to_dict().items():
        line = f"{key} = {json.dumps(value)}"
        yield f"{line:<28}  # {words[key]}" if key in words else line
