"""The options for merging full checkpoints, and the parser for `--take` and `--tensor-weight` rules.

The *base* is the model that the inputs were fine-tuned from. A *merged input* is an input that is itself the output of
an earlier merge. By default it is replaced by its *sources*, the original checkpoints that it was merged from.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property
from pathlib import Path
from typing import TypedDict

from spikemesh.checkpoint.full.weights import WeightOverride, to_fraction, to_integer_weights
from spikemesh.checkpoint.hf.tensor_names import compile_patterns
from spikemesh.checkpoint.hf.vocab_alignment import VocabAlignment
from spikemesh.checkpoint.recipe import BASE, DTYPES, INTEGER_POLICIES, METHOD_NAMES, TASK_ARITHMETIC, VOCAB_MODES
from spikemesh.errors import check_is_list
from spikemesh.files.hub import resolve_model_path, shorten_cache_paths

Patterns = Sequence[str]
"""Shell-style patterns for tensor names, such as `*.running_mean` or `model.layers.[0-3].*`."""


ALLOWED_VALUES: Mapping[str, Sequence[str]] = {
    "method": (*METHOD_NAMES, TASK_ARITHMETIC),
    "dtype": ("keep", *DTYPES),
    "integers": INTEGER_POLICIES,
    "vocab": VOCAB_MODES,
}


class MergeKwargs(TypedDict, total=False):
    """The fields of `MergeOptions`, as keyword arguments of `merge`."""

    method: str | None
    dtype: str | None
    no_expand: bool
    weight_per_source: bool
    exclude: Patterns
    take: Patterns
    tensor_weights: Patterns
    integers: str | None
    allow_non_finite: bool
    disjoint: bool
    vocab: str | None


@dataclass(frozen=True, kw_only=True)
class MergeOptions:
    """Options for merging full checkpoints. Invalid values raise `ValueError`.

    If an option is None and there are merged inputs, the option gets the value that was used to make those inputs.
    If an option is None and there are no merged inputs, the option gets its default.

    In the rules of `take` and `tensor_weights`, INPUT is an input's path, its file or folder name, or its position
    counting from 1.
    """

    method: str | None = None
    """The merge method: one of `recipe.METHOD_NAMES`, or "task-arithmetic". The default is "active-mean".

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
    exclude: Patterns = ()
    """Tensors to omit from the output."""
    take: Patterns = ()
    """Rules of the form PATTERN=INPUT that take matching tensors from one input only. INPUT may be "base"."""
    tensor_weights: Patterns = ()
    """Rules of the form INPUT:PATTERN=WEIGHT that set an input's merge weight in the matching tensors.

    A weight of 0 leaves the input out of those tensors.
    """
    integers: str | None = None
    """How to handle integer tensors that differ between the inputs. See `recipe.INTEGER_POLICIES`."""
    allow_non_finite: bool = False
    """If an element is NaN or infinite in only some inputs, write NaN or infinity to the output instead of failing."""
    disjoint: bool = False
    """Accept an input, base or mask file that shares no tensor names with the other inputs."""
    vocab: str | None = None
    """Match the rows of embeddings and output heads by token, not by row number. See `recipe.VOCAB_MODES`."""

    def __post_init__(self) -> None:
        for name in ("exclude", "take", "tensor_weights"):
            check_is_list(getattr(self, name), f"strings for {name}")
        if self.method is not None and self.method.startswith(("dare", "della")):
            raise ValueError(
                f"{self.method} is not supported because it drops values at random, so the result would depend on the "
                "machine and the input order. To reduce interference between inputs, use sign-elect or trimmed-mean."
            )
        for name, allowed in ALLOWED_VALUES.items():
            value = getattr(self, name)
            if value is not None and value not in allowed:
                raise ValueError(f"expected {name} to be one of {', '.join(allowed)}, got {value!r}")


@dataclass(frozen=True, kw_only=True)
class TensorSelection:
    """The parsed `take` and `tensor_weights` options. Inputs are identified by position, counting from 0."""

    take: Sequence[tuple[str, int | None]]
    """(pattern, input position) pairs. The position None means the base."""
    tensor_weights: Sequence[WeightOverride]


def parse_selection(options: MergeOptions, paths: Sequence[Path], *, has_base: bool, signed: bool) -> TensorSelection:
    """Parse the `take` and `tensor_weights` rules.

    Args:
        paths: The paths of the inputs, which the rules refer to.
        signed: Whether negative weights are allowed.

    Raises:
        ValueError: If a rule is malformed or does not identify exactly one input.
    """
    take = [_parse_take(text, paths, has_base) for text in options.take]
    tensor_weights = [_parse_tensor_weight(text, paths, signed) for text in options.tensor_weights]
    return TensorSelection(take=take, tensor_weights=tensor_weights)


def _parse_take(text: str, paths: Sequence[Path], has_base: bool) -> tuple[str, int | None]:
    pattern, equals, name = text.partition("=")
    if not pattern or not equals:
        raise ValueError(f"expected PATTERN=INPUT, such as embed.*=a.safetensors, got {text[:200]!r}")
    if name == BASE and has_base:
        return pattern, None
    position = _find_input(name, paths)
    if position is None:
        raise ValueError(f"unknown input {name[:200]!r} in {text[:200]!r}. {_describe_inputs(paths, has_base)}")
    return pattern, position


def _parse_tensor_weight(text: str, paths: Sequence[Path], signed: bool) -> WeightOverride:
    rest, equals, weight = text.rpartition("=")
    colons = [offset for offset, char in enumerate(rest) if char == ":"]
    splits = ((_find_input(rest[:offset], paths), rest[offset + 1 :]) for offset in colons)
    chosen = next(((position, pattern) for position, pattern in splits if position is not None and pattern), None)
    if not equals or chosen is None:
        raise ValueError(
            f"expected INPUT:PATTERN=WEIGHT, such as a.safetensors:embed.*=0.7, got {text[:200]!r}. "
            f"{_describe_inputs(paths, False)}"
        )
    return chosen[1], chosen[0], to_fraction(weight, signed=signed, allow_zero=True)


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
    exclude: Sequence[str] = ()
    take: Sequence[tuple[str, frozenset[int]]] = ()
    """(pattern, indices of the allowed inputs) pairs. If several patterns match a name, the last one applies."""
    tensor_weights: Sequence[WeightOverride] = ()
    integers: str = "counters"
    ranks: Sequence[int] = ()
    """Each input's position (its rank) when the inputs are sorted by hash.

    With `integers="first"`, an integer tensor is taken from the input with the lowest rank.
    """
    allow_non_finite: bool = False
    disjoint: bool = False
    alignment: VocabAlignment | None = None
    """How to match the rows of embeddings and output heads by token. None matches them by row number."""

    @cached_property
    def _exclude_regex(self) -> re.Pattern[str]:
        return compile_patterns(self.exclude)

    @cached_property
    def _take_regexes(self) -> Sequence[tuple[re.Pattern[str], frozenset[int]]]:
        return [(compile_patterns([pattern]), indices) for pattern, indices in self.take]

    @cached_property
    def _weight_regexes(self) -> Sequence[tuple[re.Pattern[str], int, Fraction]]:
        return [(compile_patterns([pattern]), index, weight) for pattern, index, weight in self.tensor_weights]

    @cached_property
    def integer_weights(self) -> tuple[list[int], int]:
        return to_integer_weights(self.weights)

    def is_excluded(self, name: str) -> bool:
        return self._exclude_regex.match(name) is not None

    def get_allowed_sources(self, name: str) -> frozenset[int] | None:
        """Return the inputs that a take rule restricts this tensor to, or None if no rule matches."""
        return next((indices for pattern, indices in reversed(self._take_regexes) if pattern.match(name)), None)

    def get_tensor_weights(self, name: str, indices: Sequence[int]) -> tuple[list[int], int]:
        """Return the weights of the inputs at `indices` for tensor `name`, as integers and a common divisor.

        An input with weight 0 does not contribute to the tensor.
        """
        overrides = {index: weight for pattern, index, weight in self._weight_regexes if pattern.match(name)}
        if not overrides:
            integers, divisor = self.integer_weights
            return [integers[index] for index in indices], divisor
        return to_integer_weights([overrides.get(index, self.weights[index]) for index in indices])
