"""Translate the user's merge options, which refer to input files, into weights and rules for the original checkpoints.

An *input* is a file that the user passed, and is identified by its *position* in the argument list. A *source* is a
distinct original checkpoint. It is identified by its *index* in the list of sources, or by the hash of its tensors (its
*content hash*). A plain input is one source, and duplicate inputs share one source. A *merged input* is the output of
an earlier merge. It stands for the sources in its *recipe*, the stored description of that merge.

A *take rule* (`--take`) says that the tensors whose names match a pattern come only from certain sources, or from the
*base* (the model that the sources were fine-tuned from). A *per-tensor weight* (`--tensor-weight`) replaces a merge
weight in the tensors whose names match a pattern.
"""

from __future__ import annotations

import glob
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from fractions import Fraction
from functools import cache
from typing import Any

from spikemesh.checkpoint.full.options import MergeOptions, ResolvedOptions, TensorSelection
from spikemesh.checkpoint.full.plan import BASE_INDEX
from spikemesh.checkpoint.full.sources import SourceCheckpoint
from spikemesh.checkpoint.full.weights import WeightOverride, binarize_overrides, select_overrides
from spikemesh.checkpoint.hf.tensor_names import compile_patterns
from spikemesh.checkpoint.hf.vocab_alignment import VocabAlignment
from spikemesh.checkpoint.hf.vocabulary import load_vocabulary
from spikemesh.checkpoint.io.source import Checkpoint
from spikemesh.checkpoint.recipe import BASE, DEFAULT_RECIPE, TASK_ARITHMETIC, MergeRecipe
from spikemesh.errors import CheckpointError


def resolve_recipe(options: MergeOptions, input_recipes: Sequence[MergeRecipe]) -> MergeRecipe:
    """Build the recipe of the new merge, without its sources and weights.

    Each setting comes from `options`, or else from the recipes of the merged inputs, or else from the defaults.

    If the user gives `exclude` patterns, the new recipe has those patterns plus the ones that all merged inputs share.
    If the user gives take rules, the merged inputs' own take rules are kept only if all merged inputs have the same
    rules.
    """
    template = input_recipes[0] if input_recipes else DEFAULT_RECIPE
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
        exclude=tuple(dict.fromkeys((*exclude, *options.exclude))),
        take=take,
        tensor_weights=(),
        integers=options.integers or template.integers,
        allow_non_finite=options.allow_non_finite or template.allow_non_finite,
        disjoint=options.disjoint or template.disjoint,
        vocab=options.vocab or template.vocab,
        vocab_hashes=(),
    )


def get_explicit_overrides(new_recipe: MergeRecipe, options: MergeOptions) -> dict[str, Any]:
    """Return the fields of `new_recipe` that the caller must copy into the recipe of each merged input.

    Recipes can be combined only if their options are equal. Some options may safely differ between the merged inputs,
    so the caller overwrites them to make them equal. `tensor_weights` is always overwritten, because
    `TensorWeightResolver` combines the per-tensor weights separately. `exclude`, `take`, `integers` and `vocab` are
    each overwritten only if the user has set that option for the new merge.
    """
    names = [name for name in ("exclude", "take", "integers", "vocab") if getattr(options, name)]
    return {name: getattr(new_recipe, name) for name in (*names, "tensor_weights")}


def apply_weight(recipe: MergeRecipe, weight: Fraction | None, weight_per_source: bool) -> MergeRecipe:
    """Rescale the source weights in one input's recipe by the `weight` that the user gave that input, if any.

    The weight is split among the sources, or applied to each of them if `weight_per_source` is set.
    """
    if weight is None:
        return recipe.normalize()
    return recipe.normalize().scale(weight) if weight_per_source else recipe.distribute(weight)


TakeRules = Sequence[tuple[str, frozenset[int]]]
TensorRules = tuple[TakeRules, Sequence[WeightOverride]]
"""The values of `ResolvedOptions.take` and `ResolvedOptions.tensor_weights`."""


def get_provisional_rules(selection: TensorSelection) -> TensorRules:
    """Return approximate rules, so that a merge can be checked before its inputs have been hashed.

    The rules treat each input as a separate source, because duplicates are not known yet. Each nonzero per-tensor
    weight is replaced with 1.
    """
    take = [(pattern, frozenset({BASE_INDEX if i is None else i})) for pattern, i in selection.take]
    return take, binarize_overrides(selection.tensor_weights)


def resolve_take_rules(
    sources: Sequence[SourceCheckpoint], new_recipe: MergeRecipe, selection: TensorSelection
) -> TakeRules:
    """Return the take rules of the merged inputs, followed by the user's new rules, in terms of source indices.

    A merged input's take rule is dropped if the user gives a take rule or per-tensor weight with the same pattern.
    """

    def get_indices(position: int | None) -> list[int]:
        if position is None:
            return [BASE_INDEX]
        return [i for i, source in enumerate(sources) if position in source.positions]

    recorded, _ = get_recorded_rules(new_recipe, {str(source.content_hash): i for i, source in enumerate(sources)})
    explicit = [(pattern, frozenset(get_indices(position))) for pattern, position in selection.take]
    new_patterns = {pattern for pattern, *_ in (*selection.take, *selection.tensor_weights)}
    return [*(take for take in recorded if take[0] not in new_patterns), *explicit]


def get_recorded_rules(recipe: MergeRecipe, indices: Mapping[str, int]) -> TensorRules:
    """Translate a recipe's rules from content hashes to source indices."""
    require_known_sources(recipe, indices)
    indices = {**indices, BASE: BASE_INDEX}
    take = [(rule.pattern, frozenset(indices[key] for key in rule.content_hashes)) for rule in recipe.take]
    return take, [(weight.pattern, indices[weight.content_hash], weight.weight) for weight in recipe.tensor_weights]


def require_known_sources(recipe: MergeRecipe, content_hashes: Collection[str]) -> None:
    """Raise `CheckpointError` if a rule in the recipe refers to a hash that is not in `content_hashes`."""
    taken = [content_hash for take in recipe.take for content_hash in take.content_hashes if content_hash != BASE]
    referenced = [*taken, *(override.content_hash for override in recipe.tensor_weights)]
    if unknown := [content_hash for content_hash in referenced if content_hash not in content_hashes]:
        raise CheckpointError(
            f"a rule in the recipe refers to content hash {unknown[0]}, which is not one of its sources. The recipe "
            "was probably edited. Remove the rule, or add that source."
        )


def build_resolved_options(
    new_recipe: MergeRecipe, weights: Sequence[Fraction], rules: TensorRules, sources: Sequence[SourceCheckpoint] = ()
) -> ResolvedOptions:
    """Combine a recipe's settings with the weights and rules for each source."""
    content_hashes = sorted(source.content_hash or "" for source in sources)
    return ResolvedOptions(
        method=new_recipe.method,
        dtype=new_recipe.dtype,
        weights=weights,
        exclude=new_recipe.exclude,
        take=rules[0],
        tensor_weights=rules[1],
        integers=new_recipe.integers,
        ranks=[content_hashes.index(source.content_hash or "") for source in sources] or range(len(weights)),
        allow_non_finite=new_recipe.allow_non_finite,
        disjoint=new_recipe.disjoint,
    )


def build_vocab_alignment(
    new_recipe: MergeRecipe, sources: Sequence[SourceCheckpoint], base: Checkpoint | None
) -> VocabAlignment | None:
    """Load the vocabularies of the sources and the base, so that embedding rows can be matched by token.

    Return None if the `vocab` option is not set.

    Raises:
        CheckpointError: If the vocabularies are incompatible, or differ from those recorded in `new_recipe`.
    """
    if new_recipe.vocab is None:
        return None
    alignment = VocabAlignment(
        mode=new_recipe.vocab,
        inputs=[load_vocabulary([source.checkpoint, *source.copies]) for source in sources],
        base=None if base is None else load_vocabulary([base]),
    )
    alignment.require_compatible()
    recorded = {entry.content_hash: entry.digest for entry in new_recipe.vocab_hashes}
    bases = [] if alignment.base is None else [(BASE, alignment.base)]
    inputs = zip((source.content_hash for source in sources), alignment.inputs, strict=True)
    for content_hash, vocabulary in [*inputs, *bases]:
        if recorded and recorded.get(content_hash or "") != vocabulary.digest:
            raise CheckpointError(
                f"vocabulary mismatch: {vocabulary.path} differs from the one recorded in the recipe. Restore the "
                "original tokenizer files."
            )
    return alignment


@dataclass(frozen=True, kw_only=True)
class TensorWeightResolver:
    """Translates per-tensor weights of inputs into per-tensor weights of sources.

    Per-tensor weights come from `--tensor-weight` and from the recipes of merged inputs. A merged input's weight is
    split among its sources. For example, if its recipe weights two sources 3:1 in some tensor, and the user gives the
    input weight 8 in that tensor, the sources get 6 and 2.

    The result is a list of (pattern, source index, weight) rules. If several rules for one source match a tensor, the
    last one applies. This can give the wrong weight to a tensor that matches several patterns. In the example above,
    the ratio 3:1 and the weight 8 could come from two different patterns, and the correct result needs both. Such a
    tensor gets additional rules, whose pattern is the tensor's exact name.
    """

    sources: Sequence[SourceCheckpoint]
    recipes: Sequence[MergeRecipe | None]
    """The recipe of each input, or None for a plain checkpoint."""
    weights: Sequence[Fraction] | None
    """The weight of each input, or None if the user gave no weights.

    This matters for a source that occurs in several inputs. If the user gave weights, that source's weights from all
    those inputs add up. If the user gave no weights, that source counts once.
    """
    explicit: Sequence[WeightOverride]
    """The user's `--tensor-weight` rules, which refer to input positions."""
    split_weights: bool
    """Whether an input's weight is split among its sources. If false, each source's weight is multiplied by it."""

    def resolve(self, names: Iterable[str] = ()) -> list[WeightOverride]:
        """Return the (pattern, source index, weight) rules.

        `names` are the names of the output tensors. If they are omitted, no rules for exact names are added, so the
        weights may be wrong for a tensor that matches several patterns.

        Raises:
            CheckpointError: If no weights were given and two merged inputs recorded different weights for one source.
        """
        weights_in = cache(self._compute_weights)
        overrides = [(pattern, i, weights_in(frozenset({pattern}))[i]) for pattern, i in self._iter_affected()]
        defaults, by_name = weights_in(frozenset()), list[WeightOverride]()
        for name, patterns in match_patterns(names, overrides).items():
            from_patterns = defaults | select_overrides(overrides, patterns)
            weights = weights_in(patterns)
            by_name += [(glob.escape(name), i, weight) for i, weight in weights.items() if weight != from_patterns[i]]
        last = {entry[:2]: order for order, entry in enumerate(overrides + by_name)}
        return [entry for order, entry in enumerate(overrides + by_name) if last[entry[:2]] == order]

    def require_reproducible_take(self, pattern: str, position: int, names: Iterable[str]) -> None:
        """Reject a take rule that selects a merged input, if the output would not get that input's values.

        A take rule does not copy tensors from a merged input. It recomputes them by merging the input's sources again.
        The values can therefore differ from the input's if the new merge changes the weights of those sources, or if
        the input was itself made with a take rule for the same tensors.
        """
        if (recipe := self.recipes[position]) is None:
            return
        input_sources = [source for source in self.sources if position in source.positions]
        is_shared = any(len(source.positions) > 1 for source in input_sources)
        is_reweighted = self.weights and (is_shared or (recipe.method == "sum" and self.weights[position] != 1))
        requested, taken = compile_patterns([pattern]), compile_patterns(take.pattern for take in recipe.take)
        if is_reweighted or any(requested.match(name) and taken.match(name) for name in names):
            raise CheckpointError(
                f"input {position + 1} is a merged file, and merging its sources again would not reproduce its values "
                f"for {pattern[:200]!r}. Take these tensors from one of its sources, or use --no-expand to use the "
                "input's own tensors."
            )

    def _iter_affected(self) -> Iterator[tuple[str, int]]:
        """Yield (pattern, source index) for each source weight that a pattern changes.

        Merged inputs are visited in sorted order, so that the order of the inputs does not affect the order of the
        rules.
        """
        merged = sorted((recipe.to_metadata(), position) for position, recipe in enumerate(self.recipes) if recipe)
        for _, position in merged:
            defaults, recorded = self._get_weights_within_input(position)
            for pattern, index, _ in recorded:
                yield from ((pattern, i) for i in (defaults if self.weights and self.split_weights else [index]))
        for pattern, position, _ in self.explicit:
            yield from ((pattern, index) for index in self._get_weights_within_input(position)[0])

    def _get_weights_within_input(self, position: int) -> tuple[dict[int, Fraction], list[WeightOverride]]:
        """Return the weights that one input gives its own sources: the default weights by index, and per-tensor rules.

        A plain input has one source, with weight 1, and no rules.
        """
        indices = {source.content_hash: i for i, source in enumerate(self.sources) if position in source.positions}
        if (recipe := self.recipes[position]) is None:
            return dict.fromkeys(indices.values(), Fraction(1)), []
        normalized = recipe.normalize()
        defaults = {indices[source.content_hash]: source.weight for source in sorted(normalized.sources)}
        return defaults, [(item.pattern, indices[item.content_hash], item.weight) for item in normalized.tensor_weights]

    def _compute_weights(self, patterns: Set[str]) -> dict[int, Fraction]:
        """Compute the weight of every source in a tensor that matches exactly these patterns."""
        if self.weights is None:
            return self._compute_default_weights(patterns)
        input_weights = dict(enumerate(self.weights)) | select_overrides(self.explicit, patterns)
        shares = [self._distribute(position, weight, patterns) for position, weight in input_weights.items()]
        return {i: sum((share[i] for share in shares if i in share), Fraction()) for i in range(len(self.sources))}

    def _compute_default_weights(self, patterns: Set[str]) -> dict[int, Fraction]:
        """Compute the source weights when the inputs have no weights, so that each source counts once."""
        explicit, recorded = dict[int, Fraction](), dict[int, Fraction]()
        for pattern, position, weight in self.explicit:
            explicit |= self._distribute(position, weight, patterns) if pattern in patterns else {}
        for position in range(len(self.recipes)):
            for index, weight in select_overrides(self._get_weights_within_input(position)[1], patterns).items():
                if recorded.setdefault(index, weight) != weight and index not in explicit:
                    raise CheckpointError(
                        f"{self.sources[index].checkpoint.path} was merged with conflicting weights {recorded[index]} "
                        f"and {weight} for {min(patterns)[:200]!r}. To add these weights up, pass a weight for every "
                        "input. Or use --no-expand to treat merged inputs as plain checkpoints."
                    )
        return {index: source.weight for index, source in enumerate(self.sources)} | recorded | explicit

    def _distribute(self, position: int, weight: Fraction, patterns: Set[str]) -> Mapping[int, Fraction]:
        """Return each source's part of one input's weight, in a tensor that matches exactly these patterns."""
        defaults, recorded = self._get_weights_within_input(position)
        inner = defaults | select_overrides(recorded, patterns)
        total = sum(inner.values()) if self.split_weights else 1
        return {index: weight * share / total if share else share for index, share in inner.items()}


def match_patterns(names: Iterable[str], overrides: Iterable[WeightOverride]) -> dict[str, frozenset[str]]:
    """Map each tensor name to the set of override patterns that match it."""
    regexes = {pattern: compile_patterns([pattern]) for pattern in {pattern for pattern, _, _ in overrides}}
    return {name: frozenset(pattern for pattern, regex in regexes.items() if regex.match(name)) for name in names}
