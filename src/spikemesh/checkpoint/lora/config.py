"""Parse PEFT's `adapter_config.json`, and reject the LoRA variants that cannot be merged exactly.

Plain LoRA adds `scale * B @ A` to a weight matrix of the base model, where A and B are matrices of rank r.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

import msgspec

from spikemesh.errors import CheckpointError, InvalidData
from spikemesh.files.os_errors import os_errors

Value = TypeVar("Value")

CONFIG_NAME = "adapter_config.json"
MAX_CONFIG_BYTES = 1 << 20
MAX_PATTERN_LENGTH = 200

SUPPORTED_INITS = (True, False, "gaussian", "eva", "orthogonal")
"""The values of `init_lora_weights` that leave the base model unchanged.

Other initializations, such as PiSSA, modify the base before training. Such adapters do not fit the original base.
"""
UNSUPPORTED: Mapping[str, str] = {
    "use_dora": "DoRA, which divides by the norm of every row",
    "use_qalora": "QALoRA, which pools its inputs",
    "use_bdlora": "block-diagonal LoRA",
    "lora_bias": "LoRA with its own bias",
    "layer_replication": "replicated layers, which the base does not have",
    "trainable_token_indices": "individually trained token embeddings",
    "target_parameters": "LoRA on parameters instead of modules",
    "alora_invocation_tokens": "activated LoRA, which is switched on by tokens",
    "arrow_config": "Arrow, which chooses adapters by token",
    "monteclora_config": "LoRA with sampled weights",
    "kasa_config": "KaSA, which has its own singular values",
}
"""Config fields that must not be set, each with a description for the error message."""


class _RawConfig(msgspec.Struct):
    peft_type: str = "LORA"
    r: int = 8
    lora_alpha: float = 8
    use_rslora: bool = False
    fan_in_fan_out: bool = False
    bias: str = "none"
    init_lora_weights: bool | str | None = True
    rank_pattern: dict[str, int] | None = None
    alpha_pattern: dict[str, float] | None = None
    modules_to_save: list[str] | None = None
    ensure_weight_tying: bool = False


@dataclass(frozen=True, kw_only=True)
class AdapterConfig:
    """The parts of a PEFT config that affect a merge."""

    rank: int
    alpha: float
    use_rslora: bool
    fan_in_fan_out: bool
    """Whether the base model stores square weight matrices as [in, out] rather than [out, in].

    The flag is not needed for non-square matrices, because their shape reveals the layout.
    """
    ranks: Mapping[str, int] = field(default_factory=dict)
    """PEFT's `rank_pattern`: overrides of `rank`, by module name pattern."""
    alphas: Mapping[str, float] = field(default_factory=dict)
    """PEFT's `alpha_pattern`: overrides of `alpha`, by module name pattern."""
    modules_to_save: tuple[str, ...] = ()
    """Name suffixes of the modules that the adapter stores in full, instead of as LoRA matrices."""
    ensure_weight_tying: bool = False
    """Whether a change to an embedding also applies to the output head that is tied to it."""

    def get_rank(self, module: str) -> int:
        return _match_pattern(self.ranks, module, self.rank)

    def get_scale(self, module: str) -> float:
        """Return the multiplier of B @ A in float64, as PEFT does: alpha / r, or alpha / sqrt(r) for rsLoRA."""
        rank, alpha = self.get_rank(module), _match_pattern(self.alphas, module, self.alpha)
        return alpha / math.sqrt(rank) if self.use_rslora else alpha / rank


def _match_pattern(patterns: Mapping[str, Value], module: str, default: Value) -> Value:
    """Return the value of the first pattern that matches the module name, or else `default`.

    As in PEFT, a pattern must match the whole name or the name's last components, such as `q_proj` in `attn.q_proj`.
    """
    return next((v for p, v in patterns.items() if re.match(rf"(.*\.)?({p})$", module)), default)


def read_config(folder: Path) -> tuple[AdapterConfig, bytes]:
    """Read the config in an adapter's folder. Return it in parsed form and as bytes."""
    path = folder / CONFIG_NAME
    with os_errors("reading", path):
        text = path.read_bytes() if path.stat().st_size <= MAX_CONFIG_BYTES else b""
    return parse_config(text, path), text


def parse_config(text: bytes, path: Path) -> AdapterConfig:
    """Parse the contents of `adapter_config.json`.

    Raises:
        InvalidData: If the config is malformed.
        CheckpointError: If it describes an adapter that cannot be merged exactly.
    """
    try:
        fields = msgspec.json.decode(text, type=dict[str, object])
        raw = msgspec.convert(fields, _RawConfig)
    except (msgspec.DecodeError, msgspec.ValidationError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidData(f"{path} is not a valid adapter config ({error!s:.200}).") from error
    _require_supported(raw, fields, path)
    patterns = [*(raw.rank_pattern or {}), *(raw.alpha_pattern or {})]
    ranks = [raw.r, *(raw.rank_pattern or {}).values()]
    alphas = [raw.lora_alpha, *(raw.alpha_pattern or {}).values()]
    if not all(map(_is_safe_pattern, patterns)):
        raise InvalidData(
            f"{path}: expected rank_pattern and alpha_pattern to contain names or short regular expressions."
        )
    if not all(0 < rank <= 1 << 20 for rank in ranks) or not all(map(math.isfinite, alphas)):
        raise InvalidData(f"{path}: expected ranks above 0 and finite alphas.")
    return AdapterConfig(
        rank=raw.r,
        alpha=raw.lora_alpha,
        use_rslora=raw.use_rslora,
        fan_in_fan_out=raw.fan_in_fan_out,
        ranks=raw.rank_pattern or {},
        alphas=raw.alpha_pattern or {},
        modules_to_save=tuple(raw.modules_to_save or ()),
        ensure_weight_tying=raw.ensure_weight_tying,
    )


def _require_supported(raw: _RawConfig, fields: Mapping[str, object], path: Path) -> None:
    feature = next((text for name, text in UNSUPPORTED.items() if fields.get(name)), None)
    if raw.peft_type != "LORA":
        feature = f"the adapter type {raw.peft_type[:50]}"
    elif raw.bias != "none":
        feature = f"trained biases (bias={raw.bias[:50]!r})"
    elif raw.init_lora_weights is not None and raw.init_lora_weights not in SUPPORTED_INITS:
        feature = f"an initialization that modifies the base (init_lora_weights={raw.init_lora_weights!r:.50})"
    if feature is not None:
        raise CheckpointError(
            f"{path} uses {feature}. Only plain LoRA adapters can be merged exactly. Convert a PiSSA, OLoRA or CorDA "
            "adapter to plain LoRA with PEFT's save_pretrained(path_initial_model_for_weight_conversion=...). Merge "
            "other adapters with PEFT's merge_and_unload."
        )


def _is_safe_pattern(pattern: str) -> bool:
    """Return whether a regular expression from an untrusted config is safe to run.

    A crafted pattern could backtrack almost forever. A pattern counts as safe only if it is short and has at most two
    quantifiers (such as `*` or `+`), and if no quantifier applies to a parenthesized group.
    """
    num_repeats = len(re.findall(r"[*+{?]", pattern))
    is_short = 0 < len(pattern) <= MAX_PATTERN_LENGTH and num_repeats <= 2 and pattern.count("(") <= 2
    if not is_short or re.search(r"\)[*+?{]|\(\?|\\[0-9]", pattern):
        return False
    try:
        re.compile(pattern)
    except re.error:
        return False
    return True
