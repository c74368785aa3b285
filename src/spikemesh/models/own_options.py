"""Choose the tokenizer and the defaults of a new run of a user's own family."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from spikemesh.errors import InvalidData, ModelMismatch
from spikemesh.lm.create import lacks_tokenizer
from spikemesh.lm.family import MAX_LOGITS, Family, load_foreign_tokenizer
from spikemesh.lm.presets import BUDGET_KEY, Preset, flatten_sections, load_preset, read_preset_values
from spikemesh.lm.registry import MAX_FILES_BYTES, explain_errors
from spikemesh.lm.tokenizer import BYTE_VOCAB_SIZE
from spikemesh.lm.tokenizer.files import CHAT_TEMPLATE, TOKENIZER, TOKENIZER_CONFIG, TokenizerSettings, read_settings
from spikemesh.notices import Code, Notice
from spikemesh.utils.files.os_errors import os_errors

TOKENS_PER_PARAMETER = 20
"""The budget that makes the best use of a given amount of computation (Hoffmann et al. 2022)."""
VOCABULARY_KEY = "model.vocab_size"
RATE_KEY = "train.learning_rate"


def load_own_preset(
    family_class: type[Family],
    preset: str | Path | None,
    overrides: Mapping[str, object],
    *,
    tokenizer: Path | None,
    checkpoint: Path | None,
    on_notice: Callable[[Notice], None],
) -> Preset:
    """Return the model and its configs. `on_notice` receives a warning about each default that may well be wrong.

    Args:
        tokenizer: A `tokenizer.json`, or its folder.
        checkpoint: The weights that the run starts from. If they are an export, its options and its tokenizer apply.
    """
    has_own_tokenizer = family_class.tokenizer is not Family.tokenizer
    if has_own_tokenizer and tokenizer is not None:
        raise ValueError(f"the family {family_class.name} defines its own tokenizer, so --tokenizer has no effect")
    defaults: dict[str, object] = {}
    if checkpoint is not None:
        folder = checkpoint if checkpoint.is_dir() else checkpoint.parent
        defaults = _read_exported_options(folder, family_class)
        if defaults and tokenizer is None and lacks_tokenizer(load_preset(None, defaults, family_class).family):
            tokenizer = folder
    users_keys = {*defaults, *read_preset_values(preset), *overrides}
    familys_keys = set() if family_class.defaults is Family.defaults else set(family_class.defaults)
    chosen_keys = users_keys | familys_keys

    files = {}
    if tokenizer is not None:
        files = read_tokenizer_files(tokenizer)
        defaults.pop("model.merges", None)
        if VOCABULARY_KEY not in users_keys:
            defaults[VOCABULARY_KEY] = len(load_foreign_tokenizer(files, MAX_LOGITS))
    family, train, outer = load_preset(preset, overrides, family_class, files, defaults)

    reads_bytes = not has_own_tokenizer and not files and family.vocab_size == BYTE_VOCAB_SIZE
    reads_bytes_by_default = reads_bytes and VOCABULARY_KEY not in chosen_keys
    if checkpoint is not None and (reads_bytes_by_default or lacks_tokenizer(family)):
        raise ModelMismatch(
            f"the weights of {checkpoint} are of no use without the tokenizer that they were trained with.",
            hint=f"Pass its tokenizer.json (--tokenizer), or for bytes --set {VOCABULARY_KEY}={BYTE_VOCAB_SIZE}.",
        )
    if reads_bytes_by_default:
        text = "warning: the model has no tokenizer, so it reads bytes and needs several times as many steps for a text"
        hint = f"Pass a tokenizer.json (--tokenizer), or let `init` learn one (--set {VOCABULARY_KEY}=4096)."
        on_notice(Notice.warning(Code.DEFAULT_USED, text, hint=hint, key=VOCABULARY_KEY))
    if checkpoint is not None and RATE_KEY not in chosen_keys:
        text = f"warning: the default learning rate, {train.learning_rate:g}, suits small models with new weights"
        hint = f"It can damage trained weights, so pass the rate that they last had (--set {RATE_KEY}=RATE)."
        on_notice(Notice.warning(Code.DEFAULT_USED, text, hint=hint, key=RATE_KEY))
    if BUDGET_KEY not in chosen_keys:
        with explain_errors(family.name):
            budget_tokens = TOKENS_PER_PARAMETER * family.num_parameters
        train = train.replace(budget_tokens=max(train.budget_tokens, budget_tokens))
    return Preset(family, train, outer)


def _read_exported_options(folder: Path, family_class: type[Family]) -> dict[str, object]:
    """Return the options that `Family.export` has saved. Another program's `config.json` gives none."""
    try:
        values = msgspec.json.decode((folder / "config.json").read_bytes(), type=dict[str, Any])
    except (OSError, ValueError, msgspec.DecodeError):
        return {}
    is_export = values.keys() <= set(family_class.Config.__struct_fields__)
    return flatten_sections({"model": values}) if is_export else {}


class _AddedToken(msgspec.Struct):
    content: str
    special: bool = False


class _AddedTokens(msgspec.Struct):
    added_tokens: list[_AddedToken] = []


def read_tokenizer_files(path: Path) -> dict[str, bytes]:
    """Return the `Family.files` for a `tokenizer.json` or its folder, with its marks and its chat template."""
    if path.is_dir():
        path = path / TOKENIZER
    paths = {TOKENIZER: path}
    paths |= {name: path.with_name(name) for name in (TOKENIZER_CONFIG, CHAT_TEMPLATE) if path.with_name(name).exists()}
    with os_errors("reading", path):
        if sum(file.stat().st_size for file in paths.values()) > MAX_FILES_BYTES:
            raise InvalidData(f"the tokenizer {path} has more than {MAX_FILES_BYTES:,} bytes.")
        files = {name: file.read_bytes() for name, file in paths.items()}
    try:
        added_tokens = msgspec.json.decode(files[TOKENIZER], type=_AddedTokens).added_tokens
    except (ValueError, RecursionError, msgspec.DecodeError) as error:
        hint = "Save the tokenizer with `Tokenizer.save` of tokenizers, or with `save_pretrained` of transformers."
        raise InvalidData(f"{path} is not a tokenizer.json ({error!s:.200}).", hint=hint) from error

    settings = read_settings(files, TOKENIZER_CONFIG, dict[str, Any])
    # Some versions of transformers save the template among the settings, or use this name for a list of tokens.
    if isinstance(settings.get("chat_template"), str):
        files.setdefault(CHAT_TEMPLATE, settings["chat_template"].encode())
    if isinstance(settings.get("extra_special_tokens"), list):
        settings["additional_special_tokens"] = settings.pop("extra_special_tokens")
    kept = {name: _unwrap_tokens(settings.get(name)) for name in TokenizerSettings.__struct_fields__}
    kept["eos_token"] = kept["eos_token"] or _find_only_special_token(added_tokens, path)
    files[TOKENIZER_CONFIG] = msgspec.json.encode({name: value for name, value in kept.items() if value is not None})
    return files


def _unwrap_tokens(value: object) -> object:
    """Replace each token that transformers has saved as an object by its text."""
    if isinstance(value, list):
        return [_unwrap_tokens(each) for each in value]
    return value.get("content", value) if isinstance(value, dict) else value


def _find_only_special_token(added_tokens: list[_AddedToken], path: Path) -> str:
    """A `tokenizer.json` does not say which token ends a text, and a wrong guess would teach a model not to stop."""
    special = [token.content for token in added_tokens if token.special]
    if len(special) != 1:
        raise ModelMismatch(
            f"{path} does not say which token ends a text. Its special tokens begin with {special[:8]!r:.300}.",
            hint=f'Name that token in a file {TOKENIZER_CONFIG} beside it: {{"eos_token": "TOKEN"}}',
        )
    return special[0]
