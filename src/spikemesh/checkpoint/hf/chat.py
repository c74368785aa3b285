"""Read a model folder's chat template and stop tokens. A merge that lost them would ignore turns, or never stop."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any

from spikemesh.checkpoint.hf import model_config
from spikemesh.checkpoint.hf.auxiliary_files import AuxFolder, decode_file

GENERATION_CONFIG = "generation_config.json"
STOP_KEY = "eos_token_id"


def read_chat_template(folder: AuxFolder) -> str:
    """Return the default chat template, from any of the places in which transformers has saved it, or ""."""
    template: Any = _read_json(folder, "tokenizer_config.json").get("chat_template")
    template = _read_json(folder, "chat_template.json").get("chat_template", template)
    if isinstance(template, list):
        named = [entry for entry in template if isinstance(entry, dict) and entry.get("name") == "default"]
        template = named[0].get("template") if named else json.dumps(template)
    if file := folder.files.get("chat_template.jinja"):
        template = decode_file(file.path, file.read())
    return template.replace("\r\n", "\n").strip() if isinstance(template, str) else ""


def add_stop_tokens(
    folder: AuxFolder, others: Iterable[AuxFolder]
) -> tuple[bytes, tuple[model_config.ConfigChange, ...]]:
    """Return the generation config of `folder` with the stop tokens of the `others`, and the change, if it is one."""
    settings = _read_generation_settings(folder)
    own = _list_stop_tokens(settings)
    further = {token for other in others for token in _list_stop_tokens(_read_generation_settings(other))} - set(own)
    if not further:
        return b"", ()
    tokens = [*own, *sorted(further)]
    change = model_config.ConfigChange(STOP_KEY, json.dumps(settings.get(STOP_KEY)), json.dumps(tokens))
    # With this mark, transformers may derive the settings from config.json again.
    settings.pop("_from_model_config", None)
    return json.dumps(settings | {STOP_KEY: tokens}, indent=2).encode() + b"\n", (change,)


def _read_generation_settings(folder: AuxFolder) -> dict[str, Any]:
    if GENERATION_CONFIG in folder.files:
        return _read_json(folder, GENERATION_CONFIG)
    config = _read_json(folder, model_config.NAME)
    return {key: value for key, value in config.items() if key.endswith("_token_id")}


def _list_stop_tokens(settings: dict[str, Any]) -> list[int]:
    tokens = settings.get(STOP_KEY)
    return [token for token in (tokens if isinstance(tokens, list) else [tokens]) if isinstance(token, int)]


def _read_json(folder: AuxFolder, name: str) -> dict[str, Any]:
    values: dict[str, Any] = json.loads(model_config.read_config(folder.files, name) or b"{}")
    return values
