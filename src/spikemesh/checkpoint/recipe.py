"""The merge recipe: everything that determines the output of a merge.

A recipe lists the sources, their merge weights, the merge method and the options. It names each source, and any base
model, by its *content hash*, a hash of its tensors. Every merged file stores its recipe in its metadata, from which
`verify` repeats the merge.

When a merged file is an input to another merge, the new merge uses that file's sources in its place. The new recipe
lists the union of all sources, as in a set CRDT. Order, repetition and grouping therefore do not matter. For example,
merge(merge(a, b), c) and merge(c, b, a, a) have the same recipe and the same output.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from fractions import Fraction
from pathlib import Path
from typing import Annotated

import msgspec

from spikemesh.errors import CheckpointError, InvalidData, check_format
from spikemesh.kernels import MAX_WEIGHT
from spikemesh.kernels.merge.methods import METHODS

METADATA_KEY = "spikemesh.merge"
"""The metadata key that holds the recipe."""
CHECKSUM_KEY = "spikemesh.checksum"
"""The metadata key that holds the checksum of the merged tensors, which reveals later changes to them."""
FORMAT = 1
"""The version of the recipe format. Recipes with any other version are rejected."""
DTYPES: Mapping[str, str] = {"bf16": "BF16", "f16": "F16", "f32": "F32"}
"""Maps each output dtype option, other than "keep", to its safetensors name."""

TASK_ARITHMETIC = "task-arithmetic"
"""An alias for the method "sum" with a base. Recipes record it as "sum"."""

WEIGHT_PATTERN = re.compile(
    r"-?(?:[0-9]{1,20}/[0-9]{1,20}|[0-9]{0,20}\.?[0-9]{1,20}(e-?[0-9]{1,2})?)", re.ASCII | re.IGNORECASE
)
"""The syntax of a weight. The digit limits matter, because `Fraction` is very slow on huge exponents."""


INTEGER_POLICIES = ("counters", "max", "first", "refuse")
"""The ways to handle integer tensors that differ between the inputs.

- counters: take the maximum if the tensor has one element, like BatchNorm's batch counter. Reject larger tensors.
- max: take the elementwise maximum.
- first: take the tensor from the source with the smallest content hash.
- refuse: raise an error.
"""
BASE = "base"
"""The placeholder for the base model in a recipe field that otherwise holds a source's content hash."""


@dataclass(frozen=True, order=True)
class Source:
    """A source checkpoint and its merge weight."""

    content_hash: str
    weight: Fraction


@dataclass(frozen=True)
class Take:
    """A rule that the tensors whose names match `pattern` come only from the sources in `content_hashes`.

    If `content_hashes` is `(BASE,)`, the tensors are copied from the base.
    """

    pattern: str
    content_hashes: tuple[str, ...]


@dataclass(frozen=True, kw_only=True)
class MergeRecipe:
    """Everything that determines the output bytes, except for sharding. `MergeOptions` describes the options."""

    method: str
    sources: frozenset[Source]
    base: str | None = None
    """Content hash of the base model, if any."""
    mask: str | None = None
    """Content hash of the mask file, if any.

    The default method skips a source's value if the value is zero. With a base, it instead skips values that equal the
    base's value. The mask file marks the elements at which no value is skipped.
    """
    dtype: str = "keep"
    strip_prefix: tuple[str, ...] = ()
    """The prefixes that are removed from the tensor names of all files, in sorted order."""
    exclude: tuple[str, ...] = ()
    take: tuple[Take, ...] = ()
    """If several rules match a tensor name, the last one applies."""
    integers: str = "counters"
    allow_non_finite: bool = False
    keep_unmatched: bool = False
    max_density: Annotated[float, msgspec.Meta(gt=0, le=1)] | None = None
    """The option `density`."""

    def join(self, other: MergeRecipe) -> MergeRecipe:
        """Return the union of two recipes. Raise `CheckpointError` if they differ in any of `MATCHING_FIELDS`."""
        for name in MATCHING_FIELDS:
            value_a = getattr(self, name)
            value_b = getattr(other, name)
            if value_a != value_b:
                raise CheckpointError(
                    f"cannot combine these merges: one uses {name} {_format_value(value_a)} and the other uses "
                    f"{_format_value(value_b)}.",
                    hint=f"Merge the original files with the same {name}, or treat merged inputs as plain "
                    "checkpoints (--no-expand).",
                )
        return replace(
            self,
            sources=self.sources | other.sources,
            strip_prefix=tuple(sorted({*self.strip_prefix, *other.strip_prefix})),
            allow_non_finite=self.allow_non_finite or other.allow_non_finite,
            keep_unmatched=self.keep_unmatched or other.keep_unmatched,
        )

    def scale(self, factor: Fraction) -> MergeRecipe:
        """Multiply every weight by `factor`."""
        sources = frozenset(Source(source.content_hash, source.weight * factor) for source in self.sources)
        return replace(self, sources=sources)

    def to_metadata(self) -> str:
        """Serialize to canonical JSON.

        The length of the JSON does not depend on the values of the hashes. A writer can therefore use dummy hashes to
        reserve space in the file header before the real hashes are known.
        """
        sources = [{"content_hash": item.content_hash, "weight": str(item.weight)} for item in sorted(self.sources)]
        required = {"format": FORMAT, "method": self.method, "base": self.base, "mask": self.mask, "dtype": self.dtype}
        options = {name: value for name, value in self.get_options().items() if value != getattr(DEFAULT_RECIPE, name)}
        return msgspec.json.encode({**required, "sources": sources, **options}, enc_hook=str).decode()

    def get_options(self) -> dict[str, object]:
        """Return the values of `OPTION_FIELDS` by name."""
        return {name: getattr(self, name) for name in OPTION_FIELDS}


OPTION_FIELDS = ("strip_prefix", "exclude", "take", "integers", "allow_non_finite", "keep_unmatched", "max_density")
"""The fields that are serialized only if they differ from their default."""
MATCHING_FIELDS = ("method", "base", "mask", "dtype", "exclude", "take", "integers", "max_density")
"""The fields that must be equal for two recipes to be joined."""
DEFAULT_RECIPE = MergeRecipe(method="active-mean", sources=frozenset())


def _format_value(value: object) -> str:
    return msgspec.json.encode(value, enc_hook=str).decode() if isinstance(value, tuple) else str(value or "none")


def read_recipe(metadata: Mapping[str, str], *, path: Path | str = "this file") -> MergeRecipe | None:
    """Return the `MergeRecipe` in a checkpoint's metadata, or None if there is none.

    Args:
        path: Used only in error messages.

    Raises:
        InvalidData: If the recipe is corrupt or has an unsupported format.
    """
    text = metadata.get(METADATA_KEY)
    if text is None:
        return None
    try:
        stored = msgspec.json.decode(text, type=dict[str, object])
        version = msgspec.convert(stored.pop("format", None), int)
        check_format(f"the merge recipe in {path}", version, FORMAT)
        recipe = _parse_recipe(stored)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise InvalidData(f"the merge recipe in {path} is corrupt: {error!s:.200}") from error
    is_known = recipe.method in METHODS and recipe.dtype in ("keep", *DTYPES) and recipe.integers in INTEGER_POLICIES
    if not is_known or not recipe.sources:
        raise InvalidData(f"the merge recipe in {path} is not supported by this version of spikemesh: {text:.200}")
    return recipe


def _parse_recipe(stored: Mapping[str, object]) -> MergeRecipe:
    """Validate the decoded JSON of a recipe. An unknown option is an error, because it could change the output."""
    if unknown := stored.keys() - {field.name for field in fields(MergeRecipe)}:
        raise ValueError(f"unknown field {min(unknown)!r}")

    def to_fraction(_: type, weight: object) -> Fraction:
        return parse_weight(msgspec.convert(weight, str), signed=stored.get("method") == "sum")

    recipe = msgspec.convert(stored, MergeRecipe, dec_hook=to_fraction)
    hashes = [source.content_hash for source in recipe.sources]
    hashes += [text for rule in recipe.take for text in rule.content_hashes if text != BASE]
    for text in (recipe.base, recipe.mask, *hashes):
        if text is not None and not re.fullmatch("[0-9a-f]{64}", text):
            raise ValueError(f"expected a hash of 64 hex digits, got {text[:70]!r}")
    return replace(recipe, strip_prefix=tuple(sorted(set(recipe.strip_prefix))))


def parse_weight(text: str | float | Fraction, *, signed: bool = False) -> Fraction:
    """Parse a weight exactly as written, so that "0.7" becomes 7/10.

    Args:
        signed: Accept negative weights.

    Raises:
        ValueError: If the weight is malformed, has too many digits, or is out of range.
    """
    if not WEIGHT_PATTERN.fullmatch(str(text)):
        raise ValueError(f"expected a weight such as 1, 0.7 or 2/3, got {str(text)[:50]!r}")
    try:
        weight = Fraction(str(text))
    except ZeroDivisionError as error:
        raise ValueError(f"expected a weight such as 1, 0.7 or 2/3, got {str(text)[:50]!r}") from error
    if not (abs(weight) < MAX_WEIGHT and weight.denominator <= MAX_WEIGHT):
        raise ValueError(f"expected a weight with fewer digits, got {str(text)[:50]!r}")
    if weight == 0 or (weight < 0 and not signed):
        raise ValueError(
            f"expected a weight above 0, got {str(text)[:50]!r}. "
            "Remove a checkpoint from the inputs to give it no weight, or use a sum for negative weights "
            "(--method sum).",
        )
    return weight
