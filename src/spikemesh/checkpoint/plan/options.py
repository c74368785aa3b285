"""Validate the user's merge options, and combine them with the options that earlier merges have recorded.

An input that an earlier merge has written has that merge's options in its recipe. The new merge combines that input's
sources again, so it inherits the options.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TypedDict

from spikemesh.checkpoint.recipe import DEFAULT_RECIPE, DTYPES, INTEGER_POLICIES, TASK_ARITHMETIC, MergeRecipe
from spikemesh.errors import check_is_list
from spikemesh.kernels.merge.methods import METHODS

Patterns = Sequence[str]
"""Shell-style patterns for tensor names, such as `*.running_mean` or `model.layers.[0-3].*`."""

ALLOWED_VALUES: Mapping[str, Sequence[str]] = {
    "method": (*METHODS, TASK_ARITHMETIC),
    "dtype": ("keep", *DTYPES),
    "integers": INTEGER_POLICIES,
}


class MergeOptions(TypedDict, total=False):
    """The options that `merge` takes as keyword arguments. It raises `ValueError` for an invalid value.

    An option that is omitted or None gets the value that was used to make the merged inputs, if there are any, and
    otherwise its default. Flags are off and lists are empty by default.
    """

    method: str | None
    """The merge method: one of `METHODS`, or "task-arithmetic". The default is "active-mean".

    "task-arithmetic" is the same as "sum", but requires a base.
    """
    dtype: str | None
    """The dtype of floating-point outputs: "keep" (the default), "f32", "f16" or "bf16"."""
    no_expand: bool
    """Treat merged inputs as plain checkpoints instead of replacing them with their sources."""
    weight_per_source: bool
    """Apply a merged input's weight to each of its sources, instead of splitting the weight among them.

    For example, if an input with three sources has weight 2, the weights of those sources add up to 6 instead of 2.
    Either way, the ratios between the sources stay as they were in the earlier merge.
    """
    strip_prefix: Sequence[str]
    """Prefixes such as "module." to remove from the tensor names of the inputs, the base and the mask.

    A name loses at most one prefix: the longest that matches. The output has the shortened names.
    """
    exclude: Patterns
    """Tensors to omit from the output. These patterns and those of `take` match the names without their prefix."""
    take: Patterns
    """Rules of the form PATTERN=INPUT that take matching tensors from one input only.

    INPUT is an input's path, its file or folder name, its position counting from 1, or "base".
    """
    integers: str | None
    """How to handle integer tensors that differ between the inputs.

    "counters" (the default) takes the maximum of a one-element tensor, and refuses a larger one. "max" takes the
    elementwise maximum, "first" takes the source with the smallest content hash, and "refuse" always fails.
    """
    allow_non_finite: bool
    """If an element is NaN or infinite in only some inputs, write NaN or infinity to the output instead of failing."""
    keep_unmatched: bool
    """Keep all tensors even if each checkpoint lacks some of the others' tensors. By default, that is an error.

    For example, if only one model has `classifier.weight` and only the other has `qa_head.weight`, the output has both.
    """
    density: float | None
    """Prune each merged weight tensor of two or more dimensions to this fraction of its largest magnitudes.

    Biases and the tensors of `take` stay as they are. Pruning holds one whole tensor in memory at a time.
    """


def check_options(options: MergeOptions) -> None:
    """Raise `TypeError` for an unknown option, and `ValueError` for an invalid value."""
    if unknown := options.keys() - MergeOptions.__optional_keys__:
        raise TypeError(f"merge got an unexpected keyword argument {min(unknown)!r}")
    for name in ("strip_prefix", "exclude", "take"):
        check_is_list(options.get(name, ()), f"strings for {name}")
    for prefix in options.get("strip_prefix", ()):
        if not prefix or prefix[-1].isalnum():  # Stripping "module" would turn `module.w` into `.w`.
            raise ValueError(f"expected a prefix that ends in its separator, such as 'module.', got {prefix!r}")
    density = options.get("density")
    if density is not None and not 0 < density <= 1:
        raise ValueError(f"expected a density above 0 and at most 1, such as 0.2 for 20%, got {density}")
    method = options.get("method")
    if method is not None and method.startswith(("dare", "della")):
        raise ValueError(
            f"{method} is not supported because it drops values at random, so the result would depend on the "
            "machine and the input order. To reduce interference between inputs, use sign-elect or trimmed-mean."
        )
    for name, allowed in ALLOWED_VALUES.items():
        value = options.get(name)
        if value is not None and value not in allowed:
            raise ValueError(f"expected {name} to be one of {', '.join(allowed)}, got {value!r}")


def resolve_settings(options: MergeOptions, input_recipes: Sequence[MergeRecipe]) -> MergeRecipe:
    """Return the *settings* of a new merge: its recipe, without the sources and without the user's new take rules.

    A recipe's take rules name sources by content hash, and the sources are not known yet. `resolve_take_rules` in
    take.py therefore appends the new rules later.
    """
    # Inheriting from the first recipe does not make the order of the inputs matter. `expand_merged_inputs` later
    # compares the settings with every recipe, and fails if one differs in a setting that was inherited here.
    inherited = input_recipes[0] if input_recipes else DEFAULT_RECIPE

    # Single values: the user's value, or else the inherited one. That comparison also refuses a new method or dtype.
    method = options.get("method") or inherited.method
    dtype = options.get("dtype") or inherited.dtype
    integers = options.get("integers") or inherited.integers
    density = options.get("density") or inherited.max_density

    # Prefixes and flags: whatever the user or any merged input has asked for.
    prefixes = {*options.get("strip_prefix", ()), *(prefix for item in input_recipes for prefix in item.strip_prefix)}
    allow_non_finite = options.get("allow_non_finite") or any(item.allow_non_finite for item in input_recipes)
    keep_unmatched = options.get("keep_unmatched") or any(item.keep_unmatched for item in input_recipes)

    # Exclude patterns and take rules: the old ones, followed by the user's. If the user gives any, the merged inputs
    # may disagree about the old ones. The new merge then keeps only the patterns that all of them share, and no rules.
    old_exclude = inherited.exclude
    if options.get("exclude") and input_recipes:
        candidates = min(item.exclude for item in input_recipes)  # `min` picks the same list in any order of inputs.
        old_exclude = tuple(pattern for pattern in candidates if all(pattern in item.exclude for item in input_recipes))
    old_take = inherited.take
    if options.get("take") and any(item.take != old_take for item in input_recipes):
        old_take = ()

    return replace(
        inherited,
        sources=frozenset(),
        method="sum" if method == TASK_ARITHMETIC else method,
        dtype=dtype,
        strip_prefix=tuple(sorted(prefixes)),
        exclude=tuple(dict.fromkeys((*old_exclude, *options.get("exclude", ())))),
        take=old_take,
        integers=integers,
        allow_non_finite=allow_non_finite,
        keep_unmatched=keep_unmatched,
        max_density=density and float(density),
    )
