"""The options of a merge, and the parser for take rules."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property
from pathlib import Path
from typing import TypedDict

from spikemesh.checkpoint.hf.tensor_names import compile_patterns
from spikemesh.checkpoint.plan.weights import to_integer_weights
from spikemesh.checkpoint.recipe import BASE, DTYPES, INTEGER_POLICIES, TASK_ARITHMETIC
from spikemesh.errors import check_is_list
from spikemesh.kernels.merge.methods import METHODS
from spikemesh.utils.files.hub import resolve_model_path, shorten_cache_paths

Patterns = Sequence[str]
"""Shell-style patterns for tensor names, such as `*.running_mean` or `model.layers.[0-3].*`."""
TakeRules = Sequence[tuple[str, frozenset[int]]]
"""(pattern, indices of the allowed sources) pairs. If several patterns match a name, the last one applies."""

ALLOWED_VALUES: Mapping[str, Sequence[str]] = {
    "method": (*METHODS, TASK_ARITHMETIC),
    "dtype": ("keep", *DTYPES),
    "integers": INTEGER_POLICIES,
}


class MergeKwargs(TypedDict, total=False):
    """The fields of `MergeOptions`, as keyword arguments of `merge`."""

    method: str | None
    dtype: str | None
    no_expand: bool
    weight_per_source: bool
    strip_prefix: Sequence[str]
    exclude: Patterns
    take: Patterns
    integers: str | None
    allow_non_finite: bool
    keep_unmatched: bool


@dataclass(frozen=True, kw_only=True)
class MergeOptions:
    """The options of a merge. Invalid values raise `ValueError`.

    If an option is None and there are merged inputs, the option gets the value that was used to make those inputs.
    If an option is None and there are no merged inputs, the option gets its default.
    """

    method: str | None = None
    """The merge method: one of `METHODS`, or "task-arithmetic". The default is "active-mean".

    "task-arithmetic" is the same as "sum", but requires a base.
    """
    dtype: str | None = None
    """The dtype of floating-point outputs: "keep" (the default), "f32", "f16" or "bf16"."""
    no_expand: bool = False
    """Treat merged inputs as plain checkpoints instead of replacing them with their sources."""
    weight_per_source: bool = False
    """Apply a merged input's weight to each of its sources, instead of splitting the weight among them.

    For example, if an input with three sources has weight 2, the weights of those sources add up to 6 instead of 2.
    Either way, the ratios between the sources stay as they were in the earlier merge.
    """
    strip_prefix: Sequence[str] = ()
    """Prefixes such as "module." to remove from the tensor names of the inputs, the base and the mask.

    A name loses at most one prefix: the longest that matches. The output has the shortened names.
    """
    exclude: Patterns = ()
    """Tensors to omit from the output. These patterns and those of `take` match the names without their prefix."""
    take: Patterns = ()
    """Rules of the form PATTERN=INPUT that take matching tensors from one input only.

    INPUT is an input's path, its file or folder name, its position counting from 1, or "base".
    """
    integers: str | None = None
    """How to handle integer tensors that differ between the inputs. See `recipe.INTEGER_POLICIES`."""
    allow_non_finite: bool = False
    """If an element is NaN or infinite in only some inputs, write NaN or infinity to the output instead of failing."""
    keep_unmatched: bool = False
    """Keep all tensors even if each checkpoint lacks some of the others' tensors. By default, that is an error."""

    def __post_init__(self) -> None:
        for name in ("strip_prefix", "exclude", "take"):
            check_is_list(getattr(self, name), f"strings for {name}")
        for prefix in self.strip_prefix:
            if not prefix or prefix[-1].isalnum():  # Stripping "module" would turn `module.w` into `.w`.
                raise ValueError(f"expected a prefix that ends in its separator, such as 'module.', got {prefix!r}")
        if self.method is not None and self.method.startswith(("dare", "della")):
            raise ValueError(
                f"{self.method} is not supported because it drops values at random, so the result would depend on the "
                "machine and the input order. To reduce interference between inputs, use sign-elect or trimmed-mean."
            )
        for name, allowed in ALLOWED_VALUES.items():
            value = getattr(self, name)
            if value is not None and value not in allowed:
                raise ValueError(f"expected {name} to be one of {', '.join(allowed)}, got {value!r}")


@dataclass(frozen=True)
class TakeOption:
    """A parsed `take` rule. `position` is that of an input, counting from 0, or None for the base."""

    pattern: str
    position: int | None


def parse_take(text: str, paths: Sequence[Path], *, has_base: bool) -> TakeOption:
    """Parse PATTERN=INPUT. Raise `ValueError` if it is malformed or does not identify exactly one of `paths`."""
    pattern, equals, name = text.partition("=")
    if not pattern or not equals:
        raise ValueError(f"expected PATTERN=INPUT, such as embed.*=a.safetensors, got {text[:200]!r}")
    if name == BASE and has_base:
        return TakeOption(pattern, None)
    position = _find_input(name, paths)
    if position is None:
        raise ValueError(f"unknown input {name[:200]!r} in {text[:200]!r}. {_describe_inputs(paths, has_base)}")
    return TakeOption(pattern, position)


def _find_input(name: str, paths: Sequence[Path]) -> int | None:
    """Return the position of the input that `name` uniquely identifies by path, file name, stem or number."""
    name = str(resolve_model_path(Path(name))) if name else name
    for spellings in ([str(path) for path in paths], [path.name for path in paths], [path.stem for path in paths]):
        if spellings.count(name) == 1:
            return spellings.index(name)
    positions = [str(position) for position in range(1, len(paths) + 1)]
    return positions.index(name) if name in positions else None


def _describe_inputs(paths: Sequence[Path], has_base: bool) -> str:
    names = [path.name if (text := shorten_cache_paths(str(path))) == str(path) else text for path in paths[:5]]
    return f"INPUT must be one of {', '.join(names)}{' or base' if has_base else ''}, or a position counting from 1."


@dataclass(frozen=True, kw_only=True)
class ResolvedOptions:
    """The user's `MergeOptions`, translated so that weights and rules refer to inputs by their index."""

    method: str = "active-mean"
    dtype: str = "keep"
    weights: Sequence[Fraction]
    strip_prefix: Sequence[str] = ()
    exclude: Sequence[str] = ()
    take: TakeRules = ()
    integers: str = "counters"
    ranks: Sequence[int] = ()
    """Each input's position (its rank) when the inputs are sorted by hash.

    With `integers="first"`, an integer tensor is taken from the input with the lowest rank.
    """
    allow_non_finite: bool = False
    keep_unmatched: bool = False

    @cached_property
    def _exclude_regex(self) -> re.Pattern[str]:
        return compile_patterns(self.exclude)

    @cached_property
    def _take_regexes(self) -> Sequence[tuple[re.Pattern[str], frozenset[int]]]:
        return [(compile_patterns([pattern]), indices) for pattern, indices in self.take]

    @cached_property
    def integer_weights(self) -> tuple[list[int], int]:
        """The weight of each input as an integer, and their common divisor."""
        return to_integer_weights(self.weights)

    def is_excluded(self, name: str) -> bool:
        return self._exclude_regex.match(name) is not None

    def get_allowed_sources(self, name: str) -> frozenset[int] | None:
        """Return the inputs that a take rule restricts this tensor to, or None if no rule matches."""
        return next((indices for pattern, indices in reversed(self._take_regexes) if pattern.match(name)), None)
