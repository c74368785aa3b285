"""What was asked for, of inputs and by options, as what it means for the leaves."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from fractions import Fraction
from typing import Any

from spikemesh.checkpoint.full.options import Options
from spikemesh.checkpoint.full.plan import BASE_NUMBER, ResolvedOptions
from spikemesh.checkpoint.full.selection import Selection
from spikemesh.checkpoint.full.sources import OpenLeaf
from spikemesh.checkpoint.full.weights import Special, parts_only
from spikemesh.checkpoint.hf.vocab_alignment import Matching
from spikemesh.checkpoint.hf.vocabulary import vocabulary_of
from spikemesh.checkpoint.io.source import Checkpoint
from spikemesh.checkpoint.recipe import BASE, PLAIN, MergeRecipe
from spikemesh.errors import CheckpointError


def wanted_of(options: Options, made: Sequence[MergeRecipe]) -> MergeRecipe:
    """What was asked for, or as the merged inputs were `made`, or the default. Without weights.

    What they all skip or take goes on beside what is said now; where they differ in it, that takes its place.
    """
    like = made[0] if made else PLAIN
    skip = like.skip
    if options.skip and made:
        skip = tuple(pattern for pattern in min(one.skip for one in made) if all(pattern in one.skip for one in made))
    take = like.take if not options.take or all(one.take == like.take for one in made) else ()
    return replace(
        like,
        leaves=frozenset(),
        rule=options.rule or like.rule,
        dtype=options.dtype or like.dtype,
        skip=tuple(dict.fromkeys((*skip, *options.skip))),
        take=take,
        weight_of=(),
        integers=options.integers or like.integers,
        allow_non_finite=options.allow_non_finite or like.allow_non_finite,
        disjoint=options.disjoint or like.disjoint,
        vocab=options.vocab or like.vocab,
        tokens=(),
        version=PLAIN.version,
    )


def said_of(wanted: MergeRecipe, options: Options) -> dict[str, Any]:
    """What merged inputs need not agree on: what a user says anew, and weights, which each has of its own leaves."""
    names = [name for name in ("skip", "take", "integers", "vocab") if getattr(options, name)]
    return {name: getattr(wanted, name) for name in (*names, "weight_of")}


def weighed(recipe: MergeRecipe, weight: Fraction | None, by_leaves: bool) -> MergeRecipe:
    """The leaves of one input with the weights that they have in the whole."""
    if weight is None:
        return recipe.counted()
    return recipe.counted().scaled(weight) if by_leaves else recipe.shared(weight)


Taken = Sequence[tuple[str, frozenset[int]]]
Selected = tuple[Taken, Sequence[Special]]
"""`Settings.take` and `Settings.weight_of`."""


def by_place(selection: Selection) -> Selected:
    """As if every input were a leaf; of weights only whether it has a part."""
    take = [(pattern, frozenset({BASE_NUMBER if i is None else i})) for pattern, i in selection.take]
    return take, parts_only(selection.weight_of)


def taken_from(leaves: Sequence[OpenLeaf], wanted: MergeRecipe, selection: Selection) -> Taken:
    """What was recorded of other patterns, then what is said now: an input is the leaves that it stands for."""

    def of(place: int | None) -> list[int]:
        return [BASE_NUMBER] if place is None else [i for i, leaf in enumerate(leaves) if place in leaf.places]

    recorded, _ = of_contents(wanted, {str(leaf.content): i for i, leaf in enumerate(leaves)})
    said = [(pattern, frozenset(of(place))) for pattern, place in selection.take]
    anew = {pattern for pattern, *_ in (*selection.take, *selection.weight_of)}
    return [*(take for take in recorded if take[0] not in anew), *said]


def of_contents(recipe: MergeRecipe, numbers: Mapping[str, int]) -> Selected:
    """As a recipe says it. `CheckpointError` for what is none of the leaves."""
    require_own_leaves(recipe, numbers)
    numbers = {**numbers, BASE: BASE_NUMBER}
    take = [(take.pattern, frozenset(numbers[content] for content in take.contents)) for take in recipe.take]
    return take, [(weight.pattern, numbers[weight.content], weight.weight) for weight in recipe.weight_of]


def require_own_leaves(recipe: MergeRecipe, contents: Collection[str]) -> None:
    """`CheckpointError` if a recipe says something of other `contents` than these."""
    taken = [content for take in recipe.take for content in take.contents if content != BASE]
    if strangers := [one for one in (*taken, *(w.content for w in recipe.weight_of)) if one not in contents]:
        raise CheckpointError(f"the recipe takes tensors from content {strangers[0]}, which is none of its inputs.")


def settings_of(
    wanted: MergeRecipe, weights: Sequence[Fraction], selected: Selected, leaves: Sequence[OpenLeaf] = ()
) -> ResolvedOptions:
    contents = sorted(leaf.content or "" for leaf in leaves)
    return ResolvedOptions(
        rule=wanted.rule,
        dtype=wanted.dtype,
        weights=weights,
        skip=wanted.skip,
        take=selected[0],
        weight_of=selected[1],
        integers=wanted.integers,
        ranks=[contents.index(leaf.content or "") for leaf in leaves] or range(len(weights)),
        allow_non_finite=wanted.allow_non_finite,
        disjoint=wanted.disjoint,
        version=wanted.version,
    )


def matching_of(wanted: MergeRecipe, leaves: Sequence[OpenLeaf], base: Checkpoint | None) -> Matching | None:
    """The vocabularies of everything, where rows are to be matched. `CheckpointError` if they are not as recorded."""
    if wanted.vocab is None:
        return None
    found = Matching(
        whose=wanted.vocab,
        version=wanted.version,
        inputs=[vocabulary_of([leaf.checkpoint, *leaf.copies]) for leaf in leaves],
        base=None if base is None else vocabulary_of([base]),
    )
    found.require_alike()
    recorded = {tokens.content: tokens.digest for tokens in wanted.tokens}
    beside = [] if found.base is None else [(BASE, found.base)]
    for content, vocabulary in [*((leaf.content, v) for leaf, v in zip(leaves, found.inputs, strict=True)), *beside]:
        if recorded and recorded.get(content or "") != vocabulary.digest:
            raise CheckpointError(
                f"{vocabulary.path} has other tokens than when this was merged. Put the tokenizer of then beside it."
            )
    return found
