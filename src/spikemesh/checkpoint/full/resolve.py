"""Resolve merge options into weights and tensor filters for each source checkpoint.

Options refer to inputs, which are the files that the user passed. The engine works on sources. A plain input is one
source, a merged input expands into several, and duplicate inputs share one. A "position" identifies an input, and an
"index" identifies a source.
"""

from __future__ import annotations

import glob
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from fractions import Fraction
from functools import cache
from typing import Any

from spikemesh.checkpoint.full.options import MergeOptions, TensorSelection
from spikemesh.checkpoint.full.plan import BASE_INDEX, ResolvedOptions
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

    Each setting comes from `options`, or else from the recipes of the merged inputs, or else from the defaults. If the
    user gives new `exclude` or `take` rules, the recorded rules are kept only where all merged inputs agree.
    """
    template = input_recipes[0] if input_recipes else DEFAULT_RECIPE
    exclude = template.exclude
    if options.exclude and input_recipes:
        exclude = tuple(
            pattern
            for pattern in min(item.exclude for item in input_recipes)
            if all(pattern in item.exclude for item in input_recipes)
        )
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


def get_explicit_overrides(target: MergeRecipe, options: MergeOptions) -> dict[str, Any]:
    """Return the fields in which merged inputs may differ: per-tensor weights and options that the user has set."""
    names = [name for name in ("exclude", "take", "integers", "vocab") if getattr(options, name)]
    return {name: getattr(target, name) for name in (*names, "tensor_weights")}


def apply_weight(recipe: MergeRecipe, weight: Fraction | None, weight_per_source: bool) -> MergeRecipe:
    """Rescale the source weights of one input according to the weight that the user gave it, if any."""
    if weight is None:
        return recipe.normalize()
    return recipe.normalize().scale(weight) if weight_per_source else recipe.distribute(weight)


TakeRules = Sequence[tuple[str, frozenset[int]]]
TensorRules = tuple[TakeRules, Sequence[WeightOverride]]
"""The values of `ResolvedOptions.take` and `ResolvedOptions.tensor_weights`."""


def get_provisional_rules(selection: TensorSelection) -> TensorRules:
    """Return rules for an early check that treats each input as one source and each nonzero weight as 1."""
    take = [(pattern, frozenset({BASE_INDEX if i is None else i})) for pattern, i in selection.take]
    return take, binarize_overrides(selection.tensor_weights)


def resolve_take_rules(
    sources: Sequence[SourceCheckpoint], target: MergeRecipe, selection: TensorSelection
) -> TakeRules:
    """Return the inherited take rules followed by the new ones, with each input replaced by its sources."""

    def get_indices(position: int | None) -> list[int]:
        if position is None:
            return [BASE_INDEX]
        return [i for i, source in enumerate(sources) if position in source.positions]

    recorded, _ = get_recorded_rules(target, {str(source.content_hash): i for i, source in enumerate(sources)})
    explicit = [(pattern, frozenset(get_indices(position))) for pattern, position in selection.take]
    new_patterns = {pattern for pattern, *_ in (*selection.take, *selection.tensor_weights)}
    return [*(take for take in recorded if take[0] not in new_patterns), *explicit]


def get_recorded_rules(recipe: MergeRecipe, indices: Mapping[str, int]) -> TensorRules:
    """Translate a recipe's rules from content hashes to source indices."""
    require_known_sources(recipe, indices)
    indices = {**indices, BASE: BASE_INDEX}
    take = [
        (take.pattern, frozenset(indices[content_hash] for content_hash in take.content_hashes)) for take in recipe.take
    ]
    return take, [(weight.pattern, indices[weight.content_hash], weight.weight) for weight in recipe.tensor_weights]


def require_known_sources(recipe: MergeRecipe, content_hashes: Collection[str]) -> None:
    """Raise `CheckpointError` if a rule in the recipe refers to a hash that is not in `content_hashes`."""
    taken = [content_hash for take in recipe.take for content_hash in take.content_hashes if content_hash != BASE]
    if unknown := [
        item for item in (*taken, *(w.content_hash for w in recipe.tensor_weights)) if item not in content_hashes
    ]:
        raise CheckpointError(
            f"a rule in the recipe refers to content hash {unknown[0]}, which is not one of its sources."
        )


def build_resolved_options(
    target: MergeRecipe, weights: Sequence[Fraction], rules: TensorRules, sources: Sequence[SourceCheckpoint] = ()
) -> ResolvedOptions:
    """Combine a recipe's settings with the weights and rules for each source."""
    content_hashes = sorted(source.content_hash or "" for source in sources)
    return ResolvedOptions(
        method=target.method,
        dtype=target.dtype,
        weights=weights,
        exclude=target.exclude,
        take=rules[0],
        tensor_weights=rules[1],
        integers=target.integers,
        ranks=[content_hashes.index(source.content_hash or "") for source in sources] or range(len(weights)),
        allow_non_finite=target.allow_non_finite,
        disjoint=target.disjoint,
    )


def build_vocab_alignment(
    target: MergeRecipe, sources: Sequence[SourceCheckpoint], base: Checkpoint | None
) -> VocabAlignment | None:
    """Load the vocabularies of the sources and the base, or return None if rows are not aligned by token.

    Raises:
        CheckpointError: If the vocabularies are incompatible, or differ from those recorded in `target`.
    """
    if target.vocab is None:
        return None
    alignment = VocabAlignment(
        mode=target.vocab,
        inputs=[load_vocabulary([source.checkpoint, *source.copies]) for source in sources],
        base=None if base is None else load_vocabulary([base]),
    )
    alignment.require_compatible()
    recorded = {entry.content_hash: entry.digest for entry in target.vocab_hashes}
    bases = [] if alignment.base is None else [(BASE, alignment.base)]
    for content_hash, vocabulary in [
        *((source.content_hash, v) for source, v in zip(sources, alignment.inputs, strict=True)),
        *bases,
    ]:
        if recorded and recorded.get(content_hash or "") != vocabulary.digest:
            raise CheckpointError(
                f"vocabulary mismatch: {vocabulary.path} differs from the one recorded in the recipe. Restore the "
                "original tokenizer files."
            )
    return alignment


@dataclass(frozen=True, kw_only=True)
class TensorWeightResolver:
    """Translates per-tensor weights of inputs into per-tensor weights of sources.

    Per-tensor weights come from `--tensor-weight` and from the recipes of merged inputs. In each tensor, an input's
    weight is split among its sources in proportion to their weights in that tensor. The result is a list of pattern
    rules in which the last match applies. If overlapping patterns cannot express the weights of a tensor, a rule for
    its exact name is added.
    """

    sources: Sequence[SourceCheckpoint]
    recipes: Sequence[MergeRecipe | None]
    """The recipe of each input, or None for a plain checkpoint."""
    weights: Sequence[Fraction] | None
    """The weight of each input. A source in several inputs gets their sum, or counts once if this is None."""
    explicit: Sequence[WeightOverride]
    """The user's `--tensor-weight` rules, which refer to input positions."""
    divided: bool
    """Whether an input's weight is split among its sources. Otherwise it multiplies the weight of each."""

    def resolve(self, names: Iterable[str] = ()) -> list[WeightOverride]:
        """Return the per-source rules.

        The rules give the correct weights for the tensors in `names`, and for any tensor that only one pattern matches.

        Raises:
            CheckpointError: If no weights were given and two merged inputs recorded different weights for one source.
        """
        weights_in = cache(self._compute_weights)
        overrides = [
            (pattern, index, weights_in(frozenset({pattern}))[index]) for pattern, index in self._iter_affected()
        ]
        defaults, by_name = weights_in(frozenset()), list[WeightOverride]()
        for name, patterns in match_patterns(names, overrides).items():
            from_patterns = defaults | select_overrides(overrides, patterns)
            by_name += [
                (glob.escape(name), i, weight)
                for i, weight in weights_in(patterns).items()
                if weight != from_patterns[i]
            ]
        last = {entry[:2]: order for order, entry in enumerate(overrides + by_name)}
        return [entry for order, entry in enumerate(overrides + by_name) if last[entry[:2]] == order]

    def require_reproducible_take(self, pattern: str, position: int, names: Iterable[str]) -> None:
        """Reject a take rule for a merged input if merging its sources would not reproduce the matching tensors."""
        if (recipe := self.recipes[position]) is None:
            return
        input_sources = [source for source in self.sources if position in source.positions]
        is_shared = any(len(source.positions) > 1 for source in input_sources)
        is_reweighted = self.weights and (is_shared or (recipe.method == "sum" and self.weights[position] != 1))
        requested, taken = compile_patterns([pattern]), compile_patterns(take.pattern for take in recipe.take)
        if is_reweighted or any(requested.match(name) and taken.match(name) for name in names):
            raise CheckpointError(
                f"input {position + 1} is expanded into its sources, which would not reproduce its values for "
                f"{pattern[:200]!r}. Take these tensors from one of its sources, or use --no-expand."
            )

    def _iter_affected(self) -> Iterator[tuple[str, int]]:
        """Yield (pattern, source index) for each weight that a pattern affects, regardless of the input order."""
        merged = sorted((recipe.to_metadata(), position) for position, recipe in enumerate(self.recipes) if recipe)
        for _, position in merged:
            defaults, recorded = self._get_inner_weights(position)
            for pattern, index, _ in recorded:
                yield from ((pattern, i) for i in (defaults if self.weights and self.divided else [index]))
        for pattern, position, _ in self.explicit:
            yield from ((pattern, index) for index in self._get_inner_weights(position)[0])

    def _get_inner_weights(self, position: int) -> tuple[dict[int, Fraction], list[WeightOverride]]:
        """Return the default weights and the per-tensor rules that apply to the sources within one input."""
        indices = {
            source.content_hash: index for index, source in enumerate(self.sources) if position in source.positions
        }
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
            for index, weight in select_overrides(self._get_inner_weights(position)[1], patterns).items():
                if recorded.setdefault(index, weight) != weight and index not in explicit:
                    raise CheckpointError(
                        f"{self.sources[index].checkpoint.path} was merged with conflicting weights {recorded[index]} "
                        f"and {weight} for {min(patterns)[:200]!r}. Give every input a weight so that they add up, or "
                        "use --no-expand to treat merged inputs as plain checkpoints."
                    )
        return {index: source.weight for index, source in enumerate(self.sources)} | recorded | explicit

    def _distribute(self, position: int, weight: Fraction, patterns: Set[str]) -> Mapping[int, Fraction]:
        """Return each source's part of one input's weight, in a tensor that matches exactly these patterns."""
        defaults, recorded = self._get_inner_weights(position)
        inner = defaults | select_overrides(recorded, patterns)
        total = sum(inner.values()) if self.divided else 1
        return {
            index: weight * inner_weight / total if inner_weight else inner_weight
            for index, inner_weight in inner.items()
        }


def match_patterns(names: Iterable[str], overrides: Iterable[WeightOverride]) -> dict[str, frozenset[str]]:
    """Map each tensor name to the set of override patterns that match it."""
    regexes = {pattern: compile_patterns([pattern]) for pattern in {pattern for pattern, _, _ in overrides}}
    return {name: frozenset(pattern for pattern, regex in regexes.items() if regex.match(name)) for name in names}
