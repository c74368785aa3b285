"""Translate the user's merge options, which refer to input files, into weights and rules for the original checkpoints.

An input is identified by its *position* in the argument list, and a source by its *index* in the list of sources or
by its content hash. A plain input is one source, and duplicate inputs share one source. A merged input stands for the
sources in its recipe.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from fractions import Fraction
from typing import Any

from spikemesh.checkpoint.hf.tensor_names import compile_patterns
from spikemesh.checkpoint.plan.options import MergeOptions, ResolvedOptions, TakeOption, TakeRules
from spikemesh.checkpoint.plan.sources import PreparedMerge, SourceCheckpoint
from spikemesh.checkpoint.plan.tensors import BASE_INDEX
from spikemesh.checkpoint.recipe import BASE, DEFAULT_RECIPE, TASK_ARITHMETIC, MergeRecipe
from spikemesh.errors import CheckpointError


def resolve_recipe(options: MergeOptions, input_recipes: Sequence[MergeRecipe]) -> MergeRecipe:
    """Build the recipe of the new merge, without its sources and weights.

    Each setting comes from `options`, or else from the recipes of the merged inputs, or else from the defaults.
    The prefixes to strip are those of `options` together with those of all merged inputs.

    If the user gives `exclude` patterns, the new recipe has those patterns plus the ones that all merged inputs share.
    If the user gives take rules, the merged inputs' own take rules are kept only if all merged inputs have the same
    rules.
    """
    template = input_recipes[0] if input_recipes else DEFAULT_RECIPE
    prefixes = {*options.strip_prefix, *(prefix for item in input_recipes for prefix in item.strip_prefix)}
    exclude = template.exclude
    if options.exclude and input_recipes:
        candidates = min(item.exclude for item in input_recipes)
        exclude = tuple(pattern for pattern in candidates if all(pattern in item.exclude for item in input_recipes))
    take = template.take if not options.take or all(item.take == template.take for item in input_recipes) else ()
    return replace(
        template,
        sources=frozenset(),
        method="sum" if options.method == TASK_ARITHMETIC else options.method or template.method,
        dtype=options.dtype or template.dtype,
        strip_prefix=tuple(sorted(prefixes)),
        exclude=tuple(dict.fromkeys((*exclude, *options.exclude))),
        take=take,
        integers=options.integers or template.integers,
        allow_non_finite=options.allow_non_finite or any(item.allow_non_finite for item in input_recipes),
        keep_unmatched=options.keep_unmatched or any(item.keep_unmatched for item in input_recipes),
    )


def get_explicit_overrides(new_recipe: MergeRecipe, options: MergeOptions) -> dict[str, Any]:
    """Return the fields of `new_recipe` that the caller must copy into the recipe of each merged input.

    Recipes can be combined only if their options are equal. Some options may safely differ between the merged inputs,
    so the caller overwrites them to make them equal. Each is overwritten only if the user has set it for the new merge.
    """
    return {name: getattr(new_recipe, name) for name in ("exclude", "take", "integers") if getattr(options, name)}


def apply_weight(recipe: MergeRecipe, weight: Fraction | None, weight_per_source: bool) -> MergeRecipe:
    """Rescale the source weights in one input's recipe by the `weight` that the user gave that input, if any.

    The weight is split among the sources, or applied to each of them if `weight_per_source` is set.
    """
    if weight is None:
        return recipe.normalize()
    return recipe.normalize().scale(weight) if weight_per_source else recipe.distribute(weight)


def get_provisional_rules(take: Sequence[TakeOption]) -> TakeRules:
    """Return rules that treat each input as a separate source, to check a merge before its duplicates are known."""
    return [(rule.pattern, frozenset({BASE_INDEX if rule.position is None else rule.position})) for rule in take]


def resolve_take_rules(
    sources: Sequence[SourceCheckpoint], new_recipe: MergeRecipe, take: Sequence[TakeOption]
) -> TakeRules:
    """Return the take rules of the merged inputs, followed by the user's new rules, in terms of source indices.

    A merged input's take rule is dropped if the user gives a take rule with the same pattern.
    """

    def get_indices(position: int | None) -> frozenset[int]:
        if position is None:
            return frozenset({BASE_INDEX})
        return frozenset(i for i, source in enumerate(sources) if position in source.positions)

    new_patterns = {rule.pattern for rule in take}
    recorded = get_recorded_rules(new_recipe, sources)
    kept = [(pattern, indices) for pattern, indices in recorded if pattern not in new_patterns]
    return kept + [(rule.pattern, get_indices(rule.position)) for rule in take]


def get_recorded_rules(recipe: MergeRecipe, sources: Sequence[SourceCheckpoint]) -> TakeRules:
    """Translate a recipe's take rules from content hashes to source indices."""
    indices = {str(source.content_hash): i for i, source in enumerate(sources)}
    require_known_sources(recipe, indices)
    indices[BASE] = BASE_INDEX
    return [(rule.pattern, frozenset(indices[key] for key in rule.content_hashes)) for rule in recipe.take]


def require_known_sources(recipe: MergeRecipe, content_hashes: Collection[str]) -> None:
    """Raise `CheckpointError` if a rule in the recipe refers to a hash that is not in `content_hashes`."""
    taken = [content_hash for take in recipe.take for content_hash in take.content_hashes if content_hash != BASE]
    if unknown := [content_hash for content_hash in taken if content_hash not in content_hashes]:
        raise CheckpointError(
            f"a rule in the recipe refers to content hash {unknown[0]}, which is not one of its sources. The recipe "
            "was probably edited. Remove the rule, or add that source."
        )


def build_resolved_options(
    new_recipe: MergeRecipe, weights: Sequence[Fraction], take: TakeRules, sources: Sequence[SourceCheckpoint] = ()
) -> ResolvedOptions:
    """Combine a recipe's settings with the weights and rules for each source."""
    content_hashes = sorted(source.content_hash or "" for source in sources)
    return ResolvedOptions(
        method=new_recipe.method,
        dtype=new_recipe.dtype,
        weights=weights,
        strip_prefix=new_recipe.strip_prefix,
        exclude=new_recipe.exclude,
        take=take,
        integers=new_recipe.integers,
        ranks=[content_hashes.index(source.content_hash or "") for source in sources] or range(len(weights)),
        allow_non_finite=new_recipe.allow_non_finite,
        keep_unmatched=new_recipe.keep_unmatched,
    )


def require_reproducible_take(
    rule: TakeOption,
    recipes: Sequence[MergeRecipe | None],
    weights: Sequence[Fraction] | None,
    prepared: PreparedMerge,
) -> None:
    """Reject a take rule that selects a merged input, if the output would not get that input's values.

    A take rule does not copy tensors from a merged input. It recomputes them by merging the input's sources again.
    The values can therefore differ from the input's if the new merge changes the weights of those sources, or if
    the input was itself made with a take rule for the same tensors.

    Args:
        recipes: The recipe of each input, or None for a plain checkpoint.
        weights: The weight of each input, or None if the user gave no weights.
    """
    position = rule.position
    if position is None or (recipe := recipes[position]) is None:
        return
    is_shared = any(len(source.positions) > 1 for source in prepared.sources if position in source.positions)
    is_reweighted = weights is not None and (is_shared or (recipe.method == "sum" and weights[position] != 1))
    requested = compile_patterns([rule.pattern])
    taken = compile_patterns(take.pattern for take in recipe.take)
    is_taken_twice = any(requested.match(t.name) and taken.match(t.name) for t in prepared.plan.tensors)
    if is_reweighted or is_taken_twice:
        raise CheckpointError(
            f"input {position + 1} is a merged file, and merging its sources again would not reproduce its values "
            f"for {rule.pattern[:200]!r}.",
            hint="Take these tensors from one of its sources, or use the input's own tensors (--no-expand).",
        )
