"""Recipes for LoRA merges.

A *recipe* describes a merge completely, so that the merge can be repeated or verified. It is stored in the output's
metadata, and identifies each file by the hash of its tensors.

An `AdapterRecipe` describes adapters that were merged into a base model. A `StackRecipe` describes adapters that were
*stacked*, which means combined into one adapter. The third kind, `MergeRecipe`, describes a merge of full checkpoints.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from pathlib import Path
from typing import ClassVar

import msgspec

from spikemesh.checkpoint.full.weights import Weight
from spikemesh.checkpoint.recipe import (
    ADAPTERS_KEY,
    CHECKSUM_KEY,
    DTYPES,
    FORMAT,
    METADATA_KEY,
    STACK_KEY,
    parse_hash,
    parse_weight,
)
from spikemesh.errors import CheckpointError, InvalidData
from spikemesh.kernels.merge.products import MAX_INTEGER

METHODS = ("sum", "mean")
RESERVED_KEYS = (ADAPTERS_KEY, STACK_KEY, METADATA_KEY, CHECKSUM_KEY)
"""The metadata keys in which a merge records its recipe and checksum.

A base that is itself the output of a merge has some of these keys. The new output must not inherit their values.
"""


@dataclass(frozen=True, order=True)
class AdapterSource:
    """One adapter in a recipe: the hash of its tensors, the hash of its config, and its merge coefficient."""

    content_hash: str
    config_hash: str
    weight: Fraction = Fraction(1)

    @property
    def key(self) -> tuple[str, str]:
        """The two hashes that identify the adapter."""
        return self.content_hash, self.config_hash


@dataclass(frozen=True, kw_only=True)
class AdapterRecipe:
    """Everything that determines the bytes of a base model plus adapters, except for sharding."""

    base: str
    """The hash of the base model's tensors."""
    sources: frozenset[AdapterSource]
    dtype: str = "keep"
    # `MergeRecipe` also has `method` and `mask`. Defining them here lets one function display any kind of recipe.
    method: ClassVar[str] = "sum of adapters"
    mask: ClassVar[None] = None

    def without(self, keys: Collection[tuple[str, str]]) -> AdapterRecipe:
        """Return a copy of the recipe without the adapters that have these keys."""
        return replace(self, sources=frozenset(source for source in self.sources if source.key not in keys))

    def to_metadata(self) -> str:
        """Serialize to canonical JSON.

        The length of the JSON does not depend on the values of the hashes. A writer can therefore use dummy hashes to
        reserve space in the file header before the real hashes are known.
        """
        value = {"format": FORMAT, "base": self.base, "dtype": self.dtype, "adapters": _encode_sources(self.sources)}
        return msgspec.json.encode(value).decode()


@dataclass(frozen=True, kw_only=True)
class StackRecipe:
    """Everything that determines the tensors of a stacked adapter."""

    sources: frozenset[AdapterSource]
    method: ClassVar[str] = "sum of adapters"
    dtype: ClassVar[str] = "keep"
    base: ClassVar[None] = None
    mask: ClassVar[None] = None

    def to_metadata(self) -> str:
        """Serialize to canonical JSON."""
        return msgspec.json.encode({"format": FORMAT, "adapters": _encode_sources(self.sources)}).decode()


def _encode_sources(sources: Collection[AdapterSource]) -> list[dict[str, str]]:
    return [
        {"content_hash": source.content_hash, "config_hash": source.config_hash, "weight": str(source.weight)}
        for source in sorted(sources)
    ]


class _RawSource(msgspec.Struct):
    content_hash: str
    config_hash: str
    weight: str


class _RawStackRecipe(msgspec.Struct):
    format: int
    adapters: list[_RawSource]


class _RawRecipe(_RawStackRecipe):
    base: str
    dtype: str


def read_adapter_recipe(metadata: Mapping[str, str], *, path: Path) -> AdapterRecipe | None:
    """Return the `AdapterRecipe` in a checkpoint's metadata, or None. Raise `InvalidData` if it is invalid."""
    text = metadata.get(ADAPTERS_KEY)
    if text is None:
        return None
    try:
        raw = msgspec.json.decode(text, type=_RawRecipe)
        sources = _parse_sources(raw)
        parse_hash(raw.base)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise InvalidData(f"the adapter recipe in {path} is corrupt: {error!s:.200}") from error
    if raw.format != FORMAT or raw.dtype not in ("keep", *DTYPES) or not sources:
        raise InvalidData(f"the adapter recipe in {path} is not supported by this version of spikemesh: {text:.200}")
    return AdapterRecipe(base=raw.base, sources=sources, dtype=raw.dtype)


def read_stack_recipe(metadata: Mapping[str, str], *, path: Path) -> StackRecipe | None:
    """Return the `StackRecipe` in an adapter's metadata, or None. Raise `InvalidData` if it is invalid."""
    text = metadata.get(STACK_KEY)
    if text is None:
        return None
    try:
        raw = msgspec.json.decode(text, type=_RawStackRecipe)
        sources = _parse_sources(raw)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise InvalidData(f"the adapter recipe in {path} is corrupt: {error!s:.200}") from error
    if raw.format != FORMAT or not sources:
        raise InvalidData(f"the adapter recipe in {path} is not supported by this version of spikemesh: {text:.200}")
    return StackRecipe(sources=sources)


def _parse_sources(raw: _RawStackRecipe) -> frozenset[AdapterSource]:
    return frozenset(
        AdapterSource(parse_hash(item.content_hash), parse_hash(item.config_hash), parse_signed_weight(item.weight))
        for item in raw.adapters
    )


def parse_signed_weight(text: str | float | Fraction) -> Fraction:
    """Parse a nonzero weight exactly as written. A negative weight subtracts the adapter."""
    magnitude = parse_weight(str(text).removeprefix("-"))
    return -magnitude if str(text).startswith("-") else magnitude


def validate_options(method: str, dtype: str = "keep") -> None:
    """Raise `ValueError` if the method or the output dtype is not supported for adapters."""
    if method not in METHODS or dtype not in ("keep", *DTYPES):
        raise ValueError(
            f"adapters support the methods {', '.join(METHODS)} and the dtypes keep, {', '.join(DTYPES)}, but got "
            f"{method!r} and {dtype!r}"
        )


def parse_weights(weights: Sequence[Weight] | None, count: int) -> list[Fraction]:
    """Parse one weight for each of `count` adapters. Without `weights`, each adapter has weight 1."""
    if weights is not None and len(weights) != count:
        raise ValueError(f"expected one weight per adapter, got {len(weights)} for {count} adapters")
    return [Fraction(1)] * count if weights is None else list(map(parse_signed_weight, weights))


def to_common_divisor(weights: Sequence[Fraction]) -> tuple[list[int], int]:
    """Express weights as integers over a common divisor. For example, 0.7 and 0.3 become ([7, 3], 10).

    Raises:
        CheckpointError: If the integers are too large for the merge to be computed exactly.
    """
    divisor = math.lcm(*(weight.denominator for weight in weights))
    integers = [int(weight * divisor) for weight in weights]
    if max(divisor, *map(abs, integers), 1) > MAX_INTEGER:
        raise CheckpointError(
            f"the weights need a common denominator of {divisor} and are too precise. Use fewer digits."
        )
    return integers, divisor


def build_metadata(base_metadata: Mapping[str, str], recipe: AdapterRecipe | None, checksum: str) -> dict[str, str]:
    """Add the recipe and the checksum to the base's metadata. Without a recipe, return that metadata unchanged."""
    if recipe is None:
        return dict(base_metadata)
    inherited = {key: text for key, text in base_metadata.items() if key not in RESERVED_KEYS}
    return {"format": "pt", **inherited, ADAPTERS_KEY: recipe.to_metadata(), CHECKSUM_KEY: checksum}
